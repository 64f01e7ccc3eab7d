"""Plans results that consist of consecutive *parts*: one per device, or one per combination of tag values.

A part reads its own series. Result columns for which it has no series are null in its rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias

from iotdb_cluster.common.columns import Column, DataType, RowBatch, TextColumn
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.query.budget import Reservation, batch_bytes, scaled
from iotdb_cluster.query.expressions.compiler import Compiler, Find
from iotdb_cluster.query.expressions.values import TEXT, Kind, Value, refuse
from iotdb_cluster.query.functions.aggregates import AggregateCall
from iotdb_cluster.query.operators.basic import Memory, Operator, SlicedStage, rows_for_width
from iotdb_cluster.query.operators.output import Calculate
from iotdb_cluster.query.operators.sorting import Sort, SortKey
from iotdb_cluster.query.operators.states import STATES_MAX, StateReader, windows_per_run
from iotdb_cluster.query.operators.window_aggregation import WindowRows, is_direct
from iotdb_cluster.query.plan import QueryContext
from iotdb_cluster.query.planner.conditions import condition_of
from iotdb_cluster.query.planner.plain import END_TIME, is_aggregation
from iotdb_cluster.query.planner.select_list import ResultColumn, sliced
from iotdb_cluster.query.planner.series import (
    END,
    Ordering,
    WithEnds,
    aggregated_rows,
    descending_by_time,
    end_column,
    raw_rows,
    windows_wanted,
)
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.query.windows import WholeWindow, Windows, has_distinct_times, windows_of
from iotdb_cluster.sql.ast.expressions import Path
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import GroupByTime
from iotdb_cluster.sql.intervals import EVER, intersect, times_of


@dataclass(frozen=True, slots=True)
class Part:
    """A statement compiled for one device or tag group.

    `labels` (the device's path or the tag values) begin each of its rows. `keys` are the ORDER BY expressions.
    """

    labels: tuple[str, ...]
    columns: tuple[ResultColumn, ...]
    compiler: Compiler
    find: Find
    keys: tuple[Value, ...] = ()

    @property
    def values(self) -> list[Value]:
        return [*(column.value for column in self.columns), *self.keys]


Key: TypeAlias = tuple[int, str]
"""Identifies a result column: (position of its expression in the select list, name)."""
ENDS: Key = (-1, END_TIME)


def different_types() -> CallerError:
    return refuse("ALIGN BY DEVICE: the data types of the same measurement column should be the same across devices.")


def common_columns(
    query: Query, parts: Sequence[Part], absent: Mapping[int, str] | None = None, *, strict: bool = False
) -> dict[Key, Kind]:
    """Return the union of the parts' columns, after SLIMIT and SOFFSET. Raises CallerError if their types differ.

    `absent` names, by select item, the TEXT column to add if no part has one. `strict` is passed to `apply_slimit`.
    """
    found: list[dict[str, Kind]] = [{} for _ in query.items]
    for part in parts:
        for column in part.columns:
            if found[column.item].setdefault(column.name, column.value.kind) != column.value.kind:
                raise different_types()
    for item, name in (absent or {}).items():
        found[item] = found[item] or {name: TEXT}
    columns = [((at, name), kind) for at, own in enumerate(found) for name, kind in own.items()]
    columns = sliced(query, columns, strict=strict)
    if columns and query.grouping is not None and any(item.expression == Path(END_TIME) for item in query.items):
        columns.insert(0, (ENDS, end_column().value.kind))
    return dict(columns)


def held_columns(columns: dict[Key, Kind]) -> dict[Key, Kind]:
    """Return the first column of each name; only these are stored in the rows."""
    first = {key[1]: key for key in reversed(columns)}
    return {key: kind for key, kind in columns.items() if first[key[1]] == key}


@dataclass(frozen=True, slots=True)
class Layout:
    """The columns of the rows of all parts: first the labels, then the result columns, then the sort keys."""

    labels: int
    keys: tuple[Key, ...]
    types: tuple[DataType, ...]
    quoted: bool = True  # labels that are paths have backquotes

    @property
    def row_types(self) -> tuple[DataType, ...]:
        return (DataType.TEXT,) * self.labels + self.types

    def of(self, part: Part) -> tuple[list[Value], list[int]]:
        """Return a part's expressions, and the position of each among the columns that follow the labels."""
        place = {key: at for at, key in enumerate(self.keys)}
        named = (((column.item, column.name), column.value) for column in reversed(part.columns))
        columns = {key: value for key, value in named if key in place}
        if ENDS in place:
            columns[ENDS] = end_column().value
        keys = {len(self.keys) + at: key for at, key in enumerate(part.keys)}
        return [*columns.values(), *keys.values()], [*(place[key] for key in columns), *keys]


def rows_of_parts(query: Query, context: QueryContext, parts: Sequence[Part], layout: Layout) -> Operator:
    """Return an operator that yields the rows of the parts one part after another, each in time order."""
    together = _Together.of(query, context, parts)
    if together is None:
        return Chained(layout.row_types, (rows_of_part(query, context, part, layout) for part in parts))
    return Chained(layout.row_types, together.operators(parts, layout))


def rows_of_part(
    query: Query,
    context: QueryContext,
    part: Part,
    layout: Layout,
    *,
    descending: bool = False,
    span: tuple[int, int] = EVER[0],
    windows: tuple[int, int] | None = None,
) -> Operator:
    """Return the rows of one part, which reads its own series. `span` restricts raw rows, `windows` aggregations."""
    values, places = layout.of(part)
    if is_aggregation(query):
        source = aggregated_rows(
            query, context, part.compiler, part.find, values, descending=descending, window_range=windows
        )
        if descending and not isinstance(query.grouping, GroupByTime):
            source = Sort(source, [SortKey(None, descending=True)])
    else:
        condition = condition_of(query.where, part.find, stored=query.stored)
        condition = replace(condition, intervals=intersect([condition.intervals, (span,)]))
        source = raw_rows(query, values, condition, Ordering(descending))
    return _Placed(source, part.labels, layout.types, places)


class Chained(Operator):
    """Concatenates the rows of operators that are created lazily, each when the previous one has ended."""

    def __init__(self, types: Sequence[DataType], operators: Iterable[Operator]) -> None:
        self.types = tuple(types)
        self._rest = iter(operators)
        self._now: Operator | None = None

    def pull(self) -> Steps[RowBatch | None]:
        while True:
            if self._now is None:
                self._now = next(self._rest, None)
                if self._now is None:
                    return None
            rows = yield from self._now.pull()
            if rows is not None:
                return rows
            yield from self._now.close()
            self._now = None

    def close(self) -> Steps[None]:
        self._rest = iter(())
        now, self._now = self._now, None
        if now is not None:
            yield from now.close()


class _Placed(SlicedStage):
    """Widens a part's rows to the result's layout: prepends its labels, and fills absent columns with nulls."""

    def __init__(
        self, source: Operator, labels: Sequence[str], types: Sequence[DataType], places: Sequence[int]
    ) -> None:
        super().__init__(source, [*(DataType.TEXT for _ in labels), *types])
        self._labels = tuple(label.encode() for label in labels)
        self._columns, self._places = tuple(types), tuple(places)

    def pull(self) -> Steps[RowBatch | None]:
        width = len(self.types) + sum(map(len, self._labels)) // 8
        rows = yield from self._slices.pull(self._source, rows_for_width(width))
        if rows is None:
            return None
        count = len(rows)
        given = dict(zip(self._places, rows.columns, strict=True))
        labels = [Column(DataType.TEXT, TextColumn.full(count, label)) for label in self._labels]
        columns = [given.get(at) or Column.nulls(kind, count) for at, kind in enumerate(self._columns)]
        return RowBatch(rows.times, [*labels, *columns])


def _width(part: Part) -> int:
    leaves = (leaf for value in part.values for leaf in value.leaves)
    return sum(len(leaf.arguments) for leaf in leaves if isinstance(leaf, AggregateCall)) or 1


@dataclass(frozen=True, slots=True)
class _Together:
    """Aggregates many parts at the data groups, with one request for as many parts as fit."""

    query: Query
    windows: Windows
    width: int  # series that the widest part aggregates
    reader: StateReader | None

    @classmethod
    def of(cls, query: Query, context: QueryContext, parts: Sequence[Part]) -> _Together | None:
        """Return a batched aggregation for the parts, or None if they must be computed one by one."""
        grouping = query.grouping
        if not parts or not is_aggregation(query) or query.having is not None:
            return None
        if not times_of(query.where)[1]:  # the parts have conditions of their own
            return None
        if grouping is not None and not isinstance(grouping, GroupByTime):
            return None
        windows = WholeWindow() if grouping is None else windows_of(grouping, context.zone, context.precision)
        condition = condition_of(query.where, parts[0].find)
        leaves = (leaf for part in parts for value in part.values for leaf in value.leaves)
        calls = (leaf for leaf in leaves if isinstance(leaf, AggregateCall))
        if not all(is_direct(call, condition) for call in calls):
            return None
        width = max(map(_width, parts))
        return cls(query, windows, width, context.state_reader) if len(windows) <= windows_per_run(width) else None

    def operators(self, parts: Sequence[Part], layout: Layout) -> Iterable[Operator]:
        some = max(1, scaled(STATES_MAX) // (self.width * max(1, len(self.windows))))
        for at in range(0, len(parts), some):
            yield _Batch(self, parts[at : at + some], layout)


class _Batch(Operator):
    """Aggregates several parts with one request, and returns their rows part by part."""

    def __init__(self, together: _Together, parts: Sequence[Part], layout: Layout) -> None:
        self.types = layout.row_types
        self._layout = layout
        self._waiting = list(reversed(parts))
        leaves = (leaf for part in parts for value in part.values for leaf in value.leaves)
        self._calls = list(dict.fromkeys(leaf for leaf in leaves if isinstance(leaf, AggregateCall)))
        self._positions: dict[object, int] = {leaf: index for index, leaf in enumerate((END, *self._calls))}
        condition = condition_of(together.query.where, parts[0].find)
        query, windows = together.query, together.windows
        stops_early = isinstance(query.grouping, GroupByTime) and has_distinct_times(query.grouping)
        high, descending = (windows_wanted(query), descending_by_time(query)) if stops_early else (None, False)
        rows = WindowRows(
            self._calls,
            windows,
            condition,
            descending=descending,
            high=high,
            run_size=len(windows),
            reader=together.reader,
        )
        self._source = WithEnds(rows)
        self._rows: RowBatch | None = None
        self._reservation = Reservation("aggregation results")
        self._placed: Operator = Memory(self.types, None)  # the rows of the current part

    def pull(self) -> Steps[RowBatch | None]:
        if self._rows is None:
            self._rows = yield from self._source.pull()
            self._reservation.resize(batch_bytes(self._rows))
        while (rows := (yield from self._placed.pull())) is None and self._rows is not None and self._waiting:
            self._placed = self._rows_of(self._waiting.pop(), self._rows)
        return rows

    def _rows_of(self, part: Part, rows: RowBatch) -> Operator:
        values, places = self._layout.of(part)
        leaves = list(dict.fromkeys(leaf for value in values for leaf in value.leaves))
        columns = [rows.columns[self._positions[leaf]] for leaf in leaves if isinstance(leaf, str | AggregateCall)]
        own = RowBatch(rows.times, columns)
        calculated = Calculate(Memory([column.type for column in own.columns], own), leaves, values)
        return _Placed(calculated, part.labels, self._layout.types, places)

    def close(self) -> Steps[None]:
        self._waiting = []
        self._reservation.release()
        yield from self._placed.close()
        yield from self._source.close()
