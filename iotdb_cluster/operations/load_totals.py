"""Adds up the nodes' load reports: the size of each database and table, and the rejected writes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from operator import attrgetter
from typing import Any

from iotdb_cluster.cluster.transport.messages import NodeLoad
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.meta import DatabaseRecord
from iotdb_cluster.rpc.rejected_writes import RejectedKind
from iotdb_cluster.tables.catalog import Table


def storage_totals(
    reports: Sequence[NodeLoad], databases: Sequence[DatabaseRecord], tables: Sequence[Table]
) -> list[dict[str, Any]]:
    """Return the size of all replicas of each tree database and table. `databases` includes the hidden ones."""
    table_names = {table.storage_path: {"database": table.database, "table": table.name} for table in tables}
    file_bytes, memory_bytes = Counter[int](), Counter[int]()
    for report in reports:
        file_bytes.update(report.file_bytes)
        memory_bytes.update(report.memory_bytes)
    return [
        {
            **table_names.get(database.path, {"database": database.path, "table": None}),
            "file_bytes": file_bytes[database.id],
            "memory_bytes": memory_bytes[database.id],
        }
        for database in databases
        if database.path in table_names or not is_table_path(database.path)
    ]


def rejection_totals(reports: Sequence[NodeLoad]) -> list[dict[str, Any]]:
    """Return the rejected writes of all nodes by interface and status code, the most recent first."""
    kinds = [kind for report in reports for kind in report.rejected_writes]
    totals: dict[tuple[str, int], RejectedKind] = {}
    for kind in sorted(kinds, key=attrgetter("last_ms"), reverse=True):
        key = kind.interface, kind.code
        totals[key] = totals[key]._replace(requests=totals[key].requests + kind.requests) if key in totals else kind
    return [kind._asdict() for kind in totals.values()]
