"""ALIGN BY DEVICE compiled for one measurement set: what to request for its devices, and how to compute their rows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from typing import Any

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import Array, Column, Int64Array, RowBatch
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation import partials
from iotdb_cluster.query.aggregation.device_states import StatesByKind, segments_of
from iotdb_cluster.query.aggregation.panes import Panes
from iotdb_cluster.query.aggregation.windows import WindowBounds
from iotdb_cluster.query.devices.pages import batch_of, device_of_rows
from iotdb_cluster.query.devices.sets import MatchedMeasurementSet
from iotdb_cluster.query.expressions.missing_series import simplify_condition
from iotdb_cluster.query.expressions.values import Leaf, compute_all
from iotdb_cluster.query.functions.aggregates import AggregateCall
from iotdb_cluster.query.functions.series import SeriesCall
from iotdb_cluster.query.operators.pushdown import input_key, inputs_of, is_pushable, part_template
from iotdb_cluster.query.operators.sources import frame_of
from iotdb_cluster.query.plan import QueryContext
from iotdb_cluster.query.planner.compiler import NamedSeries, SeriesFinder, keeps_state
from iotdb_cluster.query.planner.conditions import compile_condition, condition_source, is_pushable_condition
from iotdb_cluster.query.planner.parts import PartLayout, ResultPart
from iotdb_cluster.query.planner.plain_select import is_aggregation
from iotdb_cluster.query.planner.select_list import compiler_for
from iotdb_cluster.query.planner.series import (
    WINDOW_END,
    compile_columns,
    compile_having,
    compile_sort_key,
    expressions_of,
)
from iotdb_cluster.query.requests import AggregateOutput, DevicePart, SeriesInfo
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.sql.ast.expressions import Expression, Path, TimeOperand
from iotdb_cluster.sql.ast.queries import OrderKey, Query
from iotdb_cluster.sql.ast.statements import GroupByTime
from iotdb_cluster.sql.names import display_node, display_path
from iotdb_cluster.storage import DeviceRows
from iotdb_cluster.storage.statistics.states import dense, merge_states, reduce_points, state_kind


class ExecutionMethod(IntEnum):
    """How the rows of many devices are computed; a later method can compute whatever an earlier one can."""

    STATES = 0  # data groups aggregate
    ROWS = 1  # data groups filter, the coordinator computes on the rows of all devices at once
    PER_DEVICE = 2  # data groups send the rows of many devices, the coordinator runs operators for each


def is_device(node: Expression) -> bool:
    return isinstance(node, Path) and node.text.upper() == "DEVICE"


def is_time_or_device(key: OrderKey) -> bool:
    return isinstance(key.expression, TimeOperand) or is_device(key.expression)


def compile_device(
    query: Query, context: QueryContext, paths: Sequence[str], measurement_set: MatchedMeasurementSet, device: str
) -> ResultPart:
    """Compile the statement for one device of a set. Raises CallerError."""
    positions = {paths[group]: matched for group, matched in measurement_set.matches}
    series = [measurement_set.series(device, position) for position in range(len(measurement_set.measurements))]

    def find(path: str) -> list[NamedSeries]:
        matched = [series[position] for position in positions.get(path, ())]
        names = [path if path == item.alias else item.measurement for item in matched]
        return list(zip(matched, map(display_node, names) if quoted else names, strict=True))

    compiler, quoted = compiler_for(find, context, stored=query.stored), context.dialect.backquoted_names
    columns = compile_columns(structs.replace(query, slimit=None, soffset=0), compiler)  # these count over all devices
    sorts = bool(columns) and (query.where is None or simplify_where(query, find) is not None)
    keys = tuple(compile_sort_key(key, compiler, "") for key in query.order if sorts and not is_time_or_device(key))
    return ResultPart((display_path(device) if quoted else device,), tuple(columns), compiler, find, keys)


def simplify_where(query: Query, find: SeriesFinder) -> Expression | None:
    """Simplify WHERE for a device that may lack some series. Return None if there is none or it never holds."""
    return None if query.where is None else simplify_condition(query.where, lambda path: bool(find(path)))


def has_stateful_expression(query: Query) -> bool:
    """Return whether compiled expressions keep state, so that each device needs its own."""
    return any(map(keeps_state, expressions_of(query)))


@dataclass(slots=True)
class SetRows:
    """Rows of the devices of one set, with a column for each of `plan.leaves`. `devices` is the device of each row."""

    plan: SetPlan
    devices: Array
    rows: RowBatch


class SetPlan:
    """A statement compiled for one measurement set. The series of the set's first device represent those of all."""

    def __init__(
        self, query: Query, measurement_set: MatchedMeasurementSet, part: ResultPart, layout: PartLayout
    ) -> None:
        self.measurement_set, self.part = measurement_set, part
        self.values, self.positions = layout.locate_values(part)
        self.having = compile_having(query, part.compiler, part.find)
        computed = self.values if self.having is None else [*self.values, self.having]
        leaves = dict.fromkeys(leaf for value in computed for leaf in value.leaves)
        self.calls = [leaf for leaf in leaves if isinstance(leaf, AggregateCall)]
        inputs = [leaf for call in self.calls for leaf in call.leaves] if self.calls else list(leaves)
        self.series = list(dict.fromkeys(leaf for leaf in inputs if isinstance(leaf, SeriesInfo)))
        self.leaves: Sequence[Leaf] = (WINDOW_END, *self.calls) if self.calls else self.series
        self.condition = compile_condition(query.where, part.find, stored=query.stored)
        by_windows = query.grouping is None or isinstance(query.grouping, GroupByTime)
        if (
            not by_windows
            or has_stateful_expression(query)
            or any(isinstance(leaf, SeriesCall) for leaf in inputs)
            or (query.where is not None and not is_pushable_condition(query.where, stored=query.stored))
        ):
            self.method = ExecutionMethod.PER_DEVICE
        elif is_aggregation(query) and all(map(is_pushable, self.calls)):
            self.method = ExecutionMethod.STATES
        else:
            self.method = ExecutionMethod.ROWS
        self.inputs = inputs_of(self.calls if self.method is ExecutionMethod.STATES else ())
        self._where = query.where

    @cached_property
    def template(self) -> DevicePart:
        """The request part, without devices, that the `STATES` and `ROWS` methods use."""
        where = condition_source(self._where, self.part.find)
        return part_template([*self.series, *self.condition.series], where, list(self.inputs.values()))

    def request(self, devices: list[str], method: ExecutionMethod, first_output_index: int = 0) -> DevicePart:
        """Return the request part for these devices. Output indexes are ordered by input, then by device."""
        measurement_set = self.measurement_set
        if method is ExecutionMethod.PER_DEVICE:
            count = len(measurement_set.measurements)
            database = measurement_set.database_id, measurement_set.visible_from
            return DevicePart(*database, devices, measurement_set.measurements, returned=count)
        if method is ExecutionMethod.ROWS:
            return structs.replace(self.template, devices=devices, returned=len(self.series), outputs=(), computed=())
        outputs = (
            AggregateOutput(position, needs, first_output_index + output_index * len(devices))
            for position, needs, output_index in self.template.outputs
        )
        return structs.replace(self.template, devices=devices, outputs=tuple(outputs))

    def raw_rows(self, rows: DeviceRows) -> SetRows:
        return SetRows(self, device_of_rows(rows), batch_of(rows))

    def rows_of_states(
        self, response: StatesByKind, first_output_index: int, count: int, run: WindowBounds, panes: Panes
    ) -> SetRows:
        """Compute the result rows of `count` devices from aggregation states keyed by output index and pane."""
        tiled, size = panes.tile(count), count * len(panes)
        states = {}
        for index, (key, (value, needs)) in enumerate(interruptible(self.inputs.items())):
            kind = state_kind(value.kind.type, needs)
            pane_states = dense(response.get(kind), kind, first_output_index * len(panes) + index * size, size)
            states[key] = tiled.combine(pane_states, partials.reduce_pieces)
        results = [call.function.finish(states[input_key(call.arguments[0])]) for call in self.calls]
        return self._window_rows(results, count, run)

    def rows_of_folds(self, rows: DeviceRows | None, count: int, run: WindowBounds, panes: Panes) -> SetRows:
        """Compute the result rows of `count` devices by aggregating their scanned rows."""
        if rows is None:
            empty = np.zeros(0, np.int64)
            columns = [Column.nulls(series.type, 0) for series in self.series]
            rows = DeviceRows(empty.astype(np.int32), np.zeros(1, np.int64), empty, columns)
        rows, bounds, devices, windows = segments_of(rows, panes.starts, panes.ends)
        keys, tiled = devices.astype(np.int64) * len(panes) + windows, panes.tile(count)
        frame, all_keys = frame_of(self.series, batch_of(rows)), np.arange(count * len(panes))
        results = []
        for call in interruptible(self.calls):
            fold, columns = call.fold(), compute_all([argument.compute for argument in call.arguments], frame)
            state: Any
            if call.is_partial:
                needs = call.function.needs
                sparse = reduce_points(rows.times, columns[0], bounds, keys, needs) if len(keys) else None
                state = dense(sparse and merge_states(sparse), state_kind(columns[0].type, needs), 0, len(all_keys))
            else:  # the other folds use times only to find the window, so each key can be a window of its own
                state = fold.aggregate(np.repeat(keys, np.diff(bounds)), columns, all_keys, all_keys)
            results.append(fold.finish(tiled.combine(state, fold.reduce)))
        return self._window_rows(results, count, run)

    def _window_rows(self, results: list[Column], count: int, run: WindowBounds) -> SetRows:
        """Return the rows of each device and window that pass HAVING."""
        _, ends, times = run
        rows = RowBatch(np.tile(times, count), [Column(DataType.INT64, np.tile(ends, count)), *results])
        devices: Int64Array = np.repeat(np.arange(count), len(times))
        if self.having is not None:
            passed = self.having.compute(frame_of(self.leaves, rows))
            kept = np.flatnonzero(passed.mask() & np.asarray(passed.values))
            devices, rows = devices[kept], rows[kept]
        return SetRows(self, devices, rows)
