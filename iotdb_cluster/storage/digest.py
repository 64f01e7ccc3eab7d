"""Lists and hashes the series of units, whichever files and memtables hold them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from hashlib import blake2b

import numpy as np

from iotdb_cluster.common.columns import Column, DataType, Int64Array, TextColumn, native, offsets_of
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.inventory import DeviceGroup, Inventory
from iotdb_cluster.storage.snapshot import SnapshotReader
from iotdb_cluster.storage.statistics.segments import to_bits
from iotdb_cluster.storage.table_sources import Piece

Series = tuple[str, str, DataType]
DEVICES_PER_STEP = 4_096  # whose hash states are held at a time


def series_of(readers: Sequence[SnapshotReader]) -> list[Series]:
    """Return (device, measurement, type) of every series with a live point, sorted."""
    inventory, series = Inventory(readers), []
    for groups in _in_steps(inventory):
        step: set[Series] = set()
        for group in groups:
            for piece in inventory.scan(group, presence_only=True):
                for key, column in zip(group.keys, piece.columns, strict=True):
                    if column is not None:
                        positions = piece.positions[np.diff(_cell_starts(piece, column)) > 0]
                        step.update((inventory.names[position], *key) for position in positions.tolist())
        series += sorted(step)
    return series


def digest_of(units: Sequence[SnapshotReader], without: Collection[Series] = ()) -> int:
    """Return 64 bits over all series, times and value bits. Series in `without` are skipped.

    Successive partitions of a storage group give the digest that they would have as one.
    """
    inventory, total = Inventory(units), blake2b(digest_size=8)
    for groups in _in_steps(inventory):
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
            total.update(len(name).to_bytes(4, "little") + name)
            total.update(b"".join([state.digest() for state in hashes[series]]))
    return int.from_bytes(total.digest(), "big")


def _in_steps(inventory: Inventory) -> Iterator[list[DeviceGroup]]:
    """Yield the groups of devices, restricted to successive ranges of names."""
    groups = inventory.groups()
    for begin in range(0, len(inventory.names), DEVICES_PER_STEP):
        parts = [slice(*group.positions.searchsorted((begin, begin + DEVICES_PER_STEP))) for group in groups]
        yield [
            DeviceGroup(group.keys, group.positions[part], group.located)
            for group, part in zip(groups, parts, strict=True)
            if part.start < part.stop
        ]


def _cell_starts(piece: Piece, column: Column) -> Int64Array:
    """Return where each device's values begin among those of the column that are not null, and their number."""
    starts = offsets_of(piece.counts)
    return starts if column.valid is None else offsets_of(column.valid)[starts]


def _buffers(piece: Piece, column: Column) -> Iterator[tuple[int, tuple[memoryview, memoryview, memoryview]]]:
    """Yield each device that has values, with its times, its value bits or string lengths, and its strings."""
    times, values = piece.times, column.values
    if column.valid is not None:
        times, values = times[column.valid], values[column.valid]
    starts = _cell_starts(piece, column)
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
