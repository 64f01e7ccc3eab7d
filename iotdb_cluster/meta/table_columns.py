"""The definition of a table after a change of its columns, and the limits on names and comments."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence

import msgspec
from msgspec import structs

from iotdb_cluster.common.limits import TABLE_COLUMNS_MAX, TABLE_COMMENT_CHARS_MAX, TABLE_NAME_CHARS_MAX, TABLE_TAGS_MAX
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.meta import histories, reference_tables
from iotdb_cluster.meta.column_types import with_wider_fields
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.column_quota import ColumnQuota
from iotdb_cluster.tables.errors import TableStatus, semantic_error, table_error, unknown_column


def _column_exists_error(name: str) -> Exception:
    return table_error(TableStatus.COLUMN_ALREADY_EXISTS, f"column '{name}' already exists")


def check_name(name: str, kind: str) -> None:
    if not 0 < len(name) <= TABLE_NAME_CHARS_MAX:
        raise semantic_error(f"a {kind} name must have 1 to {TABLE_NAME_CHARS_MAX} characters, not {len(name)}")


def check_comment(comment: str | None) -> None:
    if comment is not None and len(comment) > TABLE_COMMENT_CHARS_MAX:
        raise semantic_error(f"a comment may have at most {TABLE_COMMENT_CHARS_MAX} characters")


def _check_column(table: Table, column: TableColumn) -> None:
    check_name(column.name, "column")
    check_comment(column.comment)
    if table.query is not None:  # its categories only describe its results
        return
    if table.is_reference:
        reference_tables.check_column(table, column)
    category = column.category
    required = {Category.FIELD: column.type, Category.TIME: ClientType.TIMESTAMP}.get(category, ClientType.STRING)
    if column.type is not required:
        raise semantic_error(f"the {category.name} column '{column.name}' must have the type {required.name}")
    if table.view is not None and category is Category.ATTRIBUTE:
        raise semantic_error(f"a view cannot have the ATTRIBUTE column '{column.name}'")
    if column.source is not None and (table.view is None or category is not Category.FIELD):
        raise semantic_error(f"column '{column.name}' cannot have FROM: only the fields of a view can")
    if column.source is None and table.view is not None and category is Category.FIELD:
        raise semantic_error(f"'{table.full_name}' is a view: add its fields with ALTER VIEW")


def with_columns(table: Table, added: Sequence[TableColumn]) -> Table:
    """Return a table with further columns, which get new ids. Raises CallerError."""
    names = set(table.by_name)
    for column in added:
        if column.name in names:
            raise _column_exists_error(column.name)
        names.add(column.name)
        _check_column(table, column)
    numbered = (structs.replace(column, id=number) for number, column in enumerate(added, table.next_column_id))
    new = structs.replace(table, columns=(*table.columns, *numbered), next_column_id=table.next_column_id + len(added))
    if sum(column.category is Category.TIME for column in new.columns) > 1:
        raise semantic_error("a table can have only one TIME column")
    if len(new.columns) > TABLE_COLUMNS_MAX or len(new.tags) > TABLE_TAGS_MAX:
        raise semantic_error(f"a table may have at most {TABLE_COLUMNS_MAX} columns, {TABLE_TAGS_MAX} of them tags")
    return new


def with_source_tags(alert: Table, tags: Sequence[str]) -> Table:
    """Return an alert with the tags that its source has gained. A name that is taken gets underscores."""
    for name in tags[len(alert.tags) :]:
        free = next(name + "_" * count for count in itertools.count() if name + "_" * count not in alert.by_name)
        alert = with_columns(alert, [TableColumn(free, ClientType.STRING, Category.TAG)])
    return alert


def with_query_fields(view: Table, results: Sequence[TableColumn]) -> Table:
    """Return a materialized view with the further fields of a new query, and all columns in the order of its results.

    A column keeps its id, and so its stored values. It is widened if the new query needs that.
    """
    added = [column for column in results if column.category is Category.FIELD and column.name not in view.by_name]
    types = {old.id: new.type for new in results if (old := view.by_name.get(new.name)) is not None}
    extended = with_columns(with_wider_fields(view, types), added)
    positions = {column.name: position for position, column in enumerate(results)}
    columns = sorted(extended.columns, key=lambda column: positions.get(column.name, len(results)))
    reordered = structs.replace(extended, columns=tuple(columns))
    if reordered.tags != view.tags and all(tag.name in positions for tag in view.tags):  # they form the device's path
        raise semantic_error(f"the new query of '{view.full_name}' must select the tags in the same order as before")
    return reordered


def with_line_columns(table: Table, change: changes.DeclareLines) -> Table | None:
    """Return the table with the declared columns, or None if their names or keys have been used differently."""
    columns, added = dict(table.by_name), []
    names = {(column.spelling, column.category, column.type): column.name for column in table.columns}
    for new in change.columns:
        old = columns.get(new.name)
        if names.get((new.spelling, new.category, new.type), new.name) != new.name:
            return None
        if old is None and change.adds_columns:
            added.append(new)
        elif old is None or (old.type, old.category) != (new.type, new.category):
            return None
        elif old.spelling is None:
            columns[new.name] = structs.replace(old, spelling=new.spelling, typed_weeks=())
        elif old.spelling != new.spelling:
            return None
    if added and table.history_source:
        raise histories.fixed_columns_error(table)
    if exceeds_quota(table, change, added):
        return None
    return with_columns(structs.replace(table, columns=tuple(columns.values())), added)


def exceeds_quota(table: Table, change: changes.AddColumns | changes.DeclareLines, added: list[TableColumn]) -> bool:
    """Repeat the coordinator's check, which could not count the columns of concurrent writes."""
    account = change.limited_account
    return account is not msgspec.UNSET and ColumnQuota(account, table.columns).take(added) is not None


