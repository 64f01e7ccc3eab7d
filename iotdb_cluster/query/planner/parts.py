"""Plans results that consist of consecutive *result parts*: one per device, or one per combination of tag values.

A part reads its own series. Result columns for which it has no series are null in its rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from iotdb_cluster.common.columns import Column, RowBatch, TextColumn
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.time_ranges import ALL_TIME, intersect
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation.windows import WholeWindow, Windows, has_distinct_times, windows_of
from iotdb_cluster.query.budget import Reservation, batch_bytes, scale_to_budget
from iotdb_cluster.query.expressions.values import TEXT, CompiledValue, ValueKind, invalid_query
from iotdb_cluster.query.functions.aggregates import AggregateCall
from iotdb_cluster.query.operators.basic import Chained, Memory, Operator, SlicingOperator, rows_for_width
from iotdb_cluster.query.operators.output import Calculate
from iotdb_cluster.query.operators.sorting import Sort, SortKey
from iotdb_cluster.query.operators.states import STATES_MAX, StateReader, windows_per_run
from iotdb_cluster.query.operators.window_aggregation import WindowRows, uses_statistics
from iotdb_cluster.query.plan import QueryContext
from iotdb_cluster.query.planner.compiler import ExpressionCompiler, SeriesFinder
from iotdb_cluster.query.planner.conditions import compile_condition
from iotdb_cluster.query.planner.plain_select import END_TIME, is_aggregation
from iotdb_cluster.query.planner.select_list import ResultColumn, apply_slimit
from iotdb_cluster.query.planner.series import (
    WINDOW_END,
    CompiledOrdering,
    WithEnds,
    aggregated_rows,
    descending_by_time,
    end_column,
    raw_rows,
    windows_needed,
)
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.sql.ast.expressions import Path
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import GroupByTime
from iotdb_cluster.sql.intervals import time_intervals_of


@dataclass(frozen=True, slots=True)
class ResultPart:
    """A statement compiled for one device or tag group.

    `labels` (the device's path or the tag values) begin each of its rows. `keys` are the ORDER BY expressions.
    """

    labels: tuple[str, ...]
    columns: tuple[ResultColumn, ...]
    compiler: ExpressionCompiler
    find: SeriesFinder
    keys: tuple[CompiledValue, ...] = ()

    @property
    def values(self) -> list[CompiledValue]:
        return [*(column.value for column in self.columns), *self.keys]


type ColumnKey = tuple[int, str]
"""Identifies a result column: (position of its expression in the select list, name)."""
END_TIME_KEY: ColumnKey = (-1, END_TIME)


def different_types() -> CallerError:
    return invalid_query(
        "ALIGN BY DEVICE: the data types of the same measurement column should be the same across devices."
    )


def common_columns(
    query: Query, parts: Sequence[ResultPart], absent: Mapping[int, str] | None = None, *, strict: bool = False
) -> dict[ColumnKey, ValueKind]:
    """Return the union of the parts' columns, after SLIMIT and SOFFSET. Raises CallerError if their types differ.

    `absent` names, by select item, the TEXT column to add if no part has one. `strict` is passed to `apply_slimit`.
    """
    by_item: list[dict[str, ValueKind]] = [{} for _ in query.items]
    for part in parts:
        for column in part.columns:
            if by_item[column.item].setdefault(column.name, column.value.kind) != column.value.kind:
                raise different_types()
    for item, name in (absent or {}).items():
        by_item[item] = by_item[item] or {name: TEXT}
    columns = [((index, name), kind) for index, kinds in enumerate(by_item) for name, kind in kinds.items()]
    columns = apply_slimit(query, columns, strict=strict)
    if columns and query.grouping is not None and any(item.expression == Path(END_TIME) for item in query.items):
        columns.insert(0, (END_TIME_KEY, end_column().value.kind))
    return dict(columns)


def first_of_each_name(columns: dict[ColumnKey, ValueKind]) -> dict[ColumnKey, ValueKind]:
    """Return the first column of each name; only these are stored in the rows."""
    first = {key[1]: key for key in reversed(columns)}
    return {key: kind for key, kind in columns.items() if first[key[1]] == key}


@dataclass(frozen=True, slots=True)
class PartLayout:
    """The columns of the rows of all parts: first the labels, then the result columns, then the sort keys."""

    label_count: int
    keys: tuple[ColumnKey, ...]
    types: tuple[DataType, ...]
    quoted: bool = True  # labels that are paths have backquotes

    @property
    def row_types(self) -> tuple[DataType, ...]:
        return (DataType.TEXT,) * self.label_count + self.types

    def locate_values(self, part: ResultPart) -> tuple[list[CompiledValue], list[int]]:
        """Return a part's expressions, and the position of each among the columns that follow the labels."""
        position_of = {key: index for index, key in enumerate(self.keys)}
        named = (((column.item, column.name), column.value) for column in reversed(part.columns))
        columns = {key: value for key, value in named if key in position_of}
        if END_TIME_KEY in position_of:
            columns[END_TIME_KEY] = end_column().value
        keys = {len(self.keys) + index: key for index, key in enumerate(part.keys)}
        return [*columns.values(), *keys.values()], [*(position_of[key] for key in columns), *keys]


def rows_of_parts(query: Query, context: QueryContext, parts: Sequence[ResultPart], layout: PartLayout) -> Operator:
    """Return an operator that yields the rows of the parts one part after another, each in time order."""
    batched = _BatchedAggregation.of(query, context, parts)
    if batched is None:
        return Chained(layout.row_types, (rows_of_part(query, context, part, layout) for part in parts))
    return Chained(layout.row_types, batched.operators(parts, layout))


def rows_of_part(
    query: Query,
    context: QueryContext,
    part: ResultPart,
    layout: PartLayout,
    *,
    descending: bool = False,
    span: tuple[int, int] = ALL_TIME[0],
    windows: tuple[int, int] | None = None,
) -> Operator:
    """Build the operator that reads the series of one device or tag group and computes its result rows.

    `span` restricts the times of a raw query, and `windows` the windows of an aggregation.
    """
    values, positions = layout.locate_values(part)
    if is_aggregation(query):
        source = aggregated_rows(
            query, context, part.compiler, part.find, values, descending=descending, window_range=windows
        )
        if descending and not isinstance(query.grouping, GroupByTime):
            source = Sort(source, [SortKey(None, descending=True)])
    else:
        condition = compile_condition(query.where, part.find, stored=query.stored)
        condition = replace(condition, intervals=intersect([condition.intervals, (span,)]))
        source = raw_rows(query, values, condition, CompiledOrdering(descending))
    return _Placed(source, part.labels, layout.types, positions)


class _Placed(SlicingOperator):
    """Widens a part's rows to the result's layout: prepends its labels, and fills absent columns with nulls."""

    def __init__(
        self, source: Operator, labels: Sequence[str], types: Sequence[DataType], positions: Sequence[int]
    ) -> None:
        super().__init__(source, [*(DataType.TEXT for _ in labels), *types])
        self._labels = tuple(label.encode() for label in labels)
        self._columns, self._positions = tuple(types), tuple(positions)

    def pull(self) -> Steps[RowBatch | None]:
        width = len(self.types) + sum(map(len, self._labels)) // 8
        rows = yield from self._slicer.pull(self._source, rows_for_width(width))
        if rows is None:
            return None
        count = len(rows)
        by_position = dict(zip(self._positions, rows.columns, strict=True))
        labels = [Column(DataType.TEXT, TextColumn.full(count, label)) for label in self._labels]
        columns = [by_position.get(index) or Column.nulls(kind, count) for index, kind in enumerate(self._columns)]
        return RowBatch(rows.times, [*labels, *columns])


def _argument_count(part: ResultPart) -> int:
    leaves = (leaf for value in part.values for leaf in value.leaves)
    return sum(len(leaf.arguments) for leaf in leaves if isinstance(leaf, AggregateCall)) or 1


@dataclass(frozen=True, slots=True)
class _BatchedAggregation:
    """Aggregates many parts at the data groups, with one request for as many parts as fit."""

    query: Query
    windows: Windows
    width: int  # series that the widest part aggregates
    reader: StateReader | None

    @classmethod
    def of(cls, query: Query, context: QueryContext, parts: Sequence[ResultPart]) -> _BatchedAggregation | None:
        """Return a batched aggregation for the parts, or None if they must be computed one by one."""
        grouping = query.grouping
        if not parts or not is_aggregation(query) or query.having is not None:
            return None
        if not time_intervals_of(query.where)[1]:  # the parts have conditions of their own
            return None
        if grouping is not None and not isinstance(grouping, GroupByTime):
            return None
        windows = WholeWindow() if grouping is None else windows_of(grouping, context.zone, context.precision)
        condition = compile_condition(query.where, parts[0].find)
        leaves = (leaf for part in parts for value in part.values for leaf in value.leaves)
        calls = (leaf for leaf in leaves if isinstance(leaf, AggregateCall))
        if not all(uses_statistics(call, condition) for call in calls):
            return None
        width = max(map(_argument_count, parts))
        return cls(query, windows, width, context.state_reader) if len(windows) <= windows_per_run(width) else None

    def operators(self, parts: Sequence[ResultPart], layout: PartLayout) -> Iterable[Operator]:
        parts_per_batch = max(1, scale_to_budget(STATES_MAX) // (self.width * max(1, len(self.windows))))
        for index in range(0, len(parts), parts_per_batch):
            yield _Batch(self, parts[index : index + parts_per_batch], layout)


class _Batch(Operator):
    """Aggregates several parts with one request, and returns their rows part by part."""

    def __init__(self, batched: _BatchedAggregation, parts: Sequence[ResultPart], layout: PartLayout) -> None:
        self.types = layout.row_types
        self._layout = layout
        self._waiting = list(reversed(parts))
        leaves = (leaf for part in parts for value in part.values for leaf in value.leaves)
        self._calls = list(dict.fromkeys(leaf for leaf in leaves if isinstance(leaf, AggregateCall)))
        self._positions: dict[object, int] = {leaf: index for index, leaf in enumerate((WINDOW_END, *self._calls))}
        condition = compile_condition(batched.query.where, parts[0].find)
        query, windows = batched.query, batched.windows
        stops_early = isinstance(query.grouping, GroupByTime) and has_distinct_times(query.grouping)
        high, descending = (windows_needed(query), descending_by_time(query)) if stops_early else (None, False)
        rows = WindowRows(
            self._calls,
            windows,
            condition,
            descending=descending,
            high=high,
            run_size=len(windows),
            reader=batched.reader,
        )
        self._source = WithEnds(rows)
        self._rows: RowBatch | None = None
        self._reservation = Reservation("aggregation results")
        self._current: Operator = Memory(self.types, None)  # the rows of the current part

    def pull(self) -> Steps[RowBatch | None]:
        if self._rows is None:
            self._rows = yield from self._source.pull()
            self._reservation.resize(batch_bytes(self._rows))
        while (rows := (yield from self._current.pull())) is None and self._rows is not None and self._waiting:
            self._current = self._rows_of(self._waiting.pop(), self._rows)
        return rows

    def _rows_of(self, part: ResultPart, rows: RowBatch) -> Operator:
        values, positions = self._layout.locate_values(part)
        leaves = list(dict.fromkeys(leaf for value in values for leaf in value.leaves))
        columns = [rows.columns[self._positions[leaf]] for leaf in leaves if isinstance(leaf, str | AggregateCall)]
        part_rows = RowBatch(rows.times, columns)
        calculated = Calculate(Memory([column.type for column in part_rows.columns], part_rows), leaves, values)
        return _Placed(calculated, part.labels, self._layout.types, positions)

    def close(self) -> Steps[None]:
        self._waiting = []
        self._reservation.release()
        yield from self._current.close()
        yield from self._source.close()
