"""The grammar rules of statements that change the catalog."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from functools import partial
from typing import NoReturn

from lark.lexer import Token

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.schema import join_path, split_path
from iotdb_cluster.sql.names import node_named, unquote
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.sql.times import integer_of, is_duration, ttl_of
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import TIME_COLUMN, Category, TreeSource
from iotdb_cluster.tables.columns import ColumnSpec
from iotdb_cluster.tables.errors import semantic_error, syntax_error
from iotdb_cluster.tables.parsing.lexer import QUERY_START, QUOTED_NAME, SPACE
from iotdb_cluster.tables.parsing.names import fold_name, new_table_name, resolve_column, resolve_table
from iotdb_cluster.tables.statements import CreateMaterializedView, CreateView, Define, RelationKind

type Properties = dict[str, str]
type Alteration = tuple[Callable[..., changes.AnyChange], tuple[ColumnSpec, ...]]

_INTERVAL = "time_partition_interval"
_ZONE = "time_zone"
# All data groups hold parts of all databases, so the numbers of region groups have no effect.
_REGION_COUNTS = tuple(f"{bound}{kind}_region_group_num" for bound in ("", "max_") for kind in ("schema", "data"))
_LAST_CACHE = "need_last_cache"  # has no effect either: last values are cached when they are read
_NODE = re.compile(rf"\.(\w++|{QUOTED_NAME})")
_VIEW_SOURCE = re.compile(rf"{SPACE}(?i:root)(?P<nodes>(?:{_NODE.pattern})*)\.\*\*{SPACE};?{SPACE}")


def _check_properties(properties: Properties, allowed: Collection[str]) -> None:
    for name in properties:
        if name not in allowed:
            raise semantic_error(f"unknown property '{abbreviate(name)}': use {', '.join(allowed)}")
    if properties.get(_LAST_CACHE, "default") not in ("true", "false", "default"):
        raise semantic_error(f"the property '{_LAST_CACHE}' must be true or false")


def _number(properties: Properties, name: str) -> int | None:
    if properties.get(name, "default") == "default":
        return None
    number = integer_of(properties[name])
    if number is None or not 0 <= number <= INT64_MAX:
        expected = "an integer of at least 0" + (" (ms), a duration such as 365d, or 'INF'" if name == "ttl" else "")
        raise semantic_error(f"the property '{name}' must be {expected}, not {abbreviate(properties[name])}")
    return number


def _ttl(properties: Properties, default: int | None) -> int | None:
    """Return the TTL in ms, None for no limit, or `default` if it is missing or DEFAULT."""
    if properties.get("ttl") in ("inf", "'inf'"):
        return None
    text = properties.get("ttl", "default")
    ttl_ms = ttl_of(text) if is_duration(text.strip("'")) else _number(properties, "ttl")
    return default if ttl_ms is None else None if ttl_ms == INT64_MAX else ttl_ms


def _table_ttl(properties: Properties) -> int | None:
    if _ZONE in properties:
        raise semantic_error(f"the property '{_ZONE}' can only be set when a view is created")
    _check_properties(properties, ("ttl", _LAST_CACHE))
    return _ttl(properties, changes.DEFAULT_TTL)


def _partition_interval(properties: Properties) -> int | None:
    """Validate the properties of a database, and return the time partition interval if they set one."""
    _check_properties(properties, ("ttl", _INTERVAL, *_REGION_COUNTS, _LAST_CACHE))
    return {name: _number(properties, name) for name in (_INTERVAL, *_REGION_COUNTS)}[_INTERVAL]


def _type_named(name: str) -> ClientType:
    if name.upper() not in ClientType.__members__:
        raise semantic_error(f"unknown type {abbreviate(name)}: use one of {', '.join(ClientType.__members__)}")
    return ClientType[name.upper()]


def _tree_source(text: str, restrict: bool) -> TreeSource:
    match = _VIEW_SOURCE.fullmatch(text)
    if match is None:
        raise semantic_error(
            "a view must be defined as a SELECT, or as a path without wildcards, followed by .** (AS root.plant.**), "
            f"not as {abbreviate(text.strip())}"
        )
    nodes = [node_named(unquote(node)) for node in _NODE.findall(match["nodes"])]
    return TreeSource(join_path(split_path(join_path(["root", *nodes]))), restrict)


def view_properties(properties: Properties, *other_names: str) -> tuple[int | None, str | None]:
    """Return the TTL and the time zone of a materialized view or an alert."""
    _check_properties(properties, ("ttl", _ZONE, *other_names))
    return _ttl(properties, changes.DEFAULT_TTL), properties.get(_ZONE)


def _query_text(query: str) -> str:
    return query.strip().rstrip(";").rstrip()


def _result_names(columns: tuple[ColumnSpec, ...], restrict: bool) -> tuple[tuple[str, str | None], ...]:
    """Return the names and comments in the column list of a view with a query."""
    if restrict:
        raise semantic_error("RESTRICT applies only to a view over the tree: remove it")
    for column in columns:
        if column.type or column.source or column.category in (Category.TAG, Category.ATTRIBUTE):
            raise semantic_error(f"the query of the view determines the column '{column.name}': list only its name")
    return tuple((column.name, column.comment) for column in columns)


def _check_time_name(columns: tuple[ColumnSpec, ...]) -> None:
    """Refuse another column with the name that the time gets if none is declared."""
    categories = {column.name: column.category for column in columns}
    if TIME_COLUMN in categories and Category.TIME not in categories.values():
        raise semantic_error(f"the column '{TIME_COLUMN}' must be declared as TIMESTAMP TIME, or omitted")


class DefinitionRules:
    """Parser callbacks for statements that define databases, tables, views, columns and comments."""

    def property(self, name: Token, _: Token, *value: Token) -> tuple[str, str]:
        if fold_name(name) == _ZONE:  # the names of zones are case-sensitive
            return _ZONE, unquote("".join(value))
        return fold_name(name), "".join(value).lower()

    def properties(self, *pairs: tuple[str, str]) -> Properties:
        if len(dict(pairs)) < len(pairs):
            raise semantic_error("a property is specified twice")
        return dict(pairs)

    def with_properties(self, properties: Properties | None = None) -> Properties:
        return properties or {}

    def create_database(self, if_not_exists: bool, name: Token, properties: Properties) -> Define:
        interval = _partition_interval(properties)
        return Define(changes.CreateDatabase(fold_name(name), _ttl(properties, None), if_not_exists), (), interval)

    def alter_database(self, if_exists: bool, name: Token, properties: Properties) -> Define:
        ttl_ms = _ttl(properties, None) if "ttl" in properties else changes.DEFAULT_TTL
        return Define(changes.AlterDatabase(fold_name(name), ttl_ms, if_exists), (), _partition_interval(properties))

    def drop_database(self, if_exists: bool, name: Token) -> Define:
        return Define(changes.DropDatabase(fold_name(name), if_exists))

    def column_type(self, name: Token | None = None) -> ClientType | None:
        return None if name is None else _type_named(name)

    def category(self, name: Token | None = None) -> Category | None:
        return None if name is None else Category[name.upper()]

    def source(self, name: Token | None = None) -> str | None:
        return None if name is None else node_named(unquote(name))

    def comment(self, text: Token | None = None) -> str | None:
        return None if text is None else unquote(text)

    new_comment = comment

    def column(
        self, name: Token, kind: ClientType | None, category: Category | None, source: str | None, comment: str | None
    ) -> ColumnSpec:
        if category is None:
            is_time = fold_name(name) == TIME_COLUMN and kind in (None, ClientType.TIMESTAMP)
            category = Category.TIME if is_time else Category.FIELD
        stored = resolve_column(name)
        return ColumnSpec(unquote(name) if stored == fold_name(name) else stored, kind, category, source, comment)

    def columns(self, *columns: ColumnSpec) -> tuple[ColumnSpec, ...]:
        return columns

    def create_table(
        self,
        if_not_exists: bool,
        table: ObjectName,
        columns: tuple[ColumnSpec, ...],
        comment: str | None,
        properties: Properties,
    ) -> Define:
        _check_time_name(columns)
        return Define(changes.CreateTable(*table, (), _table_ttl(properties), comment, None, if_not_exists), columns)

    def create_reference_table(
        self,
        if_not_exists: bool,
        table: ObjectName,
        columns: tuple[ColumnSpec, ...],
        comment: str | None,
        properties: Properties,
    ) -> Define:
        ttl_ms = _table_ttl(properties)
        return Define(changes.CreateTable(*table, (), ttl_ms, comment, None, if_not_exists, is_reference=True), columns)

    def create_view(
        self,
        replace: bool,
        if_not_exists: bool,
        table: ObjectName,
        columns: tuple[ColumnSpec, ...],
        comment: str | None,
        restrict: bool,
        properties: Properties,
        source: Token,
    ) -> Define | CreateView:
        _check_time_name(columns)
        if QUERY_START.match(source):
            _check_properties(properties, (_ZONE,))
            names, query = _result_names(columns, restrict), _query_text(source)
            return CreateView(table, names, query, comment, if_not_exists, replace, properties.get(_ZONE))
        view, ttl_ms = _tree_source(source, restrict), _table_ttl(properties)
        return Define(changes.CreateTable(*table, (), ttl_ms, comment, view, if_not_exists, replace), columns)

    def create_table_as(self, *_: object) -> NoReturn:
        raise semantic_error(
            "CREATE TABLE ... AS SELECT is not supported: create the table with its tags and fields, and fill it with "
            "INSERT INTO ... SELECT. For aggregates that stay current, use CREATE MATERIALIZED VIEW"
        )

    def create_view_as(
        self,
        replace: bool,
        if_not_exists: bool,
        table: ObjectName,
        comment: str | None,
        properties: Properties,
        source: Token,
    ) -> Define | CreateView:
        if not QUERY_START.match(source):
            _tree_source(source, restrict=False)
            raise syntax_error("a view needs a column list after its name, such as (site TAG, flow FIELD)")
        return self.create_view(replace, if_not_exists, table, (), comment, False, properties, source)

    def create_rollup(
        self,
        replace: bool,
        if_not_exists: bool,
        table: ObjectName,
        comment: str | None,
        properties: Properties,
        query: Token,
    ) -> CreateMaterializedView:
        if not QUERY_START.match(query):
            raise syntax_error(f"expected SELECT after AS, not: {abbreviate(query.strip()) or 'the end'}")
        ttl_ms, zone = view_properties(properties)
        return CreateMaterializedView(table, _query_text(query), ttl_ms, comment, if_not_exists, replace, zone)

    def add_column(self, if_not_exists: bool, column: ColumnSpec) -> Alteration:
        return partial(changes.AddColumns, columns=(), if_column_not_exists=if_not_exists), (column,)

    def drop_column(self, if_exists: bool, name: Token) -> Alteration:
        return partial(changes.DropColumn, column=resolve_column(name), if_column_exists=if_exists), ()

    def rename_column(self, if_exists: bool, old: Token, new: Token) -> Alteration:
        column = resolve_column(old)
        new_name = fold_name(new) if resolve_column(new) == column else resolve_column(new)
        return partial(changes.RenameColumn, column=column, new_name=new_name, if_column_exists=if_exists), ()

    def set_column_type(self, name: Token, *type_words: Token) -> Alteration:
        kind = _type_named(" ".join(type_words))
        return partial(changes.SetColumnType, column=resolve_column(name), new_type=kind), ()

    def rename_table(self, name: Token) -> Alteration:
        return partial(changes.RenameTable, new_name=new_table_name(name)), ()

    def set_properties(self, properties: Properties) -> Alteration:
        ttl_ms = _table_ttl(properties)
        if "ttl" not in properties:  # an empty change, for which only the table and the privilege are checked
            return partial(changes.AddColumns, columns=()), ()
        return partial(changes.SetTableTtl, ttl_ms=ttl_ms), ()

    def alter_table(
        self, kind: RelationKind | None, if_exists: bool, table: ObjectName, alteration: Alteration, is_forced: bool
    ) -> Define:
        change, columns = alteration
        target = change(table.database, table=table.table, if_exists=if_exists, only_view=kind is RelationKind.VIEW)
        return Define(target, columns, kind=kind, is_forced=is_forced)

    def force(self, *words: Token) -> bool:
        return bool(words)

    def drop_table(self, kind: RelationKind | None, if_exists: bool, table: ObjectName) -> Define:
        change = changes.DropTable(
            table.database, table=table.table, if_exists=if_exists, only_view=kind is RelationKind.VIEW
        )
        return Define(change, kind=kind or RelationKind.TABLE)

    def comment_on_table(self, kind: RelationKind | None, table: ObjectName, comment: str | None) -> Define:
        database, name = table
        return Define(
            changes.SetComment(database, table=name, only_view=kind is RelationKind.VIEW, column=None, comment=comment),
            kind=kind,
        )

    def dotted(self, *names: Token) -> tuple[ObjectName, str]:
        return resolve_table(*names[:-1]), resolve_column(names[-1])

    def comment_on_column(self, column: tuple[ObjectName, str], comment: str | None) -> Define:
        (database, table), name = column
        return Define(changes.SetComment(database, table=table, column=name, comment=comment))
