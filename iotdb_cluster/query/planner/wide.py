"""Plain aggregations with a column for each of very many series, computed by measurement set."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Column, Int64Array, RowBatch
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation import partials
from iotdb_cluster.query.aggregation.panes import Panes
from iotdb_cluster.query.aggregation.windows import WholeWindow, WindowRuns, Windows, windows_of
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.devices.sets import DeviceSelection
from iotdb_cluster.query.functions.aggregates import AggregateCall
from iotdb_cluster.query.functions.definitions import AggregateFunction
from iotdb_cluster.query.intervals import describe_intervals
from iotdb_cluster.query.operators.basic import Limit, Operator, describe_work
from iotdb_cluster.query.operators.fill import apply_fill
from iotdb_cluster.query.operators.states import windows_per_run
from iotdb_cluster.query.plan import QueryContext, QueryPlan, in_memory_plan
from iotdb_cluster.query.planner.levels import aggregate_calls, is_reducible
from iotdb_cluster.query.planner.matching import DeviceMatch, format_devices, interleaves
from iotdb_cluster.query.planner.merged_states import MergeMember, StateMerger
from iotdb_cluster.query.planner.plain_select import plain_select_of
from iotdb_cluster.query.planner.select_list import compiler_for
from iotdb_cluster.query.planner.series import (
    aliased_path,
    check_columns,
    descending_by_time,
    header_of_kinds,
    rows_needed,
)
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.sql.ast.expressions import TimeOperand, paths_of
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import GroupByTime
from iotdb_cluster.sql.intervals import time_intervals_of
from iotdb_cluster.sql.names import display_node
from iotdb_cluster.storage.statistics.states import StateKind, dense, state_kind

COLUMN_BYTES = 500  # the name, header entries and arrays of one column


def is_plain_aggregation(query: Query) -> bool:
    """Return whether each column is a reducible aggregation of one series, and rows are in order of time."""
    plain = plain_select_of(query)
    if plain is None or not plain.aggregation or query.levels or query.having is not None:
        return False
    ordered = all(isinstance(key.expression, TimeOperand) for key in query.order)
    return ordered and is_reducible(query) and not any(call.attributes for call in aggregate_calls(query))


class _ColumnSource(NamedTuple):
    """Describes the result columns that aggregate the same measurement, one for each device at `positions`."""

    item: int
    function: AggregateFunction
    set_number: int
    position: int
    positions: Int64Array


def plan_wide(query: Query, context: QueryContext, matched: DeviceMatch) -> QueryPlan:
    """Plan an aggregation that has one result column for each of many series. Raises CallerError."""
    selection, backquoted = matched.selection, context.dialect.backquoted_names
    sets, sources, name_suffixes, kinds = list(selection.by_set()), [], [], []
    calls = aggregate_calls(query)
    for item, call in enumerate(calls):
        (path,) = paths_of(call)
        group = matched.paths.index(path)
        for number, positions in interruptible(sets):
            for position in dict(selection.sets[number].matches).get(group, ()):
                series = selection.sets[number].series("root", position)
                name = aliased_path(series, path).removeprefix("root.")
                (value,) = compiler_for(lambda _: [(series, name)], context).values(call)  # noqa: B023
                (function,) = (leaf.function for leaf in value.leaves if isinstance(leaf, AggregateCall))
                sources.append(_ColumnSource(item, function, number, position, positions))
                name_suffixes.append(f".{display_node(name) if backquoted else name})")
                kinds.append(value.kind)
    sizes = [len(source.positions) for source in sources]
    stop = None if query.slimit is None else query.soffset + query.slimit
    count = len(range(sum(sizes))[query.soffset : stop])
    check_columns(count, context)
    if not count:
        return in_memory_plan(header_of_kinds([], query.operation), None)
    Reservation("the names of its columns", COLUMN_BYTES * count)  # until the query ends
    source_of = np.repeat(np.arange(len(sources)), sizes)
    devices = np.concatenate([source.positions for source in sources])
    items = np.array([source.item for source in sources])[source_of]
    order = np.lexsort((_path_ranks(selection, sources, devices), selection.origins[devices], items))
    chosen = order[query.soffset : stop]
    device_names = (
        [name.decode() for name in format_devices(selection.devices).tolist()] if backquoted else selection.devices
    )
    named = [
        (f"{calls[sources[index].item].name}({device_names[device]}{name_suffixes[index]}", kinds[index])
        for index, device in zip(source_of[chosen].tolist(), devices[chosen].tolist(), strict=True)
    ]
    header = header_of_kinds(named, query.operation, ignore_time=query.grouping is None)
    chosen = chosen[np.unique(header.physical, return_index=True)[1]]  # a name that appears twice is sent once
    physical_kinds = [kinds[source_index] for source_index in source_of[chosen].tolist()]
    rows: Operator = WideRows(query, context, selection, sources, chosen, [kind.type for kind in physical_kinds])
    rows = apply_fill(rows, query.fill, physical_kinds)
    return QueryPlan(header, Limit(rows, query.limit, query.offset))


def _path_ranks(selection: DeviceSelection, sources: Sequence[_ColumnSource], devices: Int64Array) -> Int64Array:
    """Return a key for each column, with which a stable sort puts the columns in the order of their series' paths."""
    if not interleaves(selection):
        return devices
    paths: list[str] = []
    for source in interruptible(sources):
        name = selection.sets[source.set_number].measurements[source.position].name
        paths += [f"{device}.{name}" for device in selection.names(source.positions)]
    return np.argsort(sorted(range(len(paths)), key=paths.__getitem__))


