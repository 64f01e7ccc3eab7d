"""`nodetool partition`: the data groups that hold a path's points in a time range."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import READ_SCHEMA, ReadSchema
from iotdb_cluster.coordinator.read.shard_routes import ShardDirectory
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.meta import DatabaseRecord, MetaState
from iotdb_cluster.query.metadata.schema_reads import ListDevices
from iotdb_cluster.schema import NO_FILTER, PathPattern, parent_path
from iotdb_cluster.schema.globs import prefix_globs

SCHEMA_TIMEOUT_MS = 3_000


def resolve_path(state: MetaState, name: str) -> tuple[DatabaseRecord | None, str]:
    """Return the database and the path that a tree path, `database.table` or `database.view` refers to."""
    if (database := state.database_of(name)) is not None:
        return database, name
    spellings = {name.lower(), name.lower().replace('"', "")}
    table = next((table for table in state.tables.all_tables() if table.full_name in spellings), None)
    if table is None:
        return None, name
    if table.view is not None:
        return state.database_of(table.view.prefix), table.view.prefix
    return state.table_storage(table.storage_path), table.storage_path


async def shards_of(node: NodeContext, database: DatabaseRecord, path: str, partitions: range) -> list[tuple[int, int]]:
    """Return (key, slot) of the shards in these partitions. For a single device or series, return only its shards.

    A partition without data is shown with its bucket 0. Raises CallerError if the schema's group does not respond.
    """
    state = node.meta.state
    directory = ShardDirectory(database.path, state.slot_map, partitions, None)
    if state.slot_map.is_pinned(database.path):
        return directory.all().shards
    devices: list[str] = []
    shards = None
    for glob in prefix_globs(PathPattern.parse(path)):
        matches, shards = await _devices(node, database, glob)
        devices += matches
    if shards is None:
        return directory.all().shards
    directory = directory._replace(shard_map=shards)
    if not devices:  # it may be a series
        parent = parent_path(path)
        matches, _ = await _devices(node, database, parent)
        devices = [device for device in matches if device == parent]
    if len(devices) == 1 and path != database.path:
        return directory.routes(lambda: devices)[0].shards
    return directory.all().shards


async def _devices(node: NodeContext, database: DatabaseRecord, glob: str) -> tuple[list[str], ShardMap | None]:
    """Return up to two devices that match a glob, and the shards of their database."""
    read = ListDevices(glob, NO_FILTER, 2)
    slot = node.meta.state.slot_map.schema_slot_of(database.path)
    owner, epoch = node.meta.state.owner_of_slot(slot)
    items = [(database.id, database.path, slot, epoch)]
    request = ReadSchema.of(owner.id, "strong", items, read)
    (response,) = await node.send_to_leader(owner.id, READ_SCHEMA, request, node.patient_deadline(SCHEMA_TIMEOUT_MS))
    return [path for path, _, _ in read.decode(response.value)], response.shards
