"""Reads the points in the chunk files that the copies of a delete refer to. Every function here blocks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from itertools import groupby

import numpy as np

from iotdb_cluster.common.blocks import Devices, Shape, Tablet, device_numbers
from iotdb_cluster.common.columns import Int64Array, concat_columns, factorize, offsets_of
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.shard_keys import key_bucket, key_partition
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.data.blocks import encoded_bytes
from iotdb_cluster.data.splitting import as_tablet, take_rows
from iotdb_cluster.data.undo_files import StoredCopy
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage import ShardId, ShardReader
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.read.piece_tablets import INSERT_BYTES, INSERT_DEVICES_MAX
from iotdb_cluster.storage.read.selected_points import selected_tablets
from iotdb_cluster.storage.read.sources import shard_batches
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot
from iotdb_cluster.storage.shared.parts import FilePart
from iotdb_cluster.storage.tombstones import Tombstone

CACHE_BYTES = 16 * MIB  # for the indexes of the chunk files that are read together
REGROUPED_BYTES_MAX = 32 * MIB  # rows of several shards that are held in order to return them shard by shard


def linked_points(files: FileSystem, directory: str, copies: Sequence[StoredCopy]) -> Iterator[Tablet]:
    """Yield the points in the linked files of copies of one step. A copy's body has newer values of the same cells.

    Shards that share a file are read together, because each page of that file can have rows of all of them.
    """
    linking = sorted((copy for copy in copies if copy.head.files), key=_place)
    cache = FileCache(CACHE_BYTES)
    for _, of_bucket in groupby(linking, lambda copy: _place(copy)[0]):
        with ExitStack() as opened:
            wholes: dict[str, ChunkFile] = {}
            readers = []
            for copy in of_bucket:
                parts = []
                for stored in copy.head.files:
                    info = stored._replace(path=f"{directory}/{stored.path}")
                    if info.path not in wholes:
                        whole = info._replace(bytes=info.whole_bytes, part_of=None)
                        wholes[info.path] = opened.enter_context(closing(ChunkFile(files, whole, cache)))
                    parts.append(FilePart.detached(wholes[info.path], info) if info.is_shared else wholes[info.path])
                shard_id = ShardId(copy.key.database_id, copy.key.shard_key or 0)
                tombstones = tuple(map(Tombstone.from_json, copy.head.tombstones))
                readers.append(ShardReader.unpinned(ShardSnapshot(shard_id, tuple(parts), (), tombstones, 0, 0, 0)))
            for batch in reversed(shard_batches(readers)):
                tablets = selected_tablets(batch, Tombstone.from_json(linking[0].head.selection or ()))
                starts = np.array([min(file.info.first_time for file in reader.snapshot.files) for reader in batch])
                yield from tablets if len(batch) == 1 else _regrouped(tablets, starts)


def _place(copy: StoredCopy) -> tuple[int, int]:
    key = copy.key.shard_key or 0
    return key_bucket(key), key_partition(key)


def _regrouped(tablets: Iterable[Tablet], starts: Int64Array) -> Iterator[Tablet]:
    """Yield the same rows in tablets that each span few shards. `starts` has the first time of each shard."""
    by_shape: dict[Shape, list[Tablet]] = {}
    size = devices = 0
    for tablet in tablets:
        if any(isinstance(column, SparseColumn) for column in tablet.columns):  # joining would give each null a cell
            yield tablet
            continue
        by_shape.setdefault(tablet.shape, []).append(tablet)
        size += encoded_bytes(tablet)
        devices += len(tablet.devices.names)
        if size >= REGROUPED_BYTES_MAX or devices >= INSERT_DEVICES_MAX:
            yield from (part for held in by_shape.values() for part in _by_shard(held, starts))
            by_shape, size, devices = {}, 0, 0
    yield from (part for held in by_shape.values() for part in _by_shard(held, starts))


def _by_shard(tablets: Sequence[Tablet], starts: Int64Array) -> Iterator[Tablet]:
    if len(tablets) == 1:
        yield tablets[0]
        return
    own_names, own_numbers = zip(*map(device_numbers, tablets), strict=True)
    names, numbers = factorize([name for own in own_names for name in own])
    offsets = offsets_of(np.array(list(map(len, own_names))))
    index = numbers[np.concatenate([own + offset for own, offset in zip(own_numbers, offsets[:-1], strict=True)])]
    columns = list(map(concat_columns, zip(*(tablet.columns for tablet in tablets), strict=True)))
    times = np.concatenate([tablet.times for tablet in tablets])
    joined = Tablet(Devices(names, index.astype(np.int32)), tablets[0].shape, times, columns)
    order = starts.searchsorted(times, "right").astype(np.uint16).argsort(kind="stable")
    for rows in np.array_split(order, min(len(order), 1 + encoded_bytes(joined) // INSERT_BYTES)):
        yield as_tablet(take_rows(joined, rows))