class WideRows(Operator):
    """Aggregates many series into one row per window, with a column for each series.

    `chosen` has the index of each result column among the concatenated columns of all sources.
    """

    def __init__(
        self,
        query: Query,
        context: QueryContext,
        selection: DeviceSelection,
        sources: Sequence[_ColumnSource],
        chosen: Int64Array,
        types: Sequence[DataType],
    ) -> None:
        self.types = tuple(types)
        self._intervals = time_intervals_of(query.where)[0]
        self._descending = descending_by_time(query)
        windows: Windows = WholeWindow()
        if isinstance(query.grouping, GroupByTime):
            windows = windows_of(query.grouping, context.zone, context.precision)
        size = windows_per_run(len(chosen))
        self._runs = WindowRuns(windows, size, descending=self._descending, high=rows_needed(query))
        order = np.argsort(chosen)
        self._target_of_column = np.argsort(order).tolist()
        targets = np.full(sum(len(source.positions) for source in sources), -1)
        targets[chosen[order]] = np.arange(len(chosen))  # the targets of one source are adjacent
        groups, first = np.zeros(len(selection), np.int64), 0
        members: dict[int, list[MergeMember]] = {}
        self._ranges: list[tuple[AggregateFunction, StateKind, int]] = []  # with the number of adjacent targets
        for source in sources:
            source_targets, first = targets[first : first + len(source.positions)], first + len(source.positions)
            if count := int(np.count_nonzero(source_targets >= 0)):
                groups[source.positions], needs = np.arange(len(source_targets)), source.function.needs
                members.setdefault(source.set_number, []).append(MergeMember(source.position, needs, source_targets))
                kind = state_kind(selection.sets[source.set_number].measurements[source.position].type, needs)
                self._ranges.append((source.function, kind, count))
        self._merger = StateMerger(selection, groups, members, any(source.function.needs_times for source in sources))

    def details(self) -> list[str]:
        work = describe_work("aggregate", (function.name.lower() for function, _, _ in self._ranges), pushed=True)
        return [f"devices: {len(self._merger.selection)}", *describe_intervals(self._intervals), work]

    def pull(self) -> Steps[RowBatch | None]:
        if (run := self._runs.next()) is None:
            return None
        starts, ends, times = run
        panes, windows = Panes(starts, ends), len(times)
        response = yield from self._merger.states(panes.starts, panes.ends, self._intervals)
        columns: list[Column] = []
        for function, kind, count in interruptible(self._ranges):
            states = dense(response.get(kind), kind, len(columns) * len(panes), count * len(panes))
            cells = function.finish(panes.tile(count).combine(states, partials.reduce_pieces))
            if self._descending:
                cells = cells[np.arange(len(cells)).reshape(count, windows)[:, ::-1].ravel()]
            columns += [cells[first : first + windows] for first in range(0, len(cells), windows)]
        times = np.ascontiguousarray(times[::-1]) if self._descending else times
        return RowBatch(times, [columns[target] for target in self._target_of_column])

    def close(self) -> Steps[None]:
        self._runs.stop()
        yield from ()
