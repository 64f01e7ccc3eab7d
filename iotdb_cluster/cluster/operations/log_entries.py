"""Descriptions of log entries for the log viewer."""

from __future__ import annotations

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import unpack
from iotdb_cluster.common.shard_keys import key_text
from iotdb_cluster.data.entries import INSERTS, decode_header, decode_points, units_of


def entry_text(payload: bytes) -> str:
    """Return a one-line description of a data group's log entry or of a meta command."""
    try:
        kind, header = decode_header(payload)
        if kind in INSERTS:
            units = [(unit.storage_group, key_text(unit.partition)) for unit in units_of(kind, header, payload)]
            blocks = [block for some in decode_points(kind, payload) for block in some]
            places = ", ".join(f"storage group {group} partition {partition}" for group, partition in units[:3])
            names = (block.devices.names for block in blocks)
            devices = ", ".join(sorted(set().union(*names))[:3])
            text = f"insert of {places}: {sum(map(len, blocks))} rows of {devices}"
        else:
            text = f"{kind.name.lower().replace('_', ' ')} of storage group {header.storage_group}"
        request = header.request
        return text + (f", request {request.node}/{request.start}/{request.sequence}" if request.node else "")
    except (CorruptData, ValueError):
        pass
    try:
        head, _ = unpack(payload)
    except (CorruptData, ValueError):
        return "unknown kind"
    return f"meta command {head['kind']}" if isinstance(head, dict) and "kind" in head else "meta command"
