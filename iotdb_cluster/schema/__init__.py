"""Paths and patterns, the tree of timeseries, tags and aliases, types of texts: values and pure functions."""

from __future__ import annotations

from iotdb_cluster.schema.cells import Cell, Faults, Moment, infer_cell, read_binary, read_cells, read_date, rules_for
from iotdb_cluster.schema.choice import EVERYTHING, Aliases, Choice
from iotdb_cluster.schema.covering import covering_patterns
from iotdb_cluster.schema.declaration import declared, takes, template_facts, template_series
from iotdb_cluster.schema.device_patterns import devices_reached
from iotdb_cluster.schema.facts import Facts, facts_of, interned_facts
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.schema.inference import (
    WHOLE_COLUMN_RULES,
    InferenceRules,
    ValueClass,
    common_type,
    convert,
    infer_type,
    insert_failure,
    series_type,
    unquote,
)
from iotdb_cluster.schema.javatext import java_map_json, java_text, java_texts
from iotdb_cluster.schema.literals import CURRENT_LITERALS, LEGACY_LITERALS, LENIENT_LITERALS, Literals
from iotdb_cluster.schema.measurement_sets import MeasurementSet
from iotdb_cluster.schema.paths import (
    ROOT,
    PathPattern,
    check_measurement,
    check_series_path,
    check_storage_group_path,
    illegal_path,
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
from iotdb_cluster.schema.series import (
    DEFAULT_COMPRESSOR,
    HIDDEN_ALIGNED,
    Alter,
    Series,
    SeriesSpec,
    TagFilter,
    check_spec,
    check_tags,
    check_type_and_encoding,
)
from iotdb_cluster.schema.series_scan import Memo, SelectedSet
from iotdb_cluster.schema.tree import SchemaTree
from iotdb_cluster.schema.view import SchemaView, TreeSnapshot

__all__ = [
    "CURRENT_LITERALS",
    "DEFAULT_COMPRESSOR",
    "EVERYTHING",
    "HIDDEN_ALIGNED",
    "LEGACY_LITERALS",
    "LENIENT_LITERALS",
    "ROOT",
    "WHOLE_COLUMN_RULES",
    "Aliases",
    "Alter",
    "Cell",
    "Choice",
    "Facts",
    "Faults",
    "Glob",
    "InferenceRules",
    "Literals",
    "MeasurementSet",
    "Memo",
    "Moment",
    "PathPattern",
    "SchemaTree",
    "SchemaView",
    "SelectedSet",
    "Selection",
    "Series",
    "SeriesSpec",
    "TagFilter",
    "TreeSnapshot",
    "ValueClass",
    "check_measurement",
    "check_series_path",
    "check_spec",
    "check_storage_group_path",
    "check_tags",
    "check_type_and_encoding",
    "common_type",
    "convert",
    "covering_patterns",
    "declared",
    "devices_reached",
    "facts_of",
    "illegal_path",
    "infer_cell",
    "infer_type",
    "insert_failure",
    "interned_facts",
    "is_plain_device",
    "is_plain_measurement",
    "java_map_json",
    "java_text",
    "java_texts",
    "join_path",
    "parent_path",
    "path_does_not_exist",
    "read_binary",
    "read_cells",
    "read_date",
    "rules_for",
    "series_type",
    "split_device",
    "split_path",
    "storage_group_for",
    "takes",
    "template_facts",
    "template_series",
    "unquote",
]
