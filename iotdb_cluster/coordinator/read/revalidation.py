"""Lets a read continue although series or devices of its database were deleted after it was planned.

Deleted points are then missing from the rest of the result, as after a concurrent DELETE. The plan is outdated only if
it reads a column that was dropped, or a series that was created again with another type.
"""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.query.requests import PointRequest
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.layout import INTERNAL_SERIES, field_series

DEVICES_PER_LOOKUP = 1_000


def _columns(request: PointRequest) -> list[tuple[dict[str, str], list[str]]]:
    """Return the declared type of each measurement that a request reads, with the devices that it is read from."""
    return [({item.name: item.declared_type for item in part.measurements}, part.devices) for part in request.parts]


async def is_still_valid(node: NodeContext, database: DatabaseRef, request: PointRequest, deadline: Deadline) -> bool:
    """Return whether the columns that a request has read still match its plan's schema. Raises CallerError."""
    columns = await node.world.workers.run(_columns, request, pool=Pool.SHORT)
    if is_table_path(database.path):
        await node.meta.barrier(deadline)
        tables = node.meta.state.tables.stored_at(database.path)
        names = INTERNAL_SERIES.union(*(field_series(*table.fields) for table in tables))
        return all(names.issuperset(types) for types, _ in columns)
    for types, devices in columns:
        for start in range(0, len(devices), DEVICES_PER_LOOKUP):
            batch = dict.fromkeys(devices[start : start + DEVICES_PER_LOOKUP], types)
            by_device = (await SchemaCatalog(node).look_up(database, batch, deadline)).types.values()
            distinct = dict(zip(map(id, by_device), by_device, strict=True)).values()  # devices share these maps
            if any(ClientType(kind).name != types[name] for current in distinct for name, kind in current.items()):
                return False
    return True
