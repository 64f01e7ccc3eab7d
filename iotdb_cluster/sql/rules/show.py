"""The grammar rules of SHOW and COUNT."""

from __future__ import annotations

from typing import Any

from lark.lexer import Token

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.schema import SeriesFilter
from iotdb_cluster.sql.ast import show
from iotdb_cluster.sql.ast.expressions import Constant, ConstantKind, Expression, children_of
from iotdb_cluster.sql.ast.nesting import check_nesting
from iotdb_cluster.sql.intervals import time_intervals_of
from iotdb_cluster.sql.rules.common import Clause, fields_of
from iotdb_cluster.sql.source import SOURCE
from iotdb_cluster.sql.times import int64_of, integer_of, semantic_error

ALL_PATHS = "root.**"
# These need MAINTAIN. AVAILABLE URLS, DATANODES and VARIABLES do not: they tell clients the nodes and the time unit.
_NEEDS_MAINTAIN = frozenset(
    {"cluster", "cluster details", "clusterid", "confignodes", "queries", "query processlist"}
    | {"regions", "data regions", "schema regions"}
)


def _statement_fields(parts: tuple[Any, ...]) -> Clause:
    """Merge the parts of a SHOW or COUNT into its fields. The path defaults to `root.**`."""
    paths = [part for part in parts if isinstance(part, str)]
    fields = fields_of(parts)
    if "times" in fields and not fields.keys().isdisjoint(("choice", "named", "template")):
        raise semantic_error("TIMESERIES condition and TIME condition cannot be used at the same time.")
    if "times" in fields and "level" in fields:
        raise semantic_error("TIME condition and GROUP BY LEVEL cannot be used at the same time.")
    return {"path": paths[0] if paths else ALL_PATHS} | fields


def _has_boolean_literal(node: Expression) -> bool:
    """Return whether an expression has a boolean literal. Raises CallerError for an integer beyond int64."""
    if not isinstance(node, Constant):
        return any(map(_has_boolean_literal, children_of(node)))
    if node.kind is ConstantKind.NUMBER and integer_of(node.text) is not None:
        int64_of(node.text)
    return node.kind is ConstantKind.BOOLEAN


class ShowRules:
    """The grammar rules of SHOW and COUNT. A rule for a clause returns the statement fields that it sets."""

    def details(self, *_: Token) -> Clause:
        return {"details": True}

    def latest(self, *_: Token) -> Clause:
        return {"latest": True}

    def with_database(self, *_: Token) -> Clause:
        return {"with_storage_group": True}

    def count_level(self, _: Token, number: Token) -> Clause:
        return {"level": int64_of(number)}

    # --- conditions ---------------------------------------------------------------------------------------------------

    def contains(self, *_: Token) -> bool:
        return True

    def with_tag(self, key: str, relation: Any, value: str) -> Clause:
        return {"choice": SeriesFilter(tag=(key, value), contains=relation is True)}

    def timeseries(self, word: Token) -> Token:
        return word

    def series_named(self, value: str) -> Clause:
        return {"choice": SeriesFilter(named=value)}

    def device_named(self, value: str) -> Clause:
        return {"named": value}

    def by_template(self, relation: Token, value: str) -> Clause:
        return {"template": value if relation.type == "EQ" else f"!{value}"}

    def has_template(self, *parts: Any) -> Clause:
        return {"template": "!" if parts[0] is True else ""}

    def time_filter(self, condition: Expression) -> Clause:
        check_nesting([condition])
        ranges, exact = time_intervals_of(condition)
        if _has_boolean_literal(condition) or not exact:
            raise semantic_error(
                "Value Filter can't exist in the condition of SHOW/COUNT clause, only time condition supported"
            )
        return {"times": ranges}

    def column_is(self, name: Token, relation: Any, value: str) -> Clause:
        if name.upper() == "DATATYPE" and relation is not True:
            if value.upper() not in ClientType.__members__:
                raise semantic_error(f"unsupported datatype: {value}")
            return {"choice": SeriesFilter(type=value.upper())}
        if not SOURCE.get().grammar.legacy_keywords:
            raise semantic_error("unexpected filter key")
        return self.with_tag(str(name), relation, value)

    # --- statements ---------------------------------------------------------------------------------------------------

    def show_databases(self, *parts: Any) -> show.ShowStorageGroups:
        return show.ShowStorageGroups(**_statement_fields(parts))

    def show_timeseries(self, *parts: Any) -> show.ShowTimeseries:
        return show.ShowTimeseries(**_statement_fields(parts))

    def show_devices(self, *parts: Any) -> show.ShowDevices:
        return show.ShowDevices(**_statement_fields(parts))

    def show_child_paths(self, *parts: Any) -> show.ShowChildPaths:
        return show.ShowChildPaths(**_statement_fields(parts))

    def show_child_nodes(self, path: str = ALL_PATHS) -> show.ShowChildNodes:
        return show.ShowChildNodes(path)

    def count_databases(self, path: str = ALL_PATHS) -> show.CountStorageGroups:
        return show.CountStorageGroups(path)

    def count_timeseries(self, *parts: Any) -> show.CountTimeseries:
        return show.CountTimeseries(**_statement_fields(parts))

    def count_devices(self, *parts: Any) -> show.CountDevices:
        return show.CountDevices(**_statement_fields(parts))

    def count_nodes(self, path: str, _: Token, level: Token) -> show.CountNodes:
        return show.CountNodes(path, int64_of(level))

    def show_system(self, _: Token, *words: Token) -> show.ShowSystem:
        topic = " ".join(words).lower()
        return show.ShowSystem(topic, needs_maintain=topic in _NEEDS_MAINTAIN)
