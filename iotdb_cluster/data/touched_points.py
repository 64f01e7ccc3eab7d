"""Finds the points of a shard that log entries may have overwritten or deleted.

Whether an entry took effect depends on the state that it met. Entries before a checkpoint can therefore not be applied
again, but they show which points they cannot have changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from iotdb_cluster.common.blocks import Block, device_numbers, times_of
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.data.bodies import EntryKind
from iotdb_cluster.data.correction_entries import decode_change
from iotdb_cluster.data.entries import (
    HEADER_BYTES,
    INSERTS,
    decode_body,
    decode_header,
    decode_points,
    shard_headers,
)
from iotdb_cluster.data.handlers import HANDLERS
from iotdb_cluster.storage import RowKeys, ShardId
from iotdb_cluster.storage.tombstones import ALL_SERIES, Tombstone
from iotdb_cluster.storage.types import Position


def all_points(position: Position) -> Tombstone:
    """Return a deletion of everything that was written before a position."""
    return Tombstone(position, ALL_SERIES, INT64_MIN, INT64_MAX)


def touched_points(shard: ShardId, payloads: Iterable[bytes], position: Position) -> list[Tombstone]:
    """Return deletions, at `position`, of all points that these entries name. Raises CorruptData."""
    tombstones = []
    blocks: list[Block] = []
    for payload in payloads:
        kind, header = decode_header(payload)
        is_addressed = (header.database_id, header.shard_key) == shard
        if kind in INSERTS:
            targets = [(target.database_id, target.shard_key) for target in shard_headers(kind, header, payload)]
            if shard in targets:
                by_shard = zip(targets, decode_points(kind, payload), strict=True)
                blocks += [block for target, written in by_shard if target == shard for block in written]
        elif kind is EntryKind.CHANGE_ROWS:
            blocks += decode_change(payload, HEADER_BYTES, strict=False)[1] if is_addressed else ()
        elif (erases := HANDLERS[kind].erases) and (erased := erases(header, decode_body(kind, payload), shard)):
            tombstones.append(Tombstone(position, *erased))
    if blocks:
        rows = _rows_of(blocks)
        tombstones.append(Tombstone(position, ALL_SERIES, rows.times.item(0), rows.times.item(-1), rows=rows))
    return [tombstone for tombstone in tombstones if tombstone.low <= tombstone.high]


def _rows_of(blocks: Sequence[Block]) -> RowKeys:
    indexes: dict[str, int] = {}
    devices = []
    for names, numbers in map(device_numbers, blocks):
        devices.append(np.array([indexes.setdefault(name, len(indexes)) for name in names], np.int64)[numbers])
    times = np.concatenate([times_of(block) for block in blocks])
    distinct = np.unique(np.stack((np.concatenate(devices), times)), axis=1)
    return RowKeys.of(list(indexes), distinct[0], distinct[1])
