"""Adapts a saved query to the statement that reads it: it keeps its own dialect, time zone and column names."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import tzinfo

from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.table_sql.bind.dialects import SqlDialect
from iotdb_cluster.table_sql.bind.listed_types import as_listed
from iotdb_cluster.table_sql.bind.scopes import Relation, RelationField, Workspace
from iotdb_cluster.table_sql.bind.table_dialect import TABLE_DIALECT
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import LOCAL_TIMESTAMP, Type
from iotdb_cluster.table_sql.parse.literals import with_folded_names
from iotdb_cluster.table_sql.plan.nodes import Compute
from iotdb_cluster.tables.catalog import Category, QuerySource, SavedQuery, Table


@contextmanager
def view_workspace(outer: Workspace, view: Table, query: SavedQuery, zone: tzinfo) -> Iterator[Workspace]:
    """Provide the workspace for a view's query. It shares the scans, column names and clock of the outer one."""
    calendar = Calendar(zone, outer.calendar.precision)
    try:
        statement = TABLE_DIALECT.split(with_folded_names(query.text))
        inner = replace(outer, dialect=TABLE_DIALECT, statement=statement, calendar=calendar)
        yield inner
    except CallerError as error:
        error.message = f"in the view '{view.full_name}': {error.message}"
        raise
    outer.view_calendars.append(calendar)
    outer.computing_selects = inner.computing_selects
    views = *outer.statement.views, *inner.statement.views, replace(inner.statement, views=())
    outer.statement = replace(outer.statement, views=views)


def with_written_names(relation: Relation, source: QuerySource) -> Relation:
    """Return a source of a view with the columns that it had when the view was defined, under their names then."""
    by_id = {field.stored.id: field for field in relation.fields if field.stored is not None}
    fields = [replace(by_id[number], label=name) for name, number in source.columns if number in by_id]
    return replace(relation, fields=fields)


def with_reader_types(workspace: Workspace, relation: Relation, reader: SqlDialect | None) -> Relation:
    """Convert the results of a view's query to their listed types, except those that the reader's dialect shares."""
    computed: dict[str, Sql] = {}
    fields = []
    for field in relation.fields:
        value = as_listed(workspace, field.value)
        if value.type != field.value.type and _is_shared(field.value.type, reader):
            value = field.value
            workspace.unlisted_types.add(value.type)
            workspace.unlisted_columns.add(value.name)
        if value.sql != field.value.sql:
            column = workspace.new_column(value.type)
            workspace.device_keys[column.name] = workspace.device_of(value.sql)
            computed[column.name] = value.sql
            value = column
        fields.append(replace(field, value=value))
    return replace(relation, node=Compute(relation.node, computed) if computed else relation.node, fields=fields)


def _is_shared(kind: Type, reader: SqlDialect | None) -> bool:
    return kind is not None and reader is not None and (reader is TABLE_DIALECT or kind is LOCAL_TIMESTAMP)


def view_fields(view: Table, results: Sequence[RelationField], qualifier: tuple[str, ...]) -> list[RelationField]:
    """Name the results of a view's query after its columns. One that keeps a source's name keeps its spelling too."""
    fields = []
    for column, result in zip(view.columns, results, strict=True):
        stored = column
        if result.stored is not None and result.stored.name == column.name:
            stored = structs.replace(column, spelling=result.stored.spelling)
        is_time = column.category is Category.TIME
        fields.append(RelationField(column.name, result.value, qualifier, is_time=is_time, stored=stored))
    return fields
