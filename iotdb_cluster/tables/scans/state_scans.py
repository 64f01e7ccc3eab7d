"""Reads partial aggregates and latest values of a table or view, computed at the data groups."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import product, starmap
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, Values, spread
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.query.aggregation.device_states import StatesByKind, merge_responses
from iotdb_cluster.query.budget import scale_to_budget
from iotdb_cluster.query.operators.states import STATES_MAX
from iotdb_cluster.query.planner.matching import CHUNK_DEVICES_MAX
from iotdb_cluster.query.requests import Aggregate, AggregateOutput, DevicePart, Latest, MeasurementInfo, Needs, Steps
from iotdb_cluster.storage.statistics.states import (
    Partials,
    StateKind,
    States,
    concat_states,
    empty,
    merge_states,
    run_starts,
    state_kind,
    take,
)
from iotdb_cluster.tables.arrays import ARROW_TYPES, integer_array, to_arrow
from iotdb_cluster.tables.scans.interface import AggregateScan, DeviceList, LatestScan
from iotdb_cluster.tables.scans.row_scans import (
    FieldKey,
    key_of,
    makes_rows,
    needed_measurements,
    order_by_set,
    runs_by_set,
    source_keys,
)
from iotdb_cluster.tables.views import source_types

STACKED_ROWS_MAX = tunable(1_024, tests=(1,))  # with more rows in a batch, its fields are converted one by one
# A request for latest values costs a data group time for each field, so it has this many devices, ...
LATEST_DEVICES_MIN = 64
LATEST_STATES_FACTOR = 3  # ... if its values are numbers and at most this many times the usual limit

Outputs = Callable[[MeasurementInfo], Sequence[tuple[int, Needs]]]  # the numbers and needs of a measurement's outputs


def _parts(
    devices: DeviceList,
    chunk: Int64Array,
    wanted: Collection[FieldKey],
    outputs_of: Outputs,
    groups: Int64Array,
    count: int,
    layers: Sequence[Sequence[FieldKey]] = (),
) -> tuple[DevicePart, ...]:
    """Build the request parts for a chunk of devices. Output i of device j gets the index `i * count + groups[j]`."""
    parts = []
    is_listed, stride = count > 1 and bool((groups != np.arange(len(chunk))).any()), int(count > 1)
    for members, first, positions in runs_by_set(devices.selection, chunk):
        read = needed_measurements(devices, members, wanted)
        outputs = tuple(
            AggregateOutput(position, needs, number * count + (0 if is_listed else first * stride))
            for position, measurement in enumerate(read)
            for number, needs in outputs_of(measurement)
        )
        names = devices.selection.names(positions)
        part = partial(DevicePart, members.database_id, members.visible_from, names, read, outputs=outputs)
        if layers:
            keys = list(map(key_of, read))
            part = partial(part, layers=tuple(tuple(map(keys.index, series)) for series in layers))
        parts.append(part(groups=groups[first : first + len(names)].tolist()) if is_listed else part(stride=stride))
    return tuple(parts)


def _number_groups(groups: Int64Array) -> tuple[Int64Array, Int64Array]:
    """Return the distinct groups of some devices, and the index of each device's group among them."""
    if (groups == groups[:1]).all():
        return groups[:1], np.zeros(len(groups), np.int64)
    return np.unique(groups, return_inverse=True)


