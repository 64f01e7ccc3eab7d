"""The catalog's rules for the histories of attributes. See docs/design/attribute-histories.md."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import structs

from iotdb_cluster.common.limits import TABLE_NAME_CHARS_MAX
from iotdb_cluster.tables.catalog import Category, HistorySource, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error

NAME_SUFFIX = "_history"


def history_name(source_name: str, number: int = 1) -> str:
    """Return the name for the history of a table, or with a higher `number` one of its alternatives."""
    suffix = NAME_SUFFIX if number == 1 else f"{NAME_SUFFIX}_{number}"
    return source_name[: TABLE_NAME_CHARS_MAX - len(suffix)] + suffix


def following(history: Table, source: Table, added_ids: Iterable[int] = ()) -> Table:
    """Return a history with the time, the tags and the recorded attributes that its source has now."""
    ids = {*(history.history_source.attribute_ids if history.history_source else ()), *added_ids}
    own = {column.id: column for column in history.columns}

    def copy(column: TableColumn) -> TableColumn:
        if (old := own.get(column.id)) is not None:
            return old if old.name == column.name else structs.replace(old, name=column.name, spelling=None)
        category = Category.FIELD if column.category is Category.ATTRIBUTE else column.category
        return TableColumn(column.name, column.type, category, column.id)

    columns = tuple(map(copy, (source.time, *source.tags, *(item for item in source.attributes if item.id in ids))))
    next_id = max(history.next_column_id, *(column.id + 1 for column in columns))
    link = HistorySource(source.id, tuple(sorted(ids)))
    return structs.replace(history, columns=columns, next_column_id=next_id, history_source=link)


def fixed_columns_error(history: Table) -> Exception:
    text = "its columns follow the table whose attributes it records, so change that one"
    return semantic_error(f"'{history.full_name}' is a history: {text}")
