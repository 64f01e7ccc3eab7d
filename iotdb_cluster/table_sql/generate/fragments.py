"""Builds the fragment of a scan from its pushed filters, limit and aggregates."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import UNSET, UnsetType

from iotdb_cluster.common.zone_rules import rules_of
from iotdb_cluster.table_sql.expressions.ordering import order_by
from iotdb_cluster.table_sql.expressions.picks import RowPick
from iotdb_cluster.table_sql.expressions.tree import Sql, joined
from iotdb_cluster.table_sql.expressions.types import TIMESTAMP
from iotdb_cluster.table_sql.expressions.variables import Late, derive, late_dict
from iotdb_cluster.table_sql.generate.expressions import ExpressionWriter
from iotdb_cluster.table_sql.generate.string_sizes import StringSizes
from iotdb_cluster.table_sql.parse.literals import QueryText
from iotdb_cluster.table_sql.plan.nodes import expressions_of
from iotdb_cluster.table_sql.plan.scans import AllRows, LimitedRows, Reduction, RowsWithNeighbors, ScanPlan, TopRows
from iotdb_cluster.tables.catalog import Category, TableColumn
from iotdb_cluster.tables.scans.fragments import DEVICE, INPUT, ROW, TIME, Fragment, Neighbors, column_fields
from iotdb_cluster.tables.scans.tallies import Tally

SAMPLED_LENGTHS = (0, *(4**power for power in range(2, 16)))


def fragment_of(scan: ScanPlan, used: Mapping[str, TableColumn], statement: QueryText) -> Late[Fragment] | None:
    """Return the scan's fragment, if it needs one. `used` are the columns that the coordinator reads."""
    form = scan.form
    is_unordered = isinstance(form, AllRows) and form.is_unordered
    if not (scan.filters or is_unordered or isinstance(form, Reduction | RowsWithNeighbors | TopRows)):
        return None
    reduction = form if isinstance(form, Reduction) else None
    row_filter = form.row_filter if isinstance(form, AllRows | LimitedRows) else None
    writer = ExpressionWriter(defers=True)
    test = joined(scan.filters, " AND ")
    if reduction is None:
        fields = {name: column.type for name, column in used.items() if column.category is Category.FIELD}
        time = [] if is_unordered and fields and scan.time not in used else [scan.time]
        sql = f"SELECT {', '.join((DEVICE, *time, *fields))} {_source(test, writer)}"
        outputs = {TIME: TIMESTAMP, **fields} if time else fields
        read = [*time, *fields, *test.columns]
        if isinstance(form, TopRows):
            order = order_by(form.order)
            sql += f"{writer.expression(order)} LIMIT {form.rows}"
            read += order.columns
    else:
        keys = {name: key for key, name in reduction.keys.items()}
        sql = _grouping(reduction, test, keys, {name: sql for sql, name in reduction.aggregates.items()}, writer)
        outputs = reduction.types
        read = [
            name for each in (*reduction.keys, *expressions_of(reduction.aggregates), test) for name in each.columns
        ]
    neighbors: Late[Neighbors] | UnsetType = UNSET
    if scan.neighbors is not None:
        neighbors, read = _neighbors(scan, scan.neighbors, read, writer)
    inputs = {name: scan.columns[name] for name in read}
    bounds = {name: scan.bounds[column.name] for name, column in inputs.items() if column.name in scan.bounds}
    patterns = {name: scan.patterns[column.name] for name, column in inputs.items() if column.name in scan.patterns}
    strings, sizes = (
        [column.name for column in inputs.values() if not column.type.stored_type.width],
        StringSizes(statement, len(inputs)),
    )
    built = {
        length: sizes.per_row(dict.fromkeys(strings, length))[0] for length in (SAMPLED_LENGTHS if strings else (0,))
    }
    tally = UNSET if reduction is None else _tally(reduction, writer)
    has_keys = reduction is not None and bool(reduction.keys)
    return derive(
        Fragment,
        writer.finish(sql),
        {name: column_fields(column) for name, column in inputs.items()},
        outputs,
        reduction is not None,
        late_dict(bounds),
        built if any(built.values()) else {},
        has_keys,
        UNSET if row_filter is None else row_filter,
        neighbors,
        {name: rules_of(name) for name in sorted(writer.regions)} or UNSET,
        late_dict(patterns) if patterns else UNSET,
        tally,
    )


def _source(test: Sql, writer: ExpressionWriter) -> str:
    return f"FROM {INPUT}" + (f" WHERE {writer.expression(test)}" if test else "")


def _grouping(
    reduction: Reduction,
    test: Sql,
    keys: Mapping[str, Sql],
    aggregates: Mapping[str, Sql | RowPick],
    writer: ExpressionWriter,
) -> str:
    """Return the query that computes the columns of a reduction from these keys and aggregates."""
    items = [DEVICE, *(f"{writer.expression(key)} AS {name}" for name, key in keys.items())]
    body = f"{_source(test, writer)} GROUP BY {', '.join(str(index + 1) for index in range(len(items)))}"
    columns = [f"CAST({name} AS VARCHAR)" if name in reduction.sent_as_text else name for name in reduction.types]
    return f"SELECT {', '.join((DEVICE, *columns))} FROM ({writer.select_with_picks(items, aggregates, body)})"


def _tally(reduction: Reduction, writer: ExpressionWriter) -> Late[Tally] | UnsetType:
    if (plan := reduction.tally) is None:
        return UNSET
    sql = writer.finish(_grouping(reduction, plan.test, plan.group_keys, plan.aggregates, writer))
    return derive(Tally, sql, late_dict(plan.keys), plan.grid, late_dict(plan.measures), plan.functions)


def _neighbors(
    scan: ScanPlan, plan: RowsWithNeighbors, read: Sequence[str], writer: ExpressionWriter
) -> tuple[Late[Neighbors], list[str]]:
    """Return the neighbor columns that a fragment reads, and all columns of the table that it then needs."""
    columns = [column for column in plan.columns if column.name in read]
    test = joined(plan.filters, " AND ")
    sql = ""
    if (test or plan.operands) and not plan.without_nan:
        operands = "".join(f", {writer.expression(value)} AS {name}" for value, name in plan.operands.items())
        sql = f"SELECT {ROW}{operands} {_source(test, writer)}"
    types = {name: scan.columns[name].type for name in plan.operands.values()}
    sources = (name for column in columns for name in (column.operand, column.among) if name)
    needed = *read, scan.time, *sources, *test.columns, *joined(plan.operands).columns
    computed = {*types, *(column.name for column in columns)}
    neighbors = derive(Neighbors, columns, plan.partition, scan.time, writer.finish(sql), types, plan.without_nan)
    return neighbors, [name for name in needed if name not in computed]
