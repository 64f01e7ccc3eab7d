"""The schema of a database: paths and patterns, series with their tags and aliases, and type inference."""

from __future__ import annotations

from iotdb_cluster.schema.cells import Cell, Faults, Moment, rules_for
from iotdb_cluster.schema.choice import EVERYTHING, Aliases, Choice
from iotdb_cluster.schema.covering import covering_patterns
from iotdb_cluster.schema.declaration import declared, takes, template_facts, template_series
from iotdb_cluster.schema.device_patterns import devices_reached
from iotdb_cluster.schema.facts import Facts, facts_of, interned_facts
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.schema.literals import CURRENT_LITERALS, LEGACY_LITERALS, LENIENT_LITERALS, Literals
from iotdb_cluster.schema.measurement_sets import MeasurementSet
from iotdb_cluster.schema.paths import (
    ROOT,
    PathPattern,
    check_measurement,
    check_series_path,
    is_plain_device,
    is_plain_measurement,
    join_path,
    parent_path,
    path_does_not_exist,
    split_device,
    split_path,
    storage_group_for,
)
from iotdb_cluster.schema.selection import Selection
from iotdb_cluster.schema.series import HIDDEN_ALIGNED, Alter, Series, SeriesSpec, check_spec, check_tags
from iotdb_cluster.schema.series_scan import Memo
from iotdb_cluster.schema.tree import SchemaTree
from iotdb_cluster.schema.view import SchemaView, TreeSnapshot

__all__ = [
    "CURRENT_LITERALS",
    "EVERYTHING",
    "HIDDEN_ALIGNED",
    "LEGACY_LITERALS",
    "LENIENT_LITERALS",
    "ROOT",
    "Aliases",
    "Alter",
    "Cell",
    "Choice",
    "Facts",
    "Faults",
    "Glob",
    "Literals",
    "MeasurementSet",
    "Memo",
    "Moment",
    "PathPattern",
    "SchemaTree",
    "SchemaView",
    "Selection",
    "Series",
    "SeriesSpec",
    "TreeSnapshot",
    "check_measurement",
    "check_series_path",
    "check_spec",
    "check_tags",
    "covering_patterns",
    "declared",
    "devices_reached",
    "facts_of",
    "interned_facts",
    "is_plain_device",
    "is_plain_measurement",
    "join_path",
    "parent_path",
    "path_does_not_exist",
    "rules_for",
    "split_device",
    "split_path",
    "storage_group_for",
    "takes",
    "template_facts",
    "template_series",
]
