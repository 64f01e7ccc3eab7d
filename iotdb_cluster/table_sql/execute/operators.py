"""Runs physical operators: those of a `DirectPlan` on the Arrow arrays of a scan, and those of a program."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import (
    Array,
    BoolArray,
    Column,
    DictionaryText,
    Int64Array,
    TextColumn,
    concat_columns,
    spread,
)
from iotdb_cluster.common.limits import INLINE_CELLS_MAX, INT64_MAX
from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.runtime.cancellation import interruptible, is_inline
from iotdb_cluster.storage.statistics.states import Needs, States, reduce_points
from iotdb_cluster.table_sql.execute.engine import EngineNeededError
from iotdb_cluster.table_sql.execute.inputs import OpenInput, Read
from iotdb_cluster.table_sql.execute.rounded_numerics import rounded_numerics
from iotdb_cluster.table_sql.plan.operators import (
    CalendarWindow,
    ChosenValue,
    ColumnSource,
    DirectPlan,
    EndValue,
    FillGaps,
    FilterRows,
    LimitRows,
    MappedNumber,
    NumberRows,
    PhysicalOperator,
    ProjectRows,
    ReduceRows,
    RepeatedConstant,
    RequireWholeGroups,
    RoundedNumeric,
    ShiftedValue,
    SortColumn,
    SortRows,
    Spread,
    StateMean,
    WindowSeconds,
    WindowStart,
)
from iotdb_cluster.table_sql.plan.scans import StateColumns
from iotdb_cluster.tables.arrays import (
    Cells,
    array_of,
    arrow_of,
    boolean_array,
    column_of,
    integer_array,
    to_int64,
    valid_rows,
)
from iotdb_cluster.tables.scans.state_scans import state_values
from iotdb_cluster.tables.scans.terms import evaluate_term
from iotdb_cluster.tables.scans.value_tests import passing_rows

CELLS_MAX = tunable(1 << 19, tests=(64,))  # rows times columns of a small input
# So few are a small input with any number of columns, each of which is costly for the engine to plan.
SMALL_ROWS = tunable(256, tests=(4,))
INLINE_SORTED_MAX = tunable(16_384, tests=(8,))  # rows times keys that are sorted on the event loop
# From this many, taking the rows of one batch is faster than those of each array.
BATCH_TAKEN_COLUMNS_MIN = tunable(8, tests=(1,))
CALENDAR_DAYS_MAX = 400  # that the calendar windows of a program span
MAGNITUDE_MAX = 1 << 61  # with larger times or widths a window's start may overflow, which the engine reports


class OperatorRows(NamedTuple):
    """The input or output of an operator."""

    length: int
    columns: dict[str, Cells]

    @classmethod
    def of(cls, batch: pa.RecordBatch) -> OperatorRows:
        return cls(batch.num_rows, dict(zip(batch.schema.names, batch.columns, strict=True)))

    def take(self, positions: Int64Array) -> OperatorRows:
        distinct = {id(cells): cells for cells in self.columns.values()}  # a column can have many names
        taken = {key: cells[positions] for key, cells in distinct.items() if isinstance(cells, Column)}
        if arrays := {key: cells for key, cells in distinct.items() if not isinstance(cells, Column)}:
            indexes = integer_array(positions)
            if len(arrays) < BATCH_TAKEN_COLUMNS_MIN:
                taken |= {key: array.take(indexes) for key, array in arrays.items()}
            else:
                batch = pa.RecordBatch.from_arrays(list(arrays.values()), names=[""] * len(arrays))
                taken |= zip(arrays, batch.take(indexes).columns, strict=True)
        return OperatorRows(len(positions), {name: taken[id(cells)] for name, cells in self.columns.items()})


def direct_batches(plan: DirectPlan, opened: OpenInput | None, read: Read | None) -> Iterator[pa.RecordBatch] | None:
    """Return the batches of a query's result, or None if its input needs the engine."""
    operators = plan.operators
    if opened is None:
        return iter((_run(operators, plan.results, OperatorRows(1, {})),))
    if opened.devices <= 1:
        operators = tuple(each for each in operators if not (isinstance(each, SortRows) and each.is_device_order))
    if all(_streams(each, opened) for each in operators):
        return (_run(operators, plan.results, OperatorRows.of(batch)) for batch in opened.as_input(read).batches())
    width = len(opened.schema) + sum([len(each.columns) for each in operators if isinstance(each, ProjectRows)])
    if not opened.is_complete or opened.rows > max(CELLS_MAX // width, SMALL_ROWS):
        return None
    if not opened.ahead:  # an aggregation without keys has a row even then
        return None if RequireWholeGroups(()) in operators else iter(())
    reservation = Reservation("the rows of its result", 2 * opened.ahead_bytes)
    batch = opened.ahead[0] if len(opened.ahead) == 1 else pa.concat_batches(opened.ahead)
    try:
        return iter((_run(operators, plan.results, OperatorRows.of(batch)),))
    except EngineNeededError:
        reservation.release()
        return None


def _streams(operator: PhysicalOperator, opened: OpenInput) -> bool:
    """Return whether an operator can take any number of rows batch by batch, in about the memory that they have."""
    if not isinstance(operator, ProjectRows):
        return isinstance(operator, FilterRows)
    scan = opened.plan
    for source in operator.columns.values():
        if not isinstance(source, str) and (
            not isinstance(scan.form, StateColumns) or isinstance(source, RepeatedConstant)
        ):
            return False
        if isinstance(source, WindowStart) and _may_overflow(source, scan.low, scan.high):
            return False
    return True


def _may_overflow(window: WindowStart, low: int, high: int) -> bool:
    return max(-low, high, window.width, abs(window.origin)) > MAGNITUDE_MAX


def _run(operators: Sequence[PhysicalOperator], results: Sequence[str], rows: OperatorRows) -> pa.RecordBatch:
    columns = run_operators(operators, rows).columns
    return pa.RecordBatch.from_arrays([arrow_of(columns[name]) for name in results], names=results)


def run_operators(operators: Sequence[PhysicalOperator], rows: OperatorRows) -> OperatorRows:
    """Apply operators in turn. Raises EngineNeededError, and for terms UnsuitableRowsError."""
    with np.errstate(all="ignore"):
        for operator in interruptible(operators):
            rows = _apply(operator, rows)
    return rows


def _apply(operator: PhysicalOperator, rows: OperatorRows) -> OperatorRows:
    """Return the output of an operator. Raises EngineNeededError."""
    match operator:
        case ProjectRows(sources, keeps_input):
            columns = {name: _column(source, rows) for name, source in sources.items()}
            return OperatorRows(rows.length, rows.columns | columns if keeps_input else columns)
        case FilterRows(alternatives):
            passing = passing_rows(alternatives, rows.columns)
            return rows if len(passing) == rows.length else rows.take(passing)
        case RequireWholeGroups(keys):
            if rows.length > 1 and not _partitions(rows, keys, ())[1].all():
                raise EngineNeededError
            return rows
        case ReduceRows():
            return _reduce(operator, rows)
        case FillGaps():
            return _fill_gaps(operator, rows)
        case NumberRows(column, partition, order):
            positions, is_first = _partitions(rows, partition, order)
            counted = np.arange(rows.length)
            numbers = np.empty(rows.length, np.int64)
            numbers[positions] = counted - np.maximum.accumulate(counted * is_first) + 1
            return OperatorRows(rows.length, rows.columns | {column: Column(DataType.INT64, numbers)})
        case SortRows(order):
            if rows.length <= 1:
                return rows
            positions = np.lexsort(_sort_keys(rows, order)[::-1])
            return rows if (positions[1:] > positions[:-1]).all() else rows.take(positions)
        case LimitRows(offset, limit):
            kept = range(rows.length)[offset:][:limit]
            return rows if len(kept) == rows.length else rows.take(np.arange(kept.start, kept.stop))


def _column(source: ColumnSource, rows: OperatorRows) -> Cells:
    columns = rows.columns
    match source:
        case str():
            return columns[source]
        case WindowStart(time, width, origin):
            times = _numbers(columns[time])
            if len(times) and _may_overflow(source, int(times.min()), int(times.max())):
                raise EngineNeededError
            return Column(DataType.INT64, times - (times - origin) % width)
        case CalendarWindow():
            return Column(DataType.INT64, _calendar_labels(source, _numbers(columns[source.time])))
        case WindowSeconds(start, per_second):
            return Column(DataType.INT64, _numbers(columns[start]) // per_second)
        case StateMean(total, points):
            sums = column_of(columns[total])
            return Column(DataType.DOUBLE, sums.values / _numbers(columns[points]), sums.valid)
        case EndValue(left, right, value):
            is_kept = valid_rows(columns[left])
            if left != right:
                is_kept = is_kept & valid_rows(columns[right]) & (_numbers(columns[left]) == _numbers(columns[right]))
            if np.count_nonzero(is_kept) == rows.length:
                return columns[value]
            if isinstance(cells := columns[value], Column):
                return cells.masked(is_kept)
            positions = integer_array(np.arange(rows.length))
            return cells.take(pc.if_else(boolean_array(is_kept), positions, pa.nulls(rows.length, pa.int64())))
        case RepeatedConstant(constant, kind):
            zeros = np.zeros(rows.length, np.int64)
            if kind.stored_type.width:
                return Column.of(kind.stored_type, [constant])[zeros]
            return array_of([constant], kind).dictionary_encode().take(integer_array(zeros))
        case RoundedNumeric(number, digits, places):
            return rounded_numerics(column_of(_column(number, rows)), digits, places)
        case ChosenValue():
            return _chosen(source, rows)
        case MappedNumber(function, name):
            numbers = column_of(columns[name])
            return Column(numbers.type, getattr(np, function)(numbers.values), numbers.valid)
        case ShiftedValue():
            return _shifted(source, rows)
        case _:
            return evaluate_term(source, {name: each for name, each in columns.items() if isinstance(each, Column)})


def _numbers(cells: Cells) -> Array:
    return np.asarray(column_of(cells).values)


def _decoded(cells: Cells) -> Column:
    return column_of(cells.dictionary_decode() if isinstance(cells, pa.DictionaryArray) else cells)


def _chosen(source: ChosenValue, rows: OperatorRows) -> Column:
    parts = {
        index: _decoded(rows.columns[each]) if isinstance(each, str) else Column.of(each.type.stored_type, [each.value])
        for index, each in enumerate(source.outcomes)
        if each is not None
    }
    kind, *others = {part.type for part in parts.values()}
    if others:  # windows in seconds are integers, whatever their type is
        raise EngineNeededError
    outcomes = [parts.get(index, Column.nulls(kind, 1)) for index in range(len(source.outcomes))]
    choices = np.full(rows.length, len(source.tests))
    for index, test in reversed(list(enumerate(source.tests))):
        choices[passing_rows(test, rows.columns)] = index
    lengths = np.array(list(map(len, outcomes)))
    firsts = lengths.cumsum() - lengths
    return concat_columns(outcomes)[firsts[choices] + np.arange(rows.length) * (lengths > 1)[choices]]


def _shifted(source: ShiftedValue, rows: OperatorRows) -> Column:
    positions, is_first = _partitions(rows, source.partition, source.order)
    if not _changes(positions, _sort_keys(rows, source.order), is_first.copy()).all():
        raise EngineNeededError  # rows that tie have no defined order
    column, counted = _decoded(rows.columns[source.column]), np.arange(rows.length)
    if source.offset:
        wanted = counted + max(-rows.length, min(source.offset, rows.length))
    else:
        wanted = np.maximum.accumulate(counted * (column.mask()[positions] | is_first))
    found, partitions = wanted.clip(0, rows.length - 1), is_first.cumsum()
    is_inside = (found == wanted) & (partitions[found] == partitions)
    ranks = positions.argsort()
    return column[positions[found[ranks]]].masked(is_inside[ranks])


def _fill_gaps(operator: FillGaps, rows: OperatorRows) -> OperatorRows:
    positions, is_first = _partitions(rows, operator.keys, [SortColumn(operator.window)])
    firsts, count = positions[is_first], operator.count
    series = max(len(firsts), operator.fills_empty_input)
    if series * count > INLINE_CELLS_MAX or abs(operator.first) + count * operator.width > MAGNITUDE_MAX:
        raise EngineNeededError
    windows, rests = np.divmod(_numbers(rows.columns[operator.window])[positions] - operator.first, operator.width)
    if np.count_nonzero((windows < 0) | (windows >= count) | (rests != 0)):
        raise EngineNeededError
    targets, length = (is_first.cumsum() - 1) * count + windows, series * count
    columns = OperatorRows(rows.length, {key: rows.columns[key] for key in operator.keys}).take(firsts.repeat(count))[1]
    labels = operator.first + np.arange(count) * operator.width
    columns[operator.window] = Column(DataType.INT64, np.tile(labels, series))
    for name in operator.aggregates:
        column, valid = column_of(rows.columns[name])[positions], np.zeros(length, np.bool_)
        valid[targets] = column.mask()
        columns[name] = Column(column.type, spread(column.values, targets, length), valid)
    return OperatorRows(length, columns)


def _calendar_labels(window: CalendarWindow, times: Int64Array) -> Int64Array:
    if not len(times):
        return times
    bins, low, high = window.bins, int(times.min()), int(times.max())
    if not bins.can_list(low, high) or bins.calendar.micros_of(high - low) > CALENDAR_DAYS_MAX * DAY_US:
        raise EngineNeededError
    starts, labels = bins.windows(low, high)
    return labels[starts.searchsorted(times, "right") - 1]


def _reduce(operator: ReduceRows, rows: OperatorRows) -> OperatorRows:
    """Compute the states of each group. Without keys, there is one group even if there are no rows."""
    reads_times = any(part.startswith(("first", "last")) for part in operator.columns.values())
    positions, is_first = _partitions(rows, operator.grouping, [SortColumn(operator.time)] if reads_times else ())
    (firsts,) = is_first.nonzero()
    times = _numbers(rows.columns[operator.time])[positions] if reads_times else None
    has_ends = any(Needs.ENDS in needs for needs in operator.fields.values())
    if times is not None and has_ends and np.count_nonzero((times[1:] == times[:-1]) & ~is_first[1:]):
        raise EngineNeededError  # it breaks ties between devices by their values
    count = len(firsts) if operator.keys else 1
    bounds, groups = np.append(firsts, rows.length), np.arange(len(firsts))
    inputs = {str(number): item for number, item in enumerate(operator.fields.items())}
    states: dict[str, States] = {}
    columns = OperatorRows(rows.length, {key: rows.columns[key] for key in operator.keys}).take(positions[firsts])[1]
    for name, state in operator.columns.items():
        part, _, number = state.rpartition("_")
        if number not in inputs:  # the state of the rows themselves
            part, number = "count" if state == "rows" else state, ""
        if number not in states:
            source, needs = inputs.get(number, (operator.time, Needs.COUNT))
            column = column_of(rows.columns[source])[positions]
            states[number] = reduce_points(times, column, bounds, groups, needs)
        columns[name] = _state_column(states[number], part, count)
    for name, wanted in operator.spreads.items():
        columns[name] = _spread(wanted, column_of(rows.columns[wanted.column])[positions], is_first.cumsum() - 1, count)
    return OperatorRows(count, columns)


def _spread(wanted: Spread, column: Column, groups: Int64Array, count: int) -> Column:
    """Return the variance or standard deviation of each of `count` groups, given the group of each row."""
    values, groups = np.asarray(column.values, np.float64)[column.mask()], groups[column.mask()]
    counts = np.bincount(groups, minlength=count)
    deviations = values - values[groups.searchsorted(groups)]  # from the first value, so that equal values give 0
    deviations -= (np.bincount(groups, deviations, count) / counts)[groups]
    squares = np.bincount(groups, deviations * deviations, count)
    if not np.isfinite(squares).all():
        raise EngineNeededError
    variances = squares / np.maximum(counts - wanted.correction, 1)
    return Column(DataType.DOUBLE, variances**wanted.power, counts > wanted.correction)


def _state_column(states: States, part: str, count: int) -> Column:
    """Return one part of some states for each of `count` groups. Without a state, only the count is not null."""
    is_integer = part in ("count", "first_time", "last_time")
    kind = DataType.INT64 if is_integer else DataType.DOUBLE if part == "sum" else states.partials.type
    if (values := state_values(states.partials, part)) is None:
        raise EngineNeededError
    if len(states) == count:
        return Column(kind, values)
    valid = None if part == "count" else spread(np.ones(len(states), np.bool_), states.keys, count)
    return Column(kind, spread(values, states.keys, count), valid)


def _partitions(
    rows: OperatorRows, partition: Sequence[str], order: Sequence[SortColumn]
) -> tuple[Int64Array, BoolArray]:
    """Return the positions of the rows sorted by partition and order, and for each whether it starts a partition."""
    grouping = _sort_keys(rows, list(map(SortColumn, partition)))
    keys = [*grouping, *_sort_keys(rows, order)]
    positions = np.lexsort(keys[::-1]) if keys else np.arange(rows.length)
    return positions, _changes(positions, grouping, np.arange(rows.length) == 0)


def _changes(positions: Int64Array, keys: Sequence[Array], is_first: BoolArray) -> BoolArray:
    """Also mark in `is_first` the positions at which a key differs from that at the previous one, and return it."""
    for key in keys:
        ordered = key[positions]
        is_first[1:] |= ordered[1:] != ordered[:-1]
    return is_first


def _sort_keys(rows: OperatorRows, order: Sequence[SortColumn]) -> list[Array]:
    """Return integer arrays whose ascending order is this order, the most significant one first."""
    if rows.length * len(order) > INLINE_SORTED_MAX and is_inline():
        raise EngineNeededError
    keys: list[Array] = []
    for name, descending, nulls_first in interruptible(order):
        codes, valid = _codes(rows.columns[name])
        if valid is not None:
            keys.append(valid if nulls_first else ~valid)
            codes = codes * valid
        keys.append(~codes if descending else codes)
    return keys


def _codes(cells: Cells) -> tuple[Int64Array, BoolArray | None]:
    """Return integers that compare as the engine compares the values, and the mask of those that are not null."""
    if isinstance(cells, Column) and isinstance(strings := cells.values, TextColumn):
        if isinstance(strings, DictionaryText):
            return _codes(Column(cells.type, strings.dictionary))[0][strings.codes], cells.valid
        cells = arrow_of(cells)
    if isinstance(cells, pa.DictionaryArray):
        cells = integer_array(_codes(cells.dictionary)[0]).take(cells.indices)
    elif isinstance(cells, pa.LargeStringArray | pa.LargeBinaryArray):
        valid = valid_rows(cells) if cells.null_count else None
        return to_int64(pc.rank(cells, tiebreaker="dense").view(pa.int64())), valid
    column = column_of(cells)
    values = np.asarray(column.values)
    if values.dtype.kind != "f":
        return values.astype(np.int64, copy=False), column.valid
    # Without the sign, the bits of floats ascend with their magnitudes. Both zeros are equal, and NaN is the greatest.
    bits = values.view(f"i{values.itemsize}")
    magnitudes = (bits & np.iinfo(bits.dtype).max).astype(np.int64)
    return np.where(np.isnan(values), INT64_MAX, np.where(bits < 0, -magnitudes, magnitudes)), column.valid
