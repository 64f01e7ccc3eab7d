"""Aggregates individual series over several shards.

Files and runs cache the totals of a series. Blocks and points are read only in the shards that a window cuts, or in
which writes or deletions overlap.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.read.interface import ReadInterface
from iotdb_cluster.storage.shared.parts import FilePart, SharedFile
from iotdb_cluster.storage.statistics.blocks import BLOCK
from iotdb_cluster.storage.statistics.states import (
    States,
    concat_states,
)
from iotdb_cluster.storage.statistics.window_plan import SeriesWindowPlan, WindowStateCollector
from iotdb_cluster.storage.statistics.windows import add_series


def series_states(
    readers: Sequence[ReadInterface],
    series: Sequence[tuple[str, str, DataType]],
    keys: Int64Array,
    plan: SeriesWindowPlan,
) -> States | None:
    """Return the unmerged aggregation states of series by window. Window w of series i has key `keys[i]` + w."""
    if not len(plan.numbers):
        return None
    collector, low, high = WindowStateCollector(), plan.starts.item(0), plan.ends.item(-1)
    for number, shards in _add_shard_totals(readers, series, keys, plan, collector).items():
        collector.first_key = keys.item(number)
        sources = [source for shard in interruptible(shards) for source in shard.sources(*series[number], low, high)]
        if sources:
            add_series(plan, collector, sources)
    return concat_states(collector.states) if collector.states else None


def _add_shard_totals(
    readers: Sequence[ReadInterface],
    series: Sequence[tuple[str, str, DataType]],
    keys: Int64Array,
    plan: SeriesWindowPlan,
    collector: WindowStateCollector,
) -> dict[int, list[ReadInterface]]:
    """Add the precomputed totals of whole shards. Return, by series index, the shards that must still be read."""
    if not plan.uses_blocks:
        return {index: list(readers) for index in range(len(series))}
    remaining: dict[int, list[ReadInterface]] = {}
    records: list[bytes] = []
    owners: list[int] = []  # for each block: reader index * number of series + series index
    shared = _SharedParts()
    indexes_of: dict[str, list[int]] = {}
    for index, (device, _, _) in enumerate(series):
        indexes_of.setdefault(device, []).append(index)
    for number, reader in enumerate(interruptible(readers)):
        indexes: Sequence[int] = range(len(series))
        if parts := reader.shared_parts():
            indexes = sorted(index for device in reader.unflushed_devices(indexes_of) for index in indexes_of[device])
            if len(indexes) < len(series):
                shared.add(number, parts, indexes)
        if not indexes:
            continue
        listed = [series[index] for index in indexes]
        shard_totals = [None] * len(listed) if _spans_windows(reader, plan) else reader.series_totals(listed)
        for index, totals in zip(indexes, shard_totals, strict=True):
            if totals is None:
                remaining.setdefault(index, []).append(reader)
            elif totals:
                records.append(totals)
                owners += [number * len(series) + index] * (len(totals) // BLOCK.itemsize)
    blocks = np.frombuffer(b"".join(records), BLOCK)
    owner = np.array(owners, np.int64)
    if shared:
        more = shared.blocks(readers, series, remaining)
        blocks, owner = _joined([blocks, more[0]]), np.concatenate([owner, more[1]])
    if not len(blocks):
        return remaining
    window, overlaps, usable = plan.windows_of(blocks)
    if np.count_nonzero(usable) < len(usable):
        cut = np.zeros(len(readers) * len(series), np.bool_)
        cut[owner[overlaps & ~usable]] = True
        usable &= ~cut[owner]
        for number in cut.nonzero()[0].tolist():
            remaining.setdefault(number % len(series), []).append(readers[number // len(series)])
        blocks, window, owner = blocks.compress(usable), window[usable], owner[usable]
    collector.first_key = keys[owner % len(series)]
    collector.add_blocks(plan, blocks, window)
    return remaining


def _spans_windows(reader: ReadInterface, plan: SeriesWindowPlan) -> bool:
    """Return whether a file of the shard has several window edges, so that its totals are not worth computing."""
    if len(plan.starts) < 2:
        return False
    edges = (plan.starts.searchsorted(span, "right").tolist() for span in reader.file_spans())
    return any(last - first > 1 for first, last in edges)


class _SharedParts:
    """Collects the shards whose files are all parts of shared files, to read their statistics as one array."""

    def __init__(self) -> None:
        self._indexes: dict[SharedFile, list[int]] = defaultdict(list)  # by file: reader index, part index, ...
        self._left_out: dict[int, list[int]] = defaultdict(list)  # by series index: reader indexes

    def __bool__(self) -> bool:
        return bool(self._indexes)

    def add(self, reader: int, parts: Sequence[FilePart], left_out: Sequence[int]) -> None:
        """Add the parts of a shard, for all series except those with the indexes `left_out`."""
        for part in parts:
            self._indexes[part.shared] += reader, part.part_index()
        for index in left_out:
            self._left_out[index].append(reader)

    def blocks(
        self,
        readers: Sequence[ReadInterface],
        series: Sequence[tuple[str, str, DataType]],
        remaining: dict[int, list[ReadInterface]],
    ) -> tuple[Array, Int64Array]:
        """Return the statistics blocks of all series, and each block's reader index * len(series) + series index.

        A shard whose files overlap in time is added to `remaining` instead.
        """
        files = [(file, *np.array(indexes, np.int64).reshape(-1, 2).T) for file, indexes in self._indexes.items()]
        records, owners = [np.empty(0, BLOCK)], [np.empty(0, np.int64)]
        for index, key in enumerate(interruptible(series)):
            blocks, shards = _series_blocks(files, key, readers)
            if index in self._left_out:
                is_kept = ~np.isin(shards, self._left_out[index])
                blocks, shards = blocks[is_kept], shards[is_kept]
            if len(files) > 1 and len(blocks) > 1:
                order = np.lexsort((blocks["first_time"], shards))
                blocks, shards = blocks.take(order), shards[order]
                overlaps = (shards[1:] == shards[:-1]) & (blocks["first_time"][1:] <= blocks["last_time"][:-1])
                if overlaps.any():
                    overlapping = np.unique(shards[1:][overlaps])
                    remaining.setdefault(index, []).extend(readers[number] for number in overlapping.tolist())
                    disjoint = ~np.isin(shards, overlapping)
                    blocks, shards = blocks[disjoint], shards[disjoint]
            records.append(blocks)
            owners.append(shards * len(series) + index)
        return _joined(records), np.concatenate(owners)


def _series_blocks(
    files: Sequence[tuple[SharedFile, Int64Array, Int64Array]],
    series: tuple[str, str, DataType],
    readers: Sequence[ReadInterface],
) -> tuple[Array, Int64Array]:
    """Return a series' non-empty statistics blocks in shared files, and the reader index of each block.

    `files` has (file, reader indexes, part indexes).
    """
    records, shards = [np.empty(0, BLOCK)], [np.empty(0, np.int64)]
    for file, numbers, parts in files:
        try:
            if not file.file.has_device(series[0]):
                continue
            blocks = file.blocks(series[0], series[1:]).take(parts)
        except CorruptData:
            for number in numbers.tolist():  # let each affected reader mark its shard as corrupt
                with suppress(CorruptData):
                    readers[number].series_totals([series])
            raise
        non_empty = np.flatnonzero(blocks["count"])
        records.append(blocks.take(non_empty))
        shards.append(numbers[non_empty])
    return _joined(records), np.concatenate(shards)


def _joined(records: Sequence[Array]) -> Array:
    """Concatenate arrays of BLOCK records. numpy would compare their fields, which takes far longer."""
    return np.frombuffer(b"".join([blocks.tobytes() for blocks in records]), BLOCK)
