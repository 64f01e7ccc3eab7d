"""Descriptions of log entries for the log viewer."""

from __future__ import annotations

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import unpack
from iotdb_cluster.common.shard_keys import key_text
from iotdb_cluster.data.bodies import EntryKind
from iotdb_cluster.data.entries import INSERTS, decode_header, decode_points, shard_headers

# Scripts may match the viewer's output, so these kinds keep their released labels.
_RELEASED_LABELS = {
    EntryKind.OPEN_SHARD: "open unit",
    EntryKind.DELETE_SHARD: "delete unit",
    EntryKind.DROP_DATABASE: "drop storage group",
}


def entry_text(payload: bytes) -> str:
    """Return a one-line description of a data group's log entry or of a meta command."""
    try:
        kind, header = decode_header(payload)
        if kind in INSERTS:
            shards = [(shard.database_id, key_text(shard.shard_key)) for shard in shard_headers(kind, header, payload)]
            blocks = [block for shard_blocks in decode_points(kind, payload) for block in shard_blocks]
            targets = ", ".join(
                f"storage group {database_id} partition {shard_key}" for database_id, shard_key in shards[:3]
            )
            names = (block.devices.names for block in blocks)
            devices = ", ".join(sorted(set().union(*names))[:3])
            text = f"insert of {targets}: {sum(map(len, blocks))} rows of {devices}"
        else:
            label = _RELEASED_LABELS.get(kind, kind.name.lower().replace("_", " "))
            text = f"{label} of storage group {header.database_id}"
        request = header.request
        return text + (f", request {request.node}/{request.start}/{request.sequence}" if request.node else "")
    except CorruptData, ValueError:
        pass
    try:
        head, _ = unpack(payload)
    except CorruptData, ValueError:
        return "unknown kind"
    return f"meta command {head['kind']}" if isinstance(head, dict) and "kind" in head else "meta command"
