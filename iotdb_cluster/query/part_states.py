"""Executes an `Aggregate` request at a data group, from stored statistics if they suffice and otherwise from rows."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice, product

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import Column, DataType, Int64Array
from iotdb_cluster.query.budget import Reservation, scaled
from iotdb_cluster.query.device_sets import names_at
from iotdb_cluster.query.device_states import Collector, Segments, StatesByKind, segments_of
from iotdb_cluster.query.expressions.serialization import expression_from_json
from iotdb_cluster.query.fragments import Unit, readers_within
from iotdb_cluster.query.part_expressions import computed_columns
from iotdb_cluster.query.part_rows import columns_of, groups_of, part_rows, reads_time, rounded_rows, slice_bytes
from iotdb_cluster.query.requests import Aggregate, DevicePart, Output
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage import (
    DeviceTotals,
    ScanCounters,
    UnitReader,
    has_long_history,
    statistics_enabled,
    summarize_shards,
)
from iotdb_cluster.storage.device_scan import SLICE_CELLS
from iotdb_cluster.storage.statistics.segments import block_states, blocks_suffice, inexact_blocks
from iotdb_cluster.storage.statistics.series import series_states
from iotdb_cluster.storage.statistics.states import Needs, Partials, reduce_points, run_starts, sparse
from iotdb_cluster.storage.statistics.window_plan import Plan

SEPARATE_SERIES_MAX = 2  # up to this many series are read faster one by one than by a scan
CACHED_TOTALS_MAX = 128  # series times shards whose cached totals are looked up one by one
CACHED_DEVICES_MAX = 8  # with more, filling that cache would cost much more than one scan
BLOCK_STATES_MAX = 1 << 16  # series times windows that are computed from blocks at a time
BLOCK_STATE_BYTES = 270  # working memory for each such state


def aggregate(units: Sequence[Unit], request: Aggregate, counters: ScanCounters | None = None) -> StatesByKind:
    """Return the aggregation states that a request selects from these shards."""
    aggregation = _Aggregation(units, request, counters)
    for part in interruptible(request.parts):
        aggregation.add(part)
    return aggregation.collector.result()


class _Aggregation:
    """Collects the states of an `Aggregate` request, keyed by (output index + group) * windows + window."""

    def __init__(self, units: Sequence[Unit], request: Aggregate, counters: ScanCounters | None) -> None:
        self._units, self._request, self._counters = units, request, counters
        self._windows, self._span = len(request.starts), request.span
        self._with_times = request.with_times or self._windows > 1
        self.collector = Collector()

    def add(self, part: DevicePart) -> None:
        """Choose how to read each output and device of a part, and add their states."""
        low, high = self._span
        if not part.outputs or not (readers := readers_within(self._units, max(low, part.visible_from), high)):
            return
        if part.where is not None or part.computed or not statistics_enabled():
            self._add_rows(part)
        elif scanned := [output for output in part.outputs if not _is_stored(part, output)]:
            self._add_rows(_with_outputs(part, scanned))
            self.add(_with_outputs(part, [output for output in part.outputs if _is_stored(part, output)]))
        elif self._is_small(part):
            self._add_blocks(readers, part)
        else:
            long = has_long_history(readers, part.devices)
            for chosen, add in ((long, self._add_blocks), (~long, self._add_summary)):
                if len(positions := chosen.nonzero()[0]):
                    add(readers, _with_devices(part, positions))

    def _is_small(self, part: DevicePart) -> bool:
        """Return whether a part has so few series that setting up a scan would cost more than reading each."""
        series, units = len(part.devices) * len(part.outputs), self._units
        if series <= SEPARATE_SERIES_MAX:
            return True
        low, high = self._span
        is_whole = self._windows == 1 and max(low, part.visible_from) <= units[0].low and units[-1].high <= high
        return is_whole and len(part.devices) <= CACHED_DEVICES_MAX and series * len(units) <= CACHED_TOTALS_MAX

    def _add_rows(self, part: DevicePart) -> None:
        """Aggregate a part by scanning its rows."""
        request, groups = self._request, groups_of(part)
        compute = computed_columns(part) if part.computed else None
        for rows in part_rows(
            self._units,
            part,
            (self._span,),
            with_times=self._with_times or any(reads_time(expression_from_json(node)) for node in part.computed),
            presence_only=_presence_only(part),
            counters=self._counters,
        ):
            segments = segments_of(rows, request.starts, request.ends)
            computed = compute(segments.rows.times, segments.rows.columns) if compute and len(segments.rows) else []
            self._reduce(part, groups, segments, computed)

    def _reduce(
        self, part: DevicePart, groups: Int64Array, segments: Segments, computed: Sequence[Column] = ()
    ) -> None:
        rows, bounds, devices, windows = segments
        if not len(rows):
            return
        keys, times = groups[devices] * self._windows + windows, rows.times if self._request.with_times else None
        if times is None and len(begin := run_starts(keys)) < len(keys):  # adjacent devices of one group are one run
            bounds, keys = np.append(bounds[begin], bounds[-1]), keys[begin]
        columns = [*rows.columns, *computed]
        for position, needs, slot in interruptible(part.outputs):
            states = reduce_points(times, columns[position], bounds, keys + slot * self._windows, needs)
            self.collector.add((states.partials.type, needs), states)

    def _add_summary(self, readers: Sequence[UnitReader], part: DevicePart) -> None:
        """Aggregate a part from stored per-device totals and the remaining rows. Scan instead if a sum is inexact."""
        attempt = _Aggregation(self._units, self._request, self._counters)
        is_exact = attempt._try_summary(readers, part)
        by_kind = attempt.collector.result()
        if is_exact:
            for kind, states in by_kind.items():
                self.collector.add(kind, states)
        else:
            self._add_rows(part)

    def _try_summary(self, readers: Sequence[UnitReader], part: DevicePart) -> bool:
        """Add a part's states from stored totals and uncovered rows. Return False as soon as a sum is inexact."""
        request, groups, presence_only = self._request, groups_of(part), _presence_only(part)
        expired = int(request.ends.searchsorted(part.visible_from))
        summary = summarize_shards(
            *(readers, part.devices, columns_of(part)),
            *(np.maximum(request.starts[expired:], part.visible_from), request.ends[expired:]),
            counts_only=not request.with_times and len(presence_only) == len(part.measurements),
            presence_only=presence_only,
            slice_cells=scaled(SLICE_CELLS),
            with_times=self._with_times,
            counters=self._counters,
        )
        with Reservation("the rows of a scan") as reservation:
            for piece in interruptible(summary):
                if not isinstance(piece, DeviceTotals):
                    reservation.resize(slice_bytes(piece))
                    rows = rounded_rows(piece, part, presence_only)
                    self._reduce(part, groups, segments_of(rows, request.starts, request.ends))
                    continue
                keys = groups[piece.devices] * self._windows + piece.windows + expired
                if not piece.blocks:
                    self._add_counts(part, keys, piece)
                elif not self._try_totals(part, keys, piece):
                    return False
        return True

    def _add_counts(self, part: DevicePart, keys: Int64Array, totals: DeviceTotals) -> None:
        begin = run_starts(keys)
        keys, times = keys[begin], np.zeros(len(begin), np.int64)
        for position, needs, slot in interruptible(part.outputs):
            states = Partials(DataType.INT64, np.add.reduceat(totals.counts[position], begin), times, times)
            self.collector.add((states.type, needs), sparse(keys + slot * self._windows, states))

    def _try_totals(self, part: DevicePart, keys: Int64Array, totals: DeviceTotals) -> bool:
        for position, needs, slot in interruptible(part.outputs):
            measurement, blocks = part.measurements[position], totals.blocks[position]
            if inexact_blocks(measurement.type, needs, blocks) is not None:
                return False
            states = block_states(measurement.type, blocks, needs, measurement.decimals)
            states.count = totals.counts[position]
            self.collector.add((states.type, needs), sparse(keys + slot * self._windows, states))
        return True

    def _add_blocks(self, readers: Sequence[UnitReader], part: DevicePart) -> None:
        """Aggregate series by series, from cached totals and the statistics blocks of row groups."""
        alike: dict[tuple[DataType, Needs, int | None], list[tuple[str, int]]] = {}
        for position, needs, slot in part.outputs:
            measurement = part.measurements[position]
            alike.setdefault((measurement.type, needs, measurement.decimals), []).append((measurement.name, slot))
        windows, devices = self._windows, list(zip(part.devices, groups_of(part).tolist(), strict=True))
        starts, step = np.maximum(self._request.starts, part.visible_from), scaled(BLOCK_STATES_MAX) // (windows + 16)
        for (kind, needs, decimals), outputs in alike.items():
            pairs, plan = product(devices, outputs), Plan.of(kind, starts, self._request.ends, needs, decimals)
            while batch := list(islice(pairs, max(1, step))):
                series = [(device, name, kind) for (device, _), (name, _) in batch]
                keys = np.array([(group + slot) * windows for (_, group), (_, slot) in batch])
                with Reservation("aggregation states", BLOCK_STATE_BYTES * len(batch) * windows):
                    states = series_states(readers, series, keys, plan)
                if states is not None:
                    self.collector.add((states.partials.type, needs), states)


def _is_stored(part: DevicePart, output: Output) -> bool:
    """Return whether stored statistics are enough to compute an output."""
    measurement = part.measurements[output.position]
    return blocks_suffice(measurement.type, output.needs, measurement.decimals)


def _presence_only(part: DevicePart) -> set[int]:
    """Return the positions of the measurements whose values are not needed."""
    valued = {output.position for output in part.outputs if output.needs}.union(*part.paths.values())
    return set(range(len(part.measurements))) - valued


def _with_outputs(part: DevicePart, outputs: Sequence[Output]) -> DevicePart:
    """Restrict a part without expressions to some of its outputs and their measurements."""
    positions = {old: new for new, old in enumerate(dict.fromkeys(output.position for output in outputs))}
    return structs.replace(
        part,
        measurements=tuple(part.measurements[position] for position in positions),
        outputs=tuple(Output(positions[position], needs, slot) for position, needs, slot in outputs),
        paths={},
    )


def _with_devices(part: DevicePart, positions: Int64Array) -> DevicePart:
    if len(positions) == len(part.devices):
        return part
    return structs.replace(part, devices=names_at(part.devices, positions), groups=groups_of(part)[positions].tolist())
