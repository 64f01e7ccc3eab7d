"""Lists and hashes the series of shards, whichever files and memtables hold them."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from hashlib import blake2b
from itertools import groupby
from operator import itemgetter

import numpy as np

from iotdb_cluster.common.columns import Array, Column, Int64Array, TextColumn, native, offsets_of
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.read.inventory import Inventory, InventoryGroup
from iotdb_cluster.storage.read.sources import ScanPiece
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.storage.statistics.bit_patterns import to_bits

Series = tuple[str, str, DataType]
DEVICES_PER_STEP = tunable(4_096, tiny_pages=3)  # devices whose hash states are held at a time
DEVICES_PER_PAGE_STEP = 256  # devices by which a page of `device_records` may exceed its size


def series_of(readers: Sequence[SnapshotReader]) -> list[Series]:
    """Return (device, measurement, type) of every series with a live point, sorted."""
    inventory, series = Inventory(readers), []
    for groups in _in_steps(inventory):
        step: set[Series] = set()
        for group in groups:
            for piece in inventory.scan(group, presence_only=True):
                for key, column in zip(group.keys, piece.columns, strict=True):
                    if column is not None:
                        positions = piece.positions[np.diff(_cell_starts(piece, column.present()[0])) > 0]
                        step.update((inventory.names[position], *key) for position in positions.tolist())
        series += sorted(step)
    return series


def digest_of(shards: Sequence[SnapshotReader], without: Collection[Series] = ()) -> int:
    """Return a 64-bit hash of the series, timestamps and values of shards, skipping the series in `without`.

    The shards of successive partitions, in order of time, give the digest that they would have as one.
    """
    inventory, total = Inventory(shards), new_digest()
    for groups in _in_steps(inventory):
        for _, record in _series_records(inventory, groups, without):
            total.update(record)
    return int.from_bytes(total.digest(), "big")


def new_digest() -> blake2b:
    """Return the hash that `digest_of` feeds with the records of all devices, in the order of their names."""
    return blake2b(digest_size=8)


def device_records(shard: SnapshotReader, after: str, bytes_max: int) -> tuple[list[tuple[str, bytes]], bool]:
    """Return about `bytes_max` of (device, digest record) for the devices after a name, and whether more may follow."""
    inventory, records, size = Inventory([shard]), list[tuple[str, bytes]](), 0
    for groups in _in_steps(inventory, bisect_right(inventory.names, after), DEVICES_PER_PAGE_STEP):
        if size >= bytes_max:
            return records, True
        for device, own_records in groupby(_series_records(inventory, groups, ()), itemgetter(0)):
            records.append((device, b"".join([record for _, record in own_records])))
            size += len(records[-1][1])
    return records, False


def _series_records(
    inventory: Inventory, groups: Sequence[InventoryGroup], without: Collection[Series]
) -> Iterator[tuple[str, bytes]]:
    """Yield the device of each series, in order, and a record with the series' name and the hashes of its points."""
    hashes: dict[Series, list[blake2b]] = {}
    for group in groups:
        for piece in inventory.scan(group):
            for key, column in interruptible(zip(group.keys, piece.columns, strict=True)):
                for position, parts in _buffers(piece, column) if column is not None else ():
                    series = (inventory.names[position], *key)
                    if series not in hashes:
                        hashes[series] = [blake2b(digest_size=16) for _ in parts]
                    for state, part in zip(hashes[series], parts, strict=True):
                        state.update(part)
    for series in sorted(hashes.keys() - without):
        name = f"{series[0]}\0{series[1]}\0{int(series[2])}\0".encode()
        yield (
            series[0],
            b"".join([len(name).to_bytes(4, "little"), name, *[hasher.digest() for hasher in hashes[series]]]),
        )


def _in_steps(inventory: Inventory, first: int = 0, step: int = 0) -> Iterator[list[InventoryGroup]]:
    """Yield an inventory's device groups in batches of `step` devices, in name order from position `first` on."""
    groups, step = inventory.groups(), step or DEVICES_PER_STEP
    for begin in range(first, len(inventory.names), step):
        parts = [slice(*group.positions.searchsorted((begin, begin + step))) for group in groups]
        yield [
            replace(group, positions=group.positions[part])
            for group, part in zip(groups, parts, strict=True)
            if part.start < part.stop
        ]


def _cell_starts(piece: ScanPiece, rows: Array | None) -> Int64Array:
    """Return each device's offset among the `rows` that have a value (None: all), followed by their number."""
    starts = offsets_of(piece.counts)
    return starts if rows is None else rows.searchsorted(starts)


def _buffers(piece: ScanPiece, column: Column) -> Iterator[tuple[int, tuple[memoryview, memoryview, memoryview]]]:
    """Yield each device that has values, with its times, its value bits or string lengths, and its strings."""
    rows, values = column.present()
    times = piece.times if rows is None else piece.times[rows]
    starts = _cell_starts(piece, rows)
    if isinstance(values, TextColumn):
        numbers, text, offsets = values.lengths, memoryview(values.packed()), values.offsets[starts] - values.offsets[0]
    else:
        numbers, text, offsets = to_bits(np.asarray(native(values))), memoryview(b""), np.zeros_like(starts)
    time_bytes, number_bytes = times.astype("<i8").data, numbers.astype("<u8").data
    cells, characters = starts.tolist(), offsets.tolist()
    for index, position in enumerate(piece.positions.tolist()):
        begin, end = cells[index], cells[index + 1]
        if begin < end:
            yield (
                position,
                (time_bytes[begin:end], number_bytes[begin:end], text[characters[index] : characters[index + 1]]),
            )
