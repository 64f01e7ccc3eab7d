"""Statistics of several series over several units, reduced as one array.

Most units tell what they hold of a series by a few records, remembered per file. Those that lie inside one window are
the answer; only units at the edge of a window, or in which writes or deletions overlap, are looked into.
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
from iotdb_cluster.storage.statistics.scalar_totals import FEW, joined
from iotdb_cluster.storage.statistics.segments import BLOCK
from iotdb_cluster.storage.statistics.window_partials import Partials, Plan, finish
from iotdb_cluster.storage.statistics.windows import add_series
from iotdb_cluster.storage.types import Statistics


def statistics_of(
    readers: Sequence[ReadInterface],
    series: Sequence[tuple[str, str, DataType]],
    starts: Int64Array,
    ends: Int64Array,
    decimals: int | None = None,
    *,
    values: bool = True,
    sums: bool = True,
) -> Statistics:
    """Statistics of the points in each window starts[i] <= time <= ends[i] (ends are INCLUSIVE).

    `readers` are units with disjoint times, `series` (device, measurement, type) of one type; the w windows of each
    come behind those of the one before it. Windows are int64[w], ascending and disjoint; gaps are fine, and a window
    with end < start is empty. `decimals` rounds values of FLOAT and DOUBLE first, as `round_values` does. With `values`
    False only counts and times are given (TEXT is then not decoded); with `sums` False no sums (which `decimals` makes
    dear).
    """
    plan = Plan.of(series[0][2], np.asarray(starts, np.int64), np.asarray(ends, np.int64), decimals, values, sums)
    partials = Partials()
    if len(plan.used):
        low, high = int(plan.starts[0]), int(plan.ends[-1])
        for at, units in _add_wholes(readers, series, plan, partials).items():
            partials.base = at * len(plan.used)
            sources = [source for reader in interruptible(units) for source in reader.sources(*series[at], low, high)]
            if sources:
                add_series(plan, partials, sources)
    return finish(plan, partials, len(series))


def _add_wholes(
    readers: Sequence[ReadInterface], series: Sequence[tuple[str, str, DataType]], plan: Plan, partials: Partials
) -> dict[int, list[ReadInterface]]:
    """Adds what whole units say by themselves; gives, by the series' place, the units that must be looked into."""
    if not plan.blocks_answer:
        return {at: list(readers) for at in range(len(series))}
    left: dict[int, list[ReadInterface]] = {}
    found: list[bytes] = []
    owners: list[int] = []  # of each: the reader's place times the number of series, and the series' place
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
                owners.append(at)
    if found and len(plan.used) == 1 and not left and not shared and len(found) <= FEW:
        few = _join_few(plan, found, [owner % len(series) for owner in owners])
        if few is not None:
            partials.add_blocks(plan, *few)
            return left
    blocks = np.frombuffer(b"".join(found), BLOCK)
    owner = np.array(owners, np.int64)
    if len(blocks) > len(owner):
        owner = np.repeat(owner, [len(whole) // BLOCK.itemsize for whole in found])
    if shared:
        more = shared.blocks(readers, series, left)
        blocks, owner = np.concatenate([blocks, more[0]]), np.concatenate([owner, more[1]])
    if not len(blocks):
        return left
    window, latest, answered = plan.windows_of(blocks["first_time"], blocks["last_time"])
    cut = (window <= latest) & ~answered
    if cut.any():
        several = dict.fromkeys(owner[cut].tolist())
        owners_cut = np.zeros(len(readers) * len(series), np.bool_)
        owners_cut[owner[cut]] = True
        answered &= ~owners_cut[owner]
        for one in several:
            left.setdefault(one % len(series), []).append(readers[one // len(series)])
    if not answered.all():
        blocks, window, owner = blocks[answered], window[answered], owner[answered]
    partials.add_blocks(plan, blocks, owner % len(series) * len(plan.used) + window)
    return left


class _PartsOfReaders:
    """Units that have nothing but parts of shared files, deletions included: thousands of them are one array."""

    def __init__(self) -> None:
        self._places: dict[SharedFile, list[tuple[int, int]]] = {}  # of each file (the reader's place, the part's)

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
        """(BLOCK[b], owners as in `_add_wholes`); where files of a unit overlap, the unit is `left` instead."""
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
    """(BLOCK[b], the places of their readers) of a series; `files` are given with their readers' and parts' places."""
    found, units = [np.empty(0, BLOCK)], [np.empty(0, np.int64)]
    for file, numbers, parts in files:
        try:
            blocks = file.blocks(series[0], series[1:])[parts]
        except CorruptData:
            for number in numbers.tolist():  # each of them is damaged, and to be noted as such
                with suppress(CorruptData):
                    readers[number].wholes([series])
            raise
        there = np.flatnonzero(blocks["count"])
        found.append(blocks[there])
        units.append(numbers[there])
    return np.concatenate(found), np.concatenate(units)


def _join_few(plan: Plan, found: Sequence[bytes], places: Sequence[int]) -> tuple[Array, Int64Array] | None:
    """(one block per series, the series' places) where all blocks lie inside the only window; None: see `joined`."""
    by_series: dict[int, bytes] = {}
    for place, some in sorted(zip(places, found, strict=True)):
        by_series[place] = by_series.get(place, b"") + some
    wholes = [whole for some in by_series.values() if (whole := joined(plan.kind, some)) is not None]
    blocks = np.frombuffer(b"".join(wholes), BLOCK)
    if len(wholes) < len(by_series):
        return None
    if int(blocks["first_time"].min()) < int(plan.starts[0]) or int(blocks["last_time"].max()) > int(plan.ends[0]):
        return None
    return blocks, np.array(list(by_series))