def with_line_source(table: Table, change: changes.RecordLineSource) -> Table:
    """Return a table with the spellings of a measurement and its keys, unless it has those of another."""
    if table.spelling not in (None, change.measurement):
        return table
    spellings = {key.lower(): key for key in change.keys}
    columns = (structs.replace(old, spelling=old.spelling or spellings.get(old.name)) for old in table.columns)
    is_truncated = table.has_truncated_times or change.has_truncated_times
    return structs.replace(table, columns=tuple(columns), spelling=change.measurement, has_truncated_times=is_truncated)


def with_replaced_comments(table: Table, comments: Iterable[tuple[str, str | None, str]]) -> Table:
    """Replace the comments that are still as expected. Each item has a column, its old comment and the new one."""
    new = {(name, expected): comment for name, expected, comment in comments}
    columns = (structs.replace(old, comment=new.get((old.name, old.comment), old.comment)) for old in table.columns)
    return structs.replace(table, columns=tuple(columns))


def with_changed_column(table: Table, change: changes.DropColumn | changes.RenameColumn | changes.SetComment) -> Table:
    old = table.by_name.get(change.column or "")
    if old is None or old not in table.visible_columns:
        if isinstance(change, changes.SetComment) or not change.if_column_exists:
            raise unknown_column(change.column or "")
        return table
    if isinstance(change, changes.DropColumn):
        if old.category in (Category.TAG, Category.TIME):
            raise semantic_error(f"the {old.category.name} column '{old.name}' cannot be dropped")
        return structs.replace(table, columns=tuple(column for column in table.columns if column is not old))
    if isinstance(change, changes.SetComment):
        new = structs.replace(old, comment=change.comment)
    elif change.new_name in table.by_name:
        raise _column_exists_error(change.new_name)
    else:
        new = structs.replace(old, name=change.new_name, spelling=None)
    _check_column(table, new)
    return structs.replace(table, columns=tuple(new if column is old else column for column in table.columns))
