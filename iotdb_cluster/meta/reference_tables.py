"""The catalog's rules for reference tables."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import structs

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import HIDDEN_TIME, Category, Table, TableColumn, TableKind
from iotdb_cluster.tables.errors import semantic_error


def kind_and_columns(columns: Sequence[TableColumn]) -> tuple[TableKind, tuple[TableColumn, ...]]:
    """Return the kind of a new reference table, and its columns including any hidden time."""
    if any(column.category is Category.TIME and column.name != HIDDEN_TIME for column in columns):
        return TableKind.DATED, tuple(columns)
    listed = [column for column in columns if column.category is not Category.TIME]
    if not listed:
        raise semantic_error("a reference table needs a column, such as (turbine TAG, model STRING)")
    return TableKind.UNDATED, (TableColumn(HIDDEN_TIME, ClientType.TIMESTAMP, Category.TIME), *listed)


def check_no_ttl(name: str, ttl_ms: int | None) -> None:
    if ttl_ms not in (None, changes.DEFAULT_TTL):
        raise semantic_error(f"the reference table '{name}' cannot have a TTL: remove old rows with DELETE")


def check_column(table: Table, column: TableColumn) -> None:
    if column.category is Category.ATTRIBUTE:
        raise semantic_error(f"a reference table has no attributes: make '{column.name}' a STRING field")
    if column.name == HIDDEN_TIME and not (table.is_undated and column.category is Category.TIME):
        raise semantic_error(f"the name '{HIDDEN_TIME}' is reserved in a reference table: choose another")


def with_dates(table: Table, added: Sequence[TableColumn]) -> tuple[Table, list[TableColumn]]:
    """Make an undated table dated if a TIME column is added. Return it, and the columns that remain to be added.

    The hidden time gets the new name and keeps its id, so the stored rows apply from time 0.
    """
    time = next((column for column in added if column.category is Category.TIME), None)
    if time is None or not table.is_undated or time.name in table.by_name:
        return table, list(added)
    columns = (structs.replace(time, id=old.id) if old is table.time else old for old in table.columns)
    dated = structs.replace(table, columns=tuple(columns), kind=TableKind.DATED)
    return dated, [column for column in added if column is not time]
