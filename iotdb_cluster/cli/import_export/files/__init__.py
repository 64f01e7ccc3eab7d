"""Reads and writes data files. This package does not connect to a server.

`plan_file` reads a file and decides how to import it, or raises `DataFileError` with the option that is needed.
`column_inputs` reconciles the plans of one command and returns each as a `PlannedInput`, which yields an `ImportBatch`
of tablets per part of its file. `OverwriteDetector` finds input values that would replace each other.

A *part* is a run of consecutive records. A *tag column* identifies a row's device or measurement, and a *key* is one
combination of tag values. A *target* is a value column of the file. A *narrow* table has one value per row.
"""

from __future__ import annotations

from iotdb_cluster.cli.import_export.files.batch import ImportBatch, RefusedRecord, ValueCounts
from iotdb_cluster.cli.import_export.files.column_input import column_inputs
from iotdb_cluster.cli.import_export.files.conflicts import explain_conflict
from iotdb_cluster.cli.import_export.files.convert import convert_part
from iotdb_cluster.cli.import_export.files.input_table import InputPart
from iotdb_cluster.cli.import_export.files.inputs import expand_sources
from iotdb_cluster.cli.import_export.files.options import TIME_FORMATS, DataFileError, NoRecords, Options
from iotdb_cluster.cli.import_export.files.overwrites import OverwriteDetector
from iotdb_cluster.cli.import_export.files.plan import (
    ImportPlan,
    check_rounding,
    no_existing_series,
    reconcile_tree_plans,
)
from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter, InputScan, PlannedInput
from iotdb_cluster.cli.import_export.files.planning import plan_file
from iotdb_cluster.cli.import_export.files.sources import InputSource, read_text
from iotdb_cluster.cli.import_export.files.writers import ExportField, ExportStyle, create_writer, wrap_compressor

__all__ = [
    "TIME_FORMATS",
    "DataFileError",
    "ExportField",
    "ExportStyle",
    "ImportBatch",
    "ImportPlan",
    "ImportReporter",
    "InputPart",
    "InputScan",
    "InputSource",
    "NoRecords",
    "Options",
    "OverwriteDetector",
    "PlannedInput",
    "RefusedRecord",
    "ValueCounts",
    "check_rounding",
    "column_inputs",
    "convert_part",
    "create_writer",
    "expand_sources",
    "explain_conflict",
    "no_existing_series",
    "plan_file",
    "read_text",
    "reconcile_tree_plans",
    "wrap_compressor",
]
