"""Expresses the columns of a chain of operators over one scan, with neighbor columns in place of window functions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from iotdb_cluster.table_sql.expressions.neighbor_rows import NeedsSortError, ReadingStep
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql, joined
from iotdb_cluster.table_sql.expressions.types import DOUBLE, FLOATS, INT32, INT64, SQL_TYPES, TIMESTAMP, client_type
from iotdb_cluster.table_sql.expressions.values import ColumnNames, SqlValue, column_value
from iotdb_cluster.table_sql.plan.scans import FRAGMENT_CHARS_MAX, RowsWithNeighbors, ScanPlan
from iotdb_cluster.tables.catalog import Category, TableColumn
from iotdb_cluster.tables.scans.fragments import NeighborColumn, NeighborFunction

REACH_MAX = 128  # rows on either side; with more, most rows of a shard would be edges
NEIGHBOR_COLUMNS_MAX = 64


class NeighborScan:
    """A copy of a scan that gains neighbor columns. `definitions` has later columns in terms of the scan's own.

    All methods raise NeedsSortError.
    """

    def __init__(self, scan: ScanPlan, names: ColumnNames) -> None:
        self.neighbors = RowsWithNeighbors(list(scan.filters))
        self.scan = scan.changed(columns=dict(scan.columns), filters=[], form=self.neighbors)
        self.definitions: dict[str, Sql] = {}
        self._stored = scan
        self._names = names
        self._columns: dict[tuple[NeighborFunction, str, int, int, str], ColumnRef] = {}

    def inline(self, sql: Sql) -> Sql:
        """Return an expression in terms of the scan's columns."""
        sql = sql.with_columns(self.definitions)
        if sql.size > FRAGMENT_CHARS_MAX or sql.is_random or not self.scan.is_local(sql):
            raise NeedsSortError
        return sql

    def inline_value(self, value: SqlValue) -> SqlValue:
        sql = self.inline(value.sql)
        return value if sql is value.sql else SqlValue(sql, value.type, is_column=bool(sql.name))

    def is_time(self, sql: Sql) -> bool:
        return self.scan.is_time(self.inline(sql).name)

    def partition_by(self, keys: Sequence[Sql]) -> None:
        """Set the labels by which rows are neighbors. All calls must agree on them, and see the same rows."""
        names = [self.inline(key).name for key in keys]
        if self.scan.filters or not all(map(self.scan.is_label, names)):
            raise NeedsSortError
        labels = sorted({self.scan.columns[name].name for name in names})
        if self.neighbors.columns and labels != self.neighbors.partition:
            raise NeedsSortError
        self.neighbors.partition = labels

    def operand(self, value: SqlValue) -> str:
        """Return the name of a column with this value, which is computed before the neighbor columns if necessary."""
        sql = self.inline(value.sql)
        if self._stored.category_of(sql.name) in (Category.TIME, Category.FIELD):
            return sql.name
        if value.type is None or not self._stored.is_local(sql):
            raise NeedsSortError
        kind = client_type(value.type)
        if SQL_TYPES[kind] != SQL_TYPES[value.type] or not kind.stored_type.width:  # strings could have any size
            raise NeedsSortError
        if sql not in self.neighbors.operands:
            name = self.neighbors.operands[sql] = self._names.new()
            self.scan.columns[name] = TableColumn("", kind, Category.FIELD)
        return self.neighbors.operands[sql]

    def column(self, function: NeighborFunction, operand: str, first: int, last: int, among: str = "") -> Sql:
        """Return the `NeighborColumn` with these fields."""
        key = function, operand, first, last, among
        if key not in self._columns:
            if not -REACH_MAX <= first <= last <= REACH_MAX or len(self._columns) >= NEIGHBOR_COLUMNS_MAX:
                raise NeedsSortError
            source = self.scan.columns[operand]
            kind = {"shift": source.type, "count": INT64}.get(function, DOUBLE)
            column = self._columns[key] = ColumnRef(self._names.new())
            self.neighbors.columns.append(NeighborColumn(column.name, kind, *key))
            self.scan.columns[column.name] = TableColumn(source.name, kind, Category.FIELD)
        return self._columns[key]


@dataclass(frozen=True, slots=True)
class CallNeighbors:
    """The `NeighborRows` of one call. A step counts only if the `periods`, which are functions of time, stay equal."""

    source: NeighborScan
    order: Sequence[OrderTerm] = ()
    frame: tuple[int, int] | None = None
    periods: Sequence[Sql] = ()

    def shifted(self, value: SqlValue, offset: int) -> Sql:
        return self.source.column("shift", self.source.operand(value), *self._in_time_order(offset, offset))

    def has_row(self, offset: int) -> Sql:
        return Sql("({} IS NOT NULL)", self.shifted(column_value(self.source.scan.time, TIMESTAMP), offset))

    def moving(self, function: NeighborFunction, value: SqlValue) -> Sql:
        if self.frame is None or (function != "count" and value.type not in (*FLOATS, INT32)):  # exact as DOUBLE
            raise NeedsSortError
        return self.source.column(function, self.source.operand(value), *self._in_time_order(*self.frame))

    def step(self, value: SqlValue, time: SqlValue) -> ReadingStep:
        source = self.source
        table = source.scan.table
        is_device = table.view is None and all(tag.name in source.neighbors.partition for tag in table.tags)
        if not is_device or not source.is_time(time.sql):  # otherwise two readings can have the same time
            raise NeedsSortError
        operand = source.operand(value)
        now = source.scan.time
        previous, then = (source.column("shift", name, -1, -1, operand) for name in (operand, now))
        if self.periods:
            test = joined((Sql("{} = {}", key, key.with_columns({now: then})) for key in self.periods), " AND ")
            previous, then = (Sql("(CASE WHEN {} THEN {} END)", test, column) for column in (previous, then))
        return ReadingStep(ColumnRef(operand), previous, Sql("({} - {})", ColumnRef(now), then))

    def _in_time_order(self, first: int, last: int) -> tuple[int, int]:
        """Convert a range of offsets from the call's order to ascending time."""
        source = self.source
        scan = source.scan
        partition = {name for name, column in scan.columns.items() if column.name in source.neighbors.partition}
        keys = [key for key in self.order if source.inline(key.sql).name not in partition]
        if len(keys) != 1 or not source.is_time(keys[0].sql):
            raise NeedsSortError
        return (-last, -first) if keys[0].descending else (first, last)
