"""Checks the query of CREATE VIEW, and derives the columns and sources of the view."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.table_sql.bind.queries import bind_view_query
from iotdb_cluster.table_sql.bind.scopes import RelationField
from iotdb_cluster.table_sql.execute.options import TableQueryOptions
from iotdb_cluster.table_sql.expressions.types import TIMESTAMP, client_type
from iotdb_cluster.table_sql.parse.literals import with_folded_names
from iotdb_cluster.table_sql.planner import translate
from iotdb_cluster.tables.catalog import TIME_COLUMN, Category, QuerySource, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error

SOURCE_COLUMNS_MAX = 20_000  # of all sources of one view, whose definition stores their names


class ViewPlan(NamedTuple):
    """The analyzed query of a view."""

    columns: tuple[TableColumn, ...]
    sources: tuple[QuerySource, ...]
    warnings: tuple[WarningText, ...]


def plan_view(
    query: str, names: Sequence[str], times: ParseContext, lookup: Callable[[str | None, str], Table]
) -> ViewPlan:
    """Analyze the query of a view. `names` replace those of its results, unless there are none. Raises CallerError."""
    options = TableQueryOptions(times, pushdown=False)
    statement = options.dialect.split(with_folded_names(query))
    translation = translate(options.workspace(statement), lookup)  # reports everything that a reader would meet
    bound = bind_view_query(options.workspace(statement), lookup)
    sources = []
    for (database, name), table in bound.tables.items():
        if table.is_system:
            raise semantic_error(f"'{table.full_name}' is built in and cannot be the source of a view")
        columns = tuple((column.name, column.id) for column in table.columns)
        used_ids = tuple(sorted(bound.used_ids[database, name]))
        sources.append(QuerySource(database or "", name, table.database, table.id, columns, used_ids))
    if sum(len(source.columns) for source in sources) > SOURCE_COLUMNS_MAX:
        raise semantic_error(f"the sources of a view may have at most {SOURCE_COLUMNS_MAX} columns in all")
    return ViewPlan(_columns(bound.fields, _column_names(bound.fields, names)), tuple(sources), translation.warnings)


def result_types(view: Table, precision: str) -> tuple[ClientType, ...]:
    """Return the types that the columns of an `ExpandedView` have with its current sources. Raises CallerError."""
    options = TableQueryOptions(ParseContext(precision=precision), pushdown=False)
    translation = translate(options.workspace(options.dialect.split("SELECT * FROM saved")), lambda *_: view)
    return tuple(kind for _, kind in translation.columns)


def _column_names(fields: Sequence[RelationField], listed: Sequence[str]) -> list[str]:
    if listed and len(listed) != len(fields):
        raise semantic_error(f"the query of the view has {len(fields)} columns, but {len(listed)} names are listed")
    names = list(listed) or [(field.label or "").lower() for field in fields]
    seen = set()
    for position, name in enumerate(names, 1):
        if not name:
            raise semantic_error(f"column {position} of the view has no name: add one with AS")
        if name in seen:
            raise semantic_error(f"two columns of the view have the name '{name}': rename one with AS")
        seen.add(name)
    return names


def _columns(fields: Sequence[RelationField], names: Sequence[str]) -> tuple[TableColumn, ...]:
    """Return the columns of a view. Its TIME is the timestamp named `time`, a source's TIME, or else the first."""
    times = [index for index, field in enumerate(fields) if field.value.type is TIMESTAMP]
    time_index = min(times, key=lambda index: (names[index] != TIME_COLUMN, not fields[index].is_time), default=None)
    columns = []
    for index, (field, name) in enumerate(zip(fields, names, strict=True)):
        kind = client_type(field.value.type)
        category = Category.TIME if index == time_index else Category.FIELD
        if field.stored is not None and field.stored.category in (Category.TAG, Category.ATTRIBUTE):
            category = Category.TAG  # a view has no devices, each of which would have one value of an attribute
        columns.append(TableColumn(name, kind, category))
    return tuple(columns)