def _periods(starts: Int64Array, partition_interval: int, length: int) -> Iterator[tuple[int, int]]:
    """Yield runs of up to `length` windows as (first, stop). Those that start in one partition stay together."""
    firsts = run_starts(starts // partition_interval) if partition_interval else np.zeros(1, np.int64)
    bounds = np.append(firsts, len(starts))
    index = 0
    while index < len(firsts):
        following = max(index + 1, int(bounds.searchsorted(bounds[index] + length, "right")) - 1)
        yield bounds.item(index), bounds.item(following)
        index = following


def _outputs(response: StatesByKind, kind: StateKind, first: int, last: int, cells: int) -> States:
    """Extract the aggregation states of the outputs `first` to `last` from a response, with keys counted from 0."""
    states = response.get(kind)
    if states is None:
        return States(np.zeros(0, np.int64), empty(*kind, 0))
    selected = states.take(slice(*states.keys.searchsorted((first * cells, (last + 1) * cells)).tolist()))
    return States(selected.keys - first * cells, selected.partials)


def _merge_types(pieces: Sequence[States], kind: DataType) -> States:
    """Merge the states that a field has for each type of series, converting their values to `kind`.

    Of points with the same time, the earlier piece's is chosen.
    """
    if len(pieces) == 1:
        return pieces[0]
    widened = [States(piece.keys, _widen(piece.partials, kind)) for piece in pieces if len(piece)]
    return merge_states(concat_states(widened)) if widened else pieces[0]


def _widen(states: Partials, kind: DataType) -> Partials:
    if states.type is kind:
        return states
    low, high, first, last = (
        None if values is None else np.asarray(values, kind.dtype)
        for values in (states.low, states.high, states.first, states.last)
    )
    return replace(states, type=kind, low=low, high=high, first=first, last=last)


class _AlignedStates:
    """The partial aggregates of some fields, aligned with their result rows, whose ascending keys are `cells`."""

    def __init__(self, states: States, cells: Int64Array, fields: int) -> None:
        self._partials = states.partials
        self._rows: Int64Array = np.arange(len(cells))
        self._count = len(cells)
        self._fields = fields
        self._valid: BoolArray | None = None
        if np.array_equal(cells, states.keys):
            return
        rows = np.minimum(np.searchsorted(cells, states.keys), len(cells) - 1)
        # Other states are those of other fields, or of a restore that writes column by column.
        matched = np.flatnonzero(cells[rows] == states.keys)
        self._partials = states.partials if len(matched) == len(rows) else take(states.partials, matched)
        self._rows = rows[matched]
        self._valid = spread(np.ones(len(matched), np.bool_), self._rows, len(cells))

    def counts(self) -> list[pa.Array]:
        """Return the numbers of points, as an array for each field."""
        return self._by_field(integer_array(spread(self._partials.count, self._rows, self._count)))

    def arrays(self, name: str, kind: ClientType) -> list[pa.Array]:
        """Return one part of the states, such as "min", as an array for each field."""
        values = state_values(self._partials, name)
        if values is None or not len(self._rows):
            return self._by_field(pa.nulls(self._count, ARROW_TYPES[kind]))
        if len(self._rows) == self._count:
            return self._by_field(to_arrow(Column(kind.stored_type, values), kind))
        column = Column(kind.stored_type, spread(values, self._rows, self._count), self._valid)
        return self._by_field(to_arrow(column, kind))

    def _by_field(self, array: pa.Array) -> list[pa.Array]:
        rows = self._count // self._fields
        return [array] if self._fields == 1 else [array.slice(first, rows) for first in range(0, self._count, rows)]


class _FieldOutputs(NamedTuple):
    """A field's type and needs, and the kind and number of its output for each type of series."""

    type: ClientType
    needs: Needs
    sources: Sequence[tuple[StateKind, int]]


def _align_fields(
    response: StatesByKind, fields: Sequence[_FieldOutputs], cells: int, keys: Int64Array
) -> Iterator[tuple[list[int], _AlignedStates]]:
    """Yield the indexes of similar fields, with their states for the rows `keys`. Each output has `cells` keys."""
    stacks: dict[tuple[ClientType, StateKind], dict[int, int]] = {}  # the index of each output's field
    for index, (kind, _, sources) in enumerate(fields):
        if len(sources) == 1 and len(keys) <= STACKED_ROWS_MAX:
            ((source, number),) = sources
            if stacks.setdefault((kind, source), {}).setdefault(number, index) == index:
                continue
        pieces = [_outputs(response, source, number, number, cells) for source, number in sources]
        yield [index], _AlignedStates(_merge_types(pieces, kind.stored_type), keys, 1)
    for (_, source), indexes in stacks.items():
        numbers = sorted(indexes)
        states = _outputs(response, source, numbers[0], numbers[-1], cells)
        stacked = keys if len(numbers) == 1 else np.add.outer((np.array(numbers) - numbers[0]) * cells, keys).ravel()
        yield [indexes[number] for number in numbers], _AlignedStates(states, stacked, len(numbers))


def _state_columns(needs: Needs, kind: ClientType, has_exact_sums: bool) -> Iterator[tuple[str, ClientType]]:
    """Yield the name and type of each partial aggregate column that a field needs, except the count."""
    if Needs.SUM in needs:
        yield "sum", ClientType.DOUBLE
        if has_exact_sums or kind in (ClientType.INT32, ClientType.INT64):
            yield "remainder", ClientType.DOUBLE
    if Needs.EXTREMES in needs:
        yield from (("min", kind), ("max", kind))
    if Needs.ENDS in needs:
        yield from (("first", kind), ("last", kind), ("first_time", ClientType.INT64), ("last_time", ClientType.INT64))


def state_values(states: Partials, name: str) -> Values | None:
    """Return one part of some states, such as "min", or None if they lack it."""
    if name == "sum":
        return None if states.sum_hi is None or states.sum_lo is None else states.sum_hi + states.sum_lo
    values: Values | None = getattr(states, {"min": "low", "max": "high", "remainder": "sum_lo"}.get(name, name))
    return values


class AggregateCursor:
    """Returns the partial aggregates of an `AggregateScan`. Output 0 describes the rows, and output i + 1 field i.

    With a `partition_interval`, a large result is divided by time first, so that each request reads few shards.
    If it `has_exact_sums`, those of floats have their `remainder_i` too.
    """

    def __init__(self, scan: AggregateScan, partition_interval: int = 0, *, has_exact_sums: bool = False) -> None:
        self._state_columns = partial(_state_columns, has_exact_sums=has_exact_sums)
        self._scan = scan
        self._partition_interval = partition_interval
        self._fields = [(scan.devices.table.by_name[name], needs) for name, needs in scan.fields]
        self._outputs: dict[FieldKey, list[tuple[int, Needs]]] = {}
        self._field_outputs = []
        columns = [("device", pa.int32()), ("time", pa.int64())]
        columns += [(name, pa.int64()) for name in ("rows", "first_time", "last_time")]
        for index, (field, needs) in enumerate(self._fields):
            for key in source_keys(field):
                self._outputs.setdefault(key, []).append((index + 1, needs))
            kinds = dict.fromkeys([state_kind(source.stored_type, needs) for source in source_types(field)])
            self._field_outputs.append(_FieldOutputs(field.type, needs, [(kind, index + 1) for kind in kinds]))
            columns.append((f"count_{index}", pa.int64()))
            columns += [(f"{name}_{index}", ARROW_TYPES[kind]) for name, kind in self._state_columns(needs, field.type)]
        self.schema = pa.schema(columns)
        self._has_ends = any(Needs.ENDS in needs for _, needs in self._fields)
        self._layers = [source_keys(field) for field, _ in self._fields if field.earlier_types]
        self._requests = self._chunks()

    def _chunks(self) -> Iterator[tuple[Int64Array, int, int]]:
        """Yield (devices, first window, end of the windows) of each batch, which has as many whole groups as fit."""
        scan = self._scan
        order = order_by_set(scan.devices.selection)
        cells = max(1, scale_to_budget(STATES_MAX) // (len(self._fields) + 1))
        if len(order) <= min(CHUNK_DEVICES_MAX, cells // len(scan.starts)):
            yield order, 0, len(scan.starts)
            return
        leaders, numbers = _number_groups(scan.groups)
        fitting = cells // max(1, min(len(leaders), CHUNK_DEVICES_MAX))
        periods = list(_periods(scan.starts, self._partition_interval, fitting))
        # All periods get the same lists of devices, so that the data groups can reuse their lookups.
        size = max(1, min(CHUNK_DEVICES_MAX, cells // max(stop - first for first, stop in periods)))
        chunks = [order]
        if len(leaders) > size:
            batches = numbers[order] // size
            by_batch = np.argsort(batches, kind="stable")
            chunks = np.split(order[by_batch], run_starts(batches[by_batch])[1:])
        for (first, stop), devices in product(periods, chunks):
            for window in range(first, stop, cells):
                yield devices, window, min(stop, window + cells)

    def _outputs_of(self, measurement: MeasurementInfo) -> list[tuple[int, Needs]]:
        rows = [(0, Needs.COUNT)] if makes_rows(self._scan.devices, measurement) else []
        return rows + self._outputs.get(key_of(measurement), [])

    def next(self) -> Steps[pa.RecordBatch | None]:
        scan = self._scan
        with_times = scan.row_times or self._has_ends
        for chunk, first, stop in self._requests:
            leaders, groups = _number_groups(scan.groups[chunk])
            starts, ends, windows = scan.starts[first:stop], scan.ends[first:stop], stop - first
            response: StatesByKind = {}
            size = scan.devices.selection.grown_chunk(CHUNK_DEVICES_MAX)  # the groups limit the response
            for begin in range(0, len(chunk), size):
                portion = slice(begin, begin + size)
                parts = _parts(
                    scan.devices,
                    chunk[portion],
                    self._outputs,
                    self._outputs_of,
                    groups[portion],
                    len(leaders),
                    self._layers,
                )
                added = yield Aggregate(parts, with_times, starts, ends)
                response = merge_responses([response, added]) if response else added
            cells = len(leaders) * windows
            rows = _outputs(response, state_kind(DataType.INT64, Needs.COUNT), 0, 0, cells)
            if not len(rows):
                continue
            group, window = np.divmod(rows.keys, windows)
            arrays = [integer_array(leaders[group], ClientType.INT32), integer_array(starts[window])]
            arrays += map(integer_array, (rows.partials.count, rows.partials.first_time, rows.partials.last_time))
            by_field: dict[int, tuple[pa.Array, ...]] = {}
            for indexes, states in _align_fields(response, self._field_outputs, cells, rows.keys):
                kind, needs, _ = self._field_outputs[indexes[0]]
                columns = [states.counts(), *starmap(states.arrays, self._state_columns(needs, kind))]
                by_field.update(zip(indexes, zip(*columns, strict=True), strict=True))
            arrays += [array for index in range(len(by_field)) for array in by_field[index]]
            return pa.RecordBatch.from_arrays(arrays, schema=self.schema)
        return None


class LatestCursor:
    """Returns each device's first or last values for a `LatestScan`. Each measurement that it reads is one output."""

    def __init__(self, scan: LatestScan) -> None:
        devices = self._devices = scan.devices
        self._scan = scan
        self._fields = [devices.table.by_name[name] for name in scan.fields]
        row_measurements = [item for each in devices.selection.sets for item in needed_measurements(devices, each, ())]
        keys = dict.fromkeys(
            [*(key for field in self._fields for key in source_keys(field)), *map(key_of, row_measurements)]
        )
        self._numbers = {key: number for number, key in enumerate(keys)}
        self._field_outputs = [
            _FieldOutputs(field.type, Needs.ENDS, list(map(self._source, source_keys(field)))) for field in self._fields
        ]
        self._row_keys = list(dict.fromkeys(map(key_of, row_measurements)))
        self._unread = order_by_set(devices.selection)
        # A probe precedes an aggregation. With the same chunks, the data groups look up their names only once.
        self._chunk_size = devices.selection.grown_chunk(CHUNK_DEVICES_MAX) if scan.any_device else CHUNK_DEVICES_MAX
        columns = [("device", pa.int32())]
        for end in scan.ends:
            columns.append((f"{end}_time", pa.int64()))
            for index, field in enumerate(self._fields):
                columns += [(f"{end}_{index}", ARROW_TYPES[field.type]), (f"{end}_time_{index}", pa.int64())]
        self.schema = pa.schema(columns)

    def _outputs_of(self, measurement: MeasurementInfo) -> list[tuple[int, Needs]]:
        number = self._numbers.get(key_of(measurement))
        return [] if number is None else [(number, Needs.ENDS)]

    def _source(self, key: FieldKey) -> tuple[StateKind, int]:
        return (ClientType[key[1]].stored_type, Needs.ENDS), self._numbers[key]

    def _request_devices(self) -> int:
        """Return how many devices one request may have."""
        fitting = scale_to_budget(STATES_MAX) // len(self._numbers)
        if fitting < LATEST_DEVICES_MIN and all(field.type.stored_type.width for field in self._fields):
            fitting = min(LATEST_DEVICES_MIN, LATEST_STATES_FACTOR * fitting)
        return max(1, min(self._chunk_size, fitting))

    def next(self) -> Steps[pa.RecordBatch | None]:
        while len(self._unread):
            size = self._request_devices()
            chunk, self._unread = self._unread[:size], self._unread[size:]
            parts = _parts(self._devices, chunk, self._numbers, self._outputs_of, np.arange(len(chunk)), len(chunk))
            results, has_rows = [], np.ones(len(chunk), np.bool_)
            for end in self._scan.ends:
                response: StatesByKind = yield Latest(
                    parts, self._scan.low, self._scan.high, end == "first", self._scan.any_device
                )
                times, has_end = self._row_times(response, end, len(chunk))
                results.append((end, response, times))
                has_rows &= has_end
            if not len(cells := np.flatnonzero(has_rows)):
                continue
            arrays = [integer_array(chunk[cells], ClientType.INT32)]
            for end, response, times in results:
                arrays.append(integer_array(times[cells]))
                by_field: dict[int, tuple[pa.Array, pa.Array]] = {}
                for indexes, points in _align_fields(response, self._field_outputs, len(chunk), cells):
                    values = points.arrays(end, self._fields[indexes[0]].type)
                    pairs = zip(values, points.arrays(f"{end}_time", ClientType.INT64), strict=True)
                    by_field.update(zip(indexes, pairs, strict=True))
                arrays += [array for index in range(len(by_field)) for array in by_field[index]]
            return pa.RecordBatch.from_arrays(arrays, schema=self.schema)
        return None

    def _row_times(self, response: StatesByKind, end: str, devices: int) -> tuple[Int64Array, BoolArray]:
        """Return the time of each device's first or last row, and whether it has one."""
        times, has_rows = np.full(devices, INT64_MAX if end == "first" else INT64_MIN), np.zeros(devices, np.bool_)
        for kind, number in map(self._source, self._row_keys):
            states = _outputs(response, kind, number, number, devices)
            if end == "first":
                times[states.keys] = np.minimum(times[states.keys], states.partials.first_time)
            else:
                times[states.keys] = np.maximum(times[states.keys], states.partials.last_time)
            has_rows[states.keys] = True
        return times, has_rows
