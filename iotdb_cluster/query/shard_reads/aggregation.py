"""Executes an `Aggregate` request at a data group, from stored statistics if they suffice and otherwise from rows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import combinations

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array
from iotdb_cluster.common.sparse_columns import SparseColumn, stacks_of, take_rows_of
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation.device_states import StateCollector, StatesByKind, bin_by_group, segments_of
from iotdb_cluster.query.budget import Reservation, scale_to_budget
from iotdb_cluster.query.devices.pages import batch_of
from iotdb_cluster.query.expressions.serialization import expression_from_json
from iotdb_cluster.query.requests import Aggregate, AggregateOutput, DevicePart
from iotdb_cluster.query.shard_reads.cursors import ReadableShard, readers_within
from iotdb_cluster.query.shard_reads.rows import (
    SLICE_COPIES,
    computed_columns,
    groups_of,
    part_read,
    part_rows,
    round_rows,
)
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.sql.ast.expressions import reads_time
from iotdb_cluster.storage import (
    DeviceRows,
    ScanCounters,
    SummarizedRows,
    WindowRequest,
    round_values,
    scan_shards,
    statistics_enabled,
    summarize_shards,
)
from iotdb_cluster.storage.rows.packed_names import names_at
from iotdb_cluster.storage.statistics.states import (
    Needs,
    Partials,
    States,
    dense,
    merge_adjacent,
    reduce_points,
    reduce_stack,
    run_starts,
    sparse,
    stored_needs,
)

LAYER_STATES_MAX = 1 << 16  # series times shards whose time ranges are compared at a time

_Compute = Callable[[Int64Array, Sequence[Column]], Sequence[Column]]


def aggregate(
    shards: Sequence[ReadableShard], request: Aggregate, counters: ScanCounters | None = None
) -> StatesByKind:
    """Return the aggregation states that a request selects from these shards."""
    aggregation = _Aggregation(shards, request, counters)
    for part in interruptible(request.parts):
        aggregation.add(part)
    return aggregation.collector.result()


class _Aggregation:
    """Collects the states of an `Aggregate` request, keyed by (output index + group) * windows + window."""

    def __init__(self, shards: Sequence[ReadableShard], request: Aggregate, counters: ScanCounters | None) -> None:
        self._shards, self._request, self._counters = shards, request, counters or ScanCounters()
        self._window_count, self._span = len(request.starts), request.span
        self._with_times = request.with_times or self._window_count > 1
        self.collector = StateCollector()

    def add(self, part: DevicePart) -> None:
        """Choose how to read each output and device of a part, and add their states."""
        low, high = self._span
        if not part.outputs or not readers_within(self._shards, max(low, part.visible_from), high):
            return
        if part.where is not None or part.computed or not statistics_enabled():
            self._add_rows(part)
        elif part.layers:
            self._add_layered(part)
        elif scanned := [output for output in part.outputs if not _statistics_suffice(part, output)]:
            self._add_rows(_with_outputs(part, scanned))
            self.add(_with_outputs(part, [output for output in part.outputs if _statistics_suffice(part, output)]))
        else:
            self._add_summary(part)

    def _add_layered(self, part: DevicePart) -> None:
        """Aggregate a part with layers. A device's rows in a shard are scanned if one layer may hide another there."""
        low, high = max(self._span[0], part.visible_from), self._span[1]
        shards = [shard for shard in self._shards if shard.low <= high and shard.high >= low]
        plain = structs.replace(part, layers=())
        step = max(1, scale_to_budget(LAYER_STATES_MAX) // (len(part.devices) * sum(map(len, part.layers))))
        for start in interruptible(range(0, len(shards), step)):
            batch = shards[start : start + step]
            starts = np.array([max(low, shard.low) for shard in batch])
            ends = np.array([min(high, shard.high) for shard in batch])
            windows = structs.replace(self._request, with_times=True, starts=starts, ends=ends)
            overlaps = _layer_overlaps(batch, windows, part, self._counters)
            is_mixed = overlaps.any(axis=0)
            self._within([batch[index] for index in np.flatnonzero(~is_mixed)]).add(plain)
            for index in np.flatnonzero(is_mixed):
                in_shard = self._within([batch[index]])
                in_shard._add_rows(_with_devices(part, np.flatnonzero(overlaps[:, index])))
                if len(others := np.flatnonzero(~overlaps[:, index])):
                    in_shard.add(_with_devices(plain, others))

    def _within(self, shards: Sequence[ReadableShard]) -> _Aggregation:
        """Return an aggregation of some of the shards that adds its states to this one's."""
        aggregation = _Aggregation(shards, self._request, self._counters)
        aggregation.collector = self.collector
        return aggregation

    def _add_rows(self, part: DevicePart) -> None:
        """Aggregate a part by scanning its rows."""
        groups = groups_of(part)
        compute = computed_columns(part) if part.computed else None
        read = part_read(self._shards, part, self._span, self._counters)
        read.with_times = self._with_times or any(reads_time(expression_from_json(node)) for node in part.computed)
        read.presence_only = _presence_only(part)
        for rows in part_rows(read, part, scan_shards):
            self._reduce(part, groups, rows, compute)

    def _reduce(self, part: DevicePart, groups: Int64Array, rows: DeviceRows, compute: _Compute | None = None) -> None:
        """Add the states of one slice of a scan."""
        request = self._request
        runs = None if request.with_times else bin_by_group(rows, groups, request.starts, request.ends)
        if runs is None:
            rows, bounds, devices, windows = segments_of(rows, request.starts, request.ends)
            keys = groups[devices] * self._window_count + windows
        else:
            bounds, keys = runs.bounds, runs.keys
        if not len(rows):
            return
        times = rows.times if request.with_times else None
        if times is None and len(begin := run_starts(keys)) < len(keys):  # adjacent devices of one group are one run
            bounds, keys = np.append(bounds[begin], bounds[-1]), keys[begin]
        columns = [*rows.columns, *(compute(rows.times, rows.columns) if compute else ())]
        for positions in part.layers:
            _hide_lower_layers(columns, positions)
        sparse_outputs = []
        for output in interruptible(part.outputs):
            position, needs, _ = output
            column = columns[position]
            if isinstance(column, SparseColumn):
                if len(column.rows):
                    sparse_outputs.append(output)
                continue
            states = reduce_points(times, column, bounds, keys, needs) if runs is None else runs.reduce(column, needs)
            self._collect(output, states)
        if sparse_outputs:
            chosen: Sequence[Column | None] = [columns[output.position] for output in sparse_outputs]
            chosen = chosen if runs is None else take_rows_of(chosen, runs.order)
            self._reduce_sparse(sparse_outputs, chosen, times, bounds, keys)

    def _reduce_sparse(
        self,
        outputs: Sequence[AggregateOutput],
        columns: Sequence[Column | None],
        times: Int64Array | None,
        bounds: Int64Array,
        keys: Int64Array,
    ) -> None:
        """Add the states of outputs whose columns are sparse, many at a time. The rest is as in `reduce_points`."""
        by_needs: dict[Needs, list[tuple[int, SparseColumn]]] = {}
        for (_, needs, output_index), column in zip(outputs, columns, strict=True):
            if isinstance(column, SparseColumn):
                by_needs.setdefault(needs, []).append((output_index * self._window_count, column))
        runs = np.arange(len(keys)).repeat(np.diff(bounds))
        for needs, numbered in by_needs.items():
            for stack in interruptible(stacks_of(numbered)):
                states = reduce_stack(times, stack, runs, keys, needs)
                self.collector.add((states.partials.type, needs), states)

    def _collect(self, output: AggregateOutput, states: States) -> None:
        keys = states.keys + output.output_index * self._window_count
        self.collector.add((states.partials.type, output.needs), States(keys, states.partials))

    def _add_summary(self, part: DevicePart) -> None:
        """Aggregate a part from stored summaries, and from the rows that they do not cover."""
        request = self._request
        groups = groups_of(part)
        presence_only = _presence_only(part)
        needs = [Needs.COUNT] * len(part.measurements)
        for output in part.outputs:
            needs[output.position] |= output.needs
        expired = int(request.ends.searchsorted(part.visible_from))
        windows = WindowRequest(
            np.maximum(request.starts[expired:], part.visible_from),
            request.ends[expired:],
            needs,
            request.with_times,
            merges_devices=part.is_whole_database or not np.count_nonzero(groups != groups[:1]),
        )
        pieces = summarize_shards(part_read(self._shards, part, self._span, self._counters), windows)
        with Reservation("the rows of a scan") as reservation:
            for piece in interruptible(pieces):
                if isinstance(piece, SummarizedRows):
                    self._counters.rows_read += piece.row_count
                    self._add_states(part, groups[piece.devices] * self._window_count + piece.windows + expired, piece)
                else:
                    self._counters.rows_read += len(piece)
                    reservation.resize(SLICE_COPIES * batch_of(piece).nbytes)
                    self._reduce(part, groups, round_rows(piece, part, presence_only))

    def _add_states(self, part: DevicePart, keys: Int64Array, summarized: SummarizedRows) -> None:
        for output in interruptible(part.outputs):
            if (stored := summarized.states(output.position, output.needs)) is not None:
                states = merge_adjacent(sparse(keys, stored))
                rounded = _round_states(states.partials, part.measurements[output.position].decimals)
                self._collect(output, States(states.keys, rounded))


def _round_states(states: Partials, decimals: int | None) -> Partials:
    """Round the values of states without sums. Rounding is monotonic, so the extremes remain the extremes."""
    if decimals is None:
        return states
    low, high, first, last = (
        None if values is None else round_values(np.asarray(values), decimals)
        for values in (states.low, states.high, states.first, states.last)
    )
    return replace(states, low=low, high=high, first=first, last=last)


def _layer_overlaps(
    shards: Sequence[ReadableShard], windows: Aggregate, part: DevicePart, counters: ScanCounters
) -> BoolArray:
    """Return for each device and window whether the time ranges of two of its layered series overlap."""
    count, cells = len(part.devices), len(part.devices) * len(windows.starts)
    positions = sorted({position for layers in part.layers for position in layers})
    outputs = [AggregateOutput(position, Needs.COUNT, number * count) for number, position in enumerate(positions)]
    counted = _with_outputs(structs.replace(part, layers=(), groups=None, stride=1), outputs)
    kind = DataType.INT64, Needs.COUNT
    states = aggregate(shards, structs.replace(windows, parts=(counted,)), counters).get(kind)
    ranges = {position: dense(states, kind, number * cells, cells) for number, position in enumerate(positions)}
    overlaps = np.zeros(cells, np.bool_)
    for layers in part.layers:
        for upper, lower in combinations(map(ranges.__getitem__, layers), 2):
            overlaps |= (upper.first_time <= lower.last_time) & (lower.first_time <= upper.last_time)
    return overlaps.reshape(count, -1)


def _hide_lower_layers(columns: list[Column], positions: Sequence[int]) -> None:
    """Replace the columns at these positions, so that only the first value of each row is not null."""
    is_covered = columns[positions[0]].mask()
    for position in positions[1:]:
        column = columns[position]
        columns[position] = Column(column.type, column.values, column.mask() & ~is_covered)
        is_covered = is_covered | column.mask()


def _statistics_suffice(part: DevicePart, output: AggregateOutput) -> bool:
    """Return whether stored statistics are enough to compute an output."""
    measurement = part.measurements[output.position]
    sums_rounded_values = measurement.decimals is not None and Needs.SUM in output.needs
    return output.needs in stored_needs(measurement.type) and not sums_rounded_values


def _presence_only(part: DevicePart) -> set[int]:
    """Return the positions of the measurements whose values are not needed."""
    value_positions = {output.position for output in part.outputs if output.needs}.union(*part.paths.values())
    return set(range(len(part.measurements))) - value_positions


def _with_outputs(part: DevicePart, outputs: Sequence[AggregateOutput]) -> DevicePart:
    """Restrict a part without expressions to some of its outputs and their measurements."""
    positions = {old: new for new, old in enumerate(dict.fromkeys(output.position for output in outputs))}
    return structs.replace(
        part,
        measurements=tuple(part.measurements[position] for position in positions),
        outputs=tuple(
            AggregateOutput(positions[position], needs, output_index) for position, needs, output_index in outputs
        ),
        paths={},
    )


def _with_devices(part: DevicePart, positions: Int64Array) -> DevicePart:
    if len(positions) == len(part.devices):
        return part
    return structs.replace(part, devices=names_at(part.devices, positions), groups=groups_of(part)[positions].tolist())
