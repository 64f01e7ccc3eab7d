"""The schema of a database: paths and patterns, series with their tags and aliases, and type inference."""

from __future__ import annotations

from iotdb_cluster.schema.cells import Cell, CellErrors, TimeParser, rules_for
from iotdb_cluster.schema.client_declarations import (
    accepts_type,
    build_series_spec,
    template_declarations,
    template_series,
)
from iotdb_cluster.schema.covering import covering_patterns
from iotdb_cluster.schema.device_patterns import devices_reached
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.schema.literals import CURRENT_LITERALS, LEGACY_LITERALS, LENIENT_LITERALS, LiteralRules
from iotdb_cluster.schema.measurement_sets import MeasurementSet
from iotdb_cluster.schema.paths import (
    ROOT,
    PathPattern,
    check_measurement,
    check_series_path,
    database_for,
    is_plain_device,
    is_plain_measurement,
    join_path,
    parent_path,
    path_does_not_exist,
    split_device,
    split_path,
)
from iotdb_cluster.schema.selection import SchemaSelection
from iotdb_cluster.schema.series import Series, SeriesChange, SeriesSpec, check_spec, check_tags
from iotdb_cluster.schema.series_declaration import SeriesDeclaration, declaration_of, interned_declaration
from iotdb_cluster.schema.series_filter import NO_FILTER, AliasMatching, SeriesFilter
from iotdb_cluster.schema.tree import SchemaTree
from iotdb_cluster.schema.view import SchemaView, TreeSnapshot

__all__ = [
    "CURRENT_LITERALS",
    "LEGACY_LITERALS",
    "LENIENT_LITERALS",
    "NO_FILTER",
    "ROOT",
    "AliasMatching",
    "Cell",
    "CellErrors",
    "Glob",
    "LiteralRules",
    "MeasurementSet",
    "PathPattern",
    "SchemaSelection",
    "SchemaTree",
    "SchemaView",
    "Series",
    "SeriesChange",
    "SeriesDeclaration",
    "SeriesFilter",
    "SeriesSpec",
    "TimeParser",
    "TreeSnapshot",
    "accepts_type",
    "build_series_spec",
    "check_measurement",
    "check_series_path",
    "check_spec",
    "check_tags",
    "covering_patterns",
    "database_for",
    "declaration_of",
    "devices_reached",
    "interned_declaration",
    "is_plain_device",
    "is_plain_measurement",
    "join_path",
    "parent_path",
    "path_does_not_exist",
    "rules_for",
    "split_device",
    "split_path",
    "template_declarations",
    "template_series",
]
