"""Recognizes the part of a plan that only reads and filters one table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from iotdb_cluster.tables.select.plan.conditions import Condition
from iotdb_cluster.tables.select.plan.nodes import Compute, Filter, PlanNode, TableRead
from iotdb_cluster.tables.select.plan.scans import ScanPlan


@dataclass(frozen=True, slots=True)
class TableRows:
    """The rows of a stored table that pass the conditions of its scan, and those `remaining` for the coordinator."""

    scan: ScanPlan
    remaining: Sequence[Condition]

    @property
    def keeps_whole_devices(self) -> bool:
        """Whether the conditions keep either all or none of a device's rows in the time range."""
        return not self.scan.filters and all(self.is_per_device(test.sql) for test in self.remaining)

    def is_per_device(self, sql: str) -> bool:
        """Return whether an expression has the same value for all rows of a device."""
        return self.scan.is_per_device(sql)


def table_rows(node: PlanNode) -> TableRows | None:
    """Return the table and conditions of a node, unless it does more than read and filter a stored table."""
    conditions: list[Condition] = []
    while isinstance(node, Filter):
        conditions = [*node.conditions, *conditions]
        node = node.input
    return TableRows(node.scan, conditions) if isinstance(node, TableRead) and node.scan.is_stored else None


def without_computed_columns(node: PlanNode) -> tuple[PlanNode, Mapping[str, str]]:
    """Return the input and the columns of a node that only adds columns to each row, or else the node itself."""
    return (node.input, node.columns) if isinstance(node, Compute) else (node, {})
