"""Recognizes the part of a plan that only reads and filters one table."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from iotdb_cluster.table_sql.expressions.ordering import OrderTerm
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import Compute, Filter, Join, PlanNode, TableRead
from iotdb_cluster.table_sql.plan.scans import ScanPlan


@dataclass(frozen=True, slots=True)
class FilteredScan:
    """The rows of a stored table that pass the conditions of its scan, and those `remaining` for the coordinator.

    `joined` are columns of other relations, with which either all or none of a device's rows are paired.
    """

    scan: ScanPlan
    remaining: Sequence[Condition]
    joined: frozenset[str] = frozenset()

    @property
    def keeps_whole_devices(self) -> bool:
        """Whether the conditions keep either all or none of a device's rows in the time range.

        They may read subqueries and the columns of enclosing queries.
        """
        return not self.scan.filters and not any(self.varies_within_devices(test.sql) for test in self.remaining)

    def varies_within_devices(self, sql: Sql) -> bool:
        """Return whether an expression reads the time or a field of the table, or is random."""
        scan = self.scan
        return sql.is_random or any(name in scan.columns and not scan.is_label(name) for name in sql.columns)

    def is_per_device(self, sql: Sql) -> bool:
        """Return whether an expression reads only tags, attributes and `joined` columns."""
        return sql.is_portable and all(self.scan.is_label(name) or name in self.joined for name in sql.columns)


def table_rows(node: PlanNode) -> FilteredScan | None:
    """Return the table and conditions of a node, unless it does more than read and filter a stored table."""
    conditions: list[Condition] = []
    while isinstance(node, Filter):
        conditions = [*node.conditions, *conditions]
        node = node.input
    return FilteredScan(node.scan, conditions) if isinstance(node, TableRead) and node.scan.is_stored else None


def first_varying_key(order: Sequence[OrderTerm], is_per_device: Callable[[Sql], bool]) -> OrderTerm | None:
    """Return the sort key that first orders the rows of one device. Earlier ones are the same for all these rows."""
    return next((key for key in order if not is_per_device(key.sql)), None)


def joined_parts(node: PlanNode) -> Iterator[PlanNode]:
    """Yield the filters and joins from a node down, and the relations that they combine."""
    yield node
    for source in node.inputs() if isinstance(node, Filter | Join) else ():
        yield from joined_parts(source)


def without_computed_columns(node: PlanNode) -> tuple[PlanNode, Mapping[str, Sql]]:
    """Return the input and the columns of a node that only adds columns to each row, or else the node itself."""
    return (node.input, node.columns) if isinstance(node, Compute) else (node, {})
