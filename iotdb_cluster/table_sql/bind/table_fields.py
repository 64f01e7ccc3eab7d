"""The fields of a table in a query. They are cached, so that a query for a few columns costs little for the others."""

from __future__ import annotations

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.table_sql.bind.scopes import IndexedFields, RelationField
from iotdb_cluster.table_sql.expressions.values import column_name, column_value
from iotdb_cluster.tables.catalog import UNNAMED_PREFIX, Category, Table

TABLE_FIELDS_BYTES_MAX = 16 * MIB
_FIELD_BYTES = 800


class TableFields(IndexedFields):
    """A field for each column of a table, whose values have the column names from number `first` on."""

    def __init__(self, table: Table, first: int, qualifier: tuple[str, ...], is_aliased: bool) -> None:
        self.table = table
        self.first = first
        self.columns = {column_name(number): column for number, column in enumerate(table.columns, first)}
        self.tags = tuple(name for name, column in self.columns.items() if column.category is Category.TAG)
        self.times = tuple(name for name, column in self.columns.items() if column.category is Category.TIME)
        hidden_time = self.times[0] if table.is_undated else None  # only the queries of corrections name it
        fields = (
            RelationField(
                column.name,
                column_value(name, column.type),
                qualifier,
                hidden=column.name.startswith(UNNAMED_PREFIX) or name == hidden_time,
                is_system=name == hidden_time,
                is_time=column.category is Category.TIME,
                stored=column,
            )
            for name, column in self.columns.items()
        )
        super().__init__(field for field in fields if not (is_aliased and field.hidden and not field.is_system))


# An entry keeps its table, so that the id cannot be reused.
_table_fields: Cache[tuple[int, int, tuple[str, ...], bool], TableFields] = Cache(
    "table_fields", bytes_max=TABLE_FIELDS_BYTES_MAX, grows=True
)


def table_fields(table: Table, first: int, qualifier: tuple[str, ...], *, is_aliased: bool = False) -> TableFields:
    """Return the fields of a table. An alias omits the hidden ones. Do not modify the result."""
    key = id(table), first, qualifier, is_aliased
    if (fields := _table_fields.get(key)) is None:
        fields = TableFields(table, first, qualifier, is_aliased)
        _table_fields.put(key, fields, _FIELD_BYTES * (1 + len(table.columns)))
    return fields
