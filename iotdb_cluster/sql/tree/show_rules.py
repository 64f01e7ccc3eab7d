"""What the rules of schema.lark for SHOW and COUNT mean."""

from __future__ import annotations

from typing import Any

from lark.lexer import Token

from iotdb_cluster.columns import ClientType
from iotdb_cluster.errors import CallerError, Status
from iotdb_cluster.releases import Release
from iotdb_cluster.schema import Choice
from iotdb_cluster.sql import show_statements as show
from iotdb_cluster.sql.times import int64_of, semantic_error
from iotdb_cluster.sql.tree.rules import Clause
from iotdb_cluster.sql.tree.schema_rules import fields_of, release
from iotdb_cluster.sql.tree.schema_statements import ShowSystem

ANYWHERE = "root.**"


def _below(parts: tuple[Any, ...]) -> Clause:
    """The fields that the parts set; a path is one too, and means everything where there is none."""
    paths = [part for part in parts if isinstance(part, str)]
    return {"path": paths[0] if paths else ANYWHERE} | fields_of(parts)


class ShowRules:
    """A rule for a part of a statement gives the fields that it sets."""

    def details(self, *_: Token) -> Clause:
        return {"details": True}

    def latest(self, *_: Token) -> Clause:
        return {"latest": True}

    def with_database(self, *_: Token) -> Clause:
        return {"with_storage_group": True}

    def limit(self, number: Token) -> Clause:
        if int64_of(number) <= 0:
            raise semantic_error("LIMIT <N>: N should be greater than 0.")
        return {"limit": int64_of(number)}

    def offset(self, number: Token) -> Clause:
        return {"offset": int64_of(number)}

    def level(self, _: Token, number: Token) -> Clause:
        return {"level": int64_of(number)}

    # --- conditions ---------------------------------------------------------------------------------------------------

    def contains(self, *_: Token) -> bool:
        return True

    def with_tag(self, key: str, relation: Any, value: str) -> Clause:
        return {"choice": Choice(tag=(key, value), contains=relation is True)}

    def timeseries(self, word: Token) -> Token:
        return word

    def series_named(self, value: str) -> Clause:
        return {"choice": Choice(named=value)}

    def device_named(self, value: str) -> Clause:
        return {"named": value}

    def by_template(self, relation: Any, value: str = "") -> Clause:
        if relation is True or (isinstance(relation, Token) and relation.type == "EQ"):
            return {"template": value}
        return {"template": f"!{value}"}

    def is_null(self, *_: Token) -> bool:
        return True

    def is_not_null(self, *_: Token) -> bool:
        return False

    def column_is(self, name: Token, relation: Any, value: str) -> Clause:
        if name.upper() == "DATATYPE" and relation is not True:
            if value.upper() not in ClientType.__members__:
                raise semantic_error(f"unsupported datatype: {value}")
            return {"choice": Choice(type=value.upper())}
        if release() >= Release.V1_0:
            if name.lower() == "time":  # what follows is a condition on time: see show_times.py
                raise CallerError(Status.SQL_PARSE_ERROR, "TIME is compared with a time")
            raise semantic_error("unexpected filter key")
        return self.with_tag(str(name), relation, value)

    # --- statements ---------------------------------------------------------------------------------------------------

    def show_databases(self, *parts: Any) -> show.ShowStorageGroups:
        return show.ShowStorageGroups(**_below(parts))

    def show_timeseries(self, *parts: Any) -> show.ShowTimeseries:
        return show.ShowTimeseries(**_below(parts))

    def show_devices(self, *parts: Any) -> show.ShowDevices:
        return show.ShowDevices(**_below(parts))

    def show_child_paths(self, *parts: Any) -> show.ShowChildPaths:
        return show.ShowChildPaths(**_below(parts))

    def show_child_nodes(self, path: str = ANYWHERE) -> show.ShowChildNodes:
        return show.ShowChildNodes(path)

    def count_databases(self, path: str = ANYWHERE) -> show.CountStorageGroups:
        return show.CountStorageGroups(path)

    def count_timeseries(self, *parts: Any) -> show.CountTimeseries:
        return show.CountTimeseries(**_below(parts))

    def count_devices(self, *parts: Any) -> show.CountDevices:
        return show.CountDevices(**_below(parts))

    def count_nodes(self, path: str, _: Token, level: Token) -> show.CountNodes:
        return show.CountNodes(path, int64_of(level))

    def show_system(self, _: Token, *words: Token) -> ShowSystem:
        return ShowSystem(" ".join(words).lower())
