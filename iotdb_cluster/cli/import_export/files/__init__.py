"""Reads and writes data files. This package does not talk to a server.

`plan_of` reads a file and decides how to import it, or raises `Unclear` with the option that is needed. `agreed` aligns
the plans of one command, `check_rounding` and `Overwrites` look for values that would be changed or replaced, and
`converted` turns each part of a file into tablets.
"""

from __future__ import annotations

from iotdb_cluster.cli.import_export.files.ahead import ahead
from iotdb_cluster.cli.import_export.files.conflicts import explain
from iotdb_cluster.cli.import_export.files.convert import Batch, Refusal, converted
from iotdb_cluster.cli.import_export.files.counts import Counts
from iotdb_cluster.cli.import_export.files.describe import describe
from iotdb_cluster.cli.import_export.files.inputs import sources_of
from iotdb_cluster.cli.import_export.files.options import TIME_FORMATS, NoRecords, Options, Unclear
from iotdb_cluster.cli.import_export.files.overwrites import Overwrites
from iotdb_cluster.cli.import_export.files.plan import Plan, agreed, check_rounding, nothing_known
from iotdb_cluster.cli.import_export.files.planning import plan_of
from iotdb_cluster.cli.import_export.files.sources import Source, text_of
from iotdb_cluster.cli.import_export.files.tables import Part
from iotdb_cluster.cli.import_export.files.write import Field, Style, packed, writer_of

__all__ = [
    "TIME_FORMATS",
    "Batch",
    "Counts",
    "Field",
    "NoRecords",
    "Options",
    "Overwrites",
    "Part",
    "Plan",
    "Refusal",
    "Source",
    "Style",
    "Unclear",
    "agreed",
    "ahead",
    "check_rounding",
    "converted",
    "describe",
    "explain",
    "nothing_known",
    "packed",
    "plan_of",
    "sources_of",
    "text_of",
    "writer_of",
]
