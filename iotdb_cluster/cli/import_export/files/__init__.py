"""Reads and writes data files. This package does not connect to a server.

`plan_file` reads a file and decides how to import it, or raises `DataFileError` with the option that is needed.
`column_inputs` reconciles the plans of one command and returns each as a `PlannedInput`, which yields an `ImportBatch`
of tablets per part of its file. `OverwriteDetector` finds input values that would replace each other.

A *part* is a run of consecutive records. A *tag column* identifies a row's device or measurement, and a *key* is one
combination of tag values. A *target* is a value column of the file. A *narrow* table has one value per row.
"""

from __future__ import annotations

from iotdb_cluster.cli.import_export.files.batch import Batch, Refusal
from iotdb_cluster.cli.import_export.files.column_input import column_inputs
from iotdb_cluster.cli.import_export.files.conflicts import explain
from iotdb_cluster.cli.import_export.files.convert import converted
from iotdb_cluster.cli.import_export.files.counts import Counts
from iotdb_cluster.cli.import_export.files.inputs import sources_of
from iotdb_cluster.cli.import_export.files.options import TIME_FORMATS, NoRecords, Options, Unclear
from iotdb_cluster.cli.import_export.files.overwrites import Overwrites
from iotdb_cluster.cli.import_export.files.plan import Plan, agreed, check_rounding, nothing_known
from iotdb_cluster.cli.import_export.files.planned_input import Input, Scan, Screen
from iotdb_cluster.cli.import_export.files.planning import plan_of
from iotdb_cluster.cli.import_export.files.sources import Source, text_of
from iotdb_cluster.cli.import_export.files.tables import Part
from iotdb_cluster.cli.import_export.files.write import Field, Style, packed, writer_of

__all__ = [
    "TIME_FORMATS",
    "Batch",
    "Counts",
    "Field",
    "Input",
    "NoRecords",
    "Options",
    "Overwrites",
    "Part",
    "Plan",
    "Refusal",
    "Scan",
    "Screen",
    "Source",
    "Style",
    "Unclear",
    "agreed",
    "check_rounding",
    "column_inputs",
    "converted",
    "explain",
    "nothing_known",
    "packed",
    "plan_of",
    "sources_of",
    "text_of",
    "writer_of",
]
