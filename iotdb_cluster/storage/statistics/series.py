"""Aggregates individual series over several shards.

Files and runs cache the totals of a series. Blocks and points are read only in the shards that a window cuts, or in
which writes or deletions overlap.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from iotdb_cluster.common.columns import Array, DataType, Int64Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.interface import ReadInterface
from iotdb_cluster.storage.shared.parts import FilePart, SharedFile
from iotdb_cluster.storage.statistics.segments import BLOCK, stored_needs
from iotdb_cluster.storage.statistics.states import (
    Needs,
    Partials,
    States,
    concatenated,
    dense,
    merge_states,
    state_kind,
)
from iotdb_cluster.storage.statistics.window_plan import Pieces, Plan
from iotdb_cluster.storage.statistics.windows import add_series


def statistics_of(
    readers: Sequence[ReadInterface],
    series: Sequence[tuple[str, str, DataType]],
    starts: Int64Array,
    ends: Int64Array,
    needs: Needs | None = None,
    decimals: int | None = None,
) -> Partials:
    """Return the aggregation state of each series in each window starts[i] <= time <= ends[i], series by series.

    `readers` are shards with disjoint times, and `series` are (device, measurement, type) of one type. Windows ascend
    and are disjoint; one with end < start is empty. `needs` defaults to all that the type supports. With `decimals`,
    floating-point values are rounded before they are aggregated.
    """
    kind = series[0][2]
    needs = stored_needs(kind) | Needs.ENDS if needs is None else needs
    keys = np.arange(len(series)) * len(starts)
    states = series_states(readers, series, keys, Plan.of(kind, starts, ends, needs, decimals))
    return dense(states and merge_states(states), state_kind(kind, needs), 0, len(series) * len(starts))


def series_states(
    readers: Sequence[ReadInterface], series: Sequence[tuple[str, str, DataType]], keys: Int64Array, plan: Plan
) -> States | None:
    """Return the unmerged aggregation states of series by window. Window w of series i has key `keys[i]` + w."""
    if not len(plan.numbers):
        return None
    pieces, low, high = Pieces(), plan.starts.item(0), plan.ends.item(-1)
    for number, shards in _add_wholes(readers, series, keys, plan, pieces).items():
        pieces.first_key = keys.item(number)
        sources = [source for shard in interruptible(shards) for source in shard.sources(*series[number], low, high)]
        if sources:
            add_series(plan, pieces, sources)
    return concatenated(pieces.states) if pieces.states else None


def _add_wholes(
    readers: Sequence[ReadInterface],
    series: Sequence[tuple[str, str, DataType]],
    keys: Int64Array,
    plan: Plan,
    pieces: Pieces,
) -> dict[int, list[ReadInterface]]:
    """Add the precomputed totals of whole shards. Return, by series index, the shards that must still be read."""
    if not plan.uses_blocks:
        return {at: list(readers) for at in range(len(series))}
    left: dict[int, list[ReadInterface]] = {}
    found: list[bytes] = []
    owners: list[int] = []  # for each block: reader index * number of series + series index
    shared = _PartsOfReaders()
    for number, reader in enumerate(interruptible(readers)):
        parts = reader.parts()
        if parts is not None:
            shared.add(number, parts)
            continue
        for at, whole in enumerate(reader.wholes(series), number * len(series)):
            if whole is None:
                left.setdefault(at % len(series), []).append(reader)
            elif whole:
                found.append(whole)
                owners += [at] * (len(whole) // BLOCK.itemsize)
    blocks = np.frombuffer(b"".join(found), BLOCK)
    owner = np.array(owners, np.int64)
    if shared:
        more = shared.blocks(readers, series, left)
        blocks, owner = np.concatenate([blocks, more[0]]), np.concatenate([owner, more[1]])
    if not len(blocks):
        return left
    window, overlaps, usable = plan.windows_of(blocks)
    if np.count_nonzero(usable) < len(usable):
        cut = np.zeros(len(readers) * len(series), np.bool_)
        cut[owner[overlaps & ~usable]] = True
        usable &= ~cut[owner]
        for number in cut.nonzero()[0].tolist():
            left.setdefault(number % len(series), []).append(readers[number // len(series)])
        blocks, window, owner = blocks.compress(usable), window[usable], owner[usable]
    pieces.first_key = keys[owner % len(series)]
    pieces.add_blocks(plan, blocks, window)
    return left


class _PartsOfReaders:
    """Collects the shards that consist only of parts of shared files, to read their statistics as one array."""

    def __init__(self) -> None:
        self._places: dict[SharedFile, list[tuple[int, int]]] = {}  # by file: (reader index, part index)

    def __bool__(self) -> bool:
        return bool(self._places)

    def add(self, reader: int, parts: Sequence[FilePart]) -> None:
        for part in parts:
            self._places.setdefault(part.shared, []).append((reader, part.place()))

    def blocks(
        self,
        readers: Sequence[ReadInterface],
        series: Sequence[tuple[str, str, DataType]],
        left: dict[int, list[ReadInterface]],
    ) -> tuple[Array, Int64Array]:
        """Return the statistics blocks of all series, and each block's reader index * len(series) + series index.

        A shard whose files overlap in time is added to `remaining` instead.
        """
        files = [(file, *np.array(places, np.int64).T) for file, places in self._places.items()]
        found, owners = [np.empty(0, BLOCK)], [np.empty(0, np.int64)]
        for at, one in enumerate(interruptible(series)):
            blocks, units = _of_series(files, one, readers)
            if len(files) > 1 and len(blocks) > 1:
                order = np.lexsort((blocks["first_time"], units))
                blocks, units = blocks[order], units[order]
                met = (units[1:] == units[:-1]) & (blocks["first_time"][1:] <= blocks["last_time"][:-1])
                if met.any():
                    overlapping = np.unique(units[1:][met])
                    left.setdefault(at, []).extend(readers[number] for number in overlapping.tolist())
                    apart = ~np.isin(units, overlapping)
                    blocks, units = blocks[apart], units[apart]
            found.append(blocks)
            owners.append(units * len(series) + at)
        return np.concatenate(found), np.concatenate(owners)


def _of_series(
    files: Sequence[tuple[SharedFile, Int64Array, Int64Array]],
    series: tuple[str, str, DataType],
    readers: Sequence[ReadInterface],
) -> tuple[Array, Int64Array]:
    """Return a series' non-empty statistics blocks in shared files, and the reader index of each block.

    `files` has (file, reader indexes, part indexes).
    """
    found, units = [np.empty(0, BLOCK)], [np.empty(0, np.int64)]
    for file, numbers, parts in files:
        try:
            blocks = file.blocks(series[0], series[1:])[parts]
        except CorruptData:
            for number in numbers.tolist():  # let each affected reader mark its shard as corrupt
                with suppress(CorruptData):
                    readers[number].wholes([series])
            raise
        there = np.flatnonzero(blocks["count"])
        found.append(blocks[there])
        units.append(numbers[there])
    return np.concatenate(found), np.concatenate(units)
