"""The physical operators that produce a result from the rows of one scan without the engine.

They move, drop and order rows, and finish aggregation states. Only a program's operators also compute terms and states.
Rows on which they could fail are left to the engine, so a query's errors always come from there.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.requests import Needs
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.tables.scans.terms import Term
from iotdb_cluster.tables.scans.value_tests import RowFilter


class WindowStart(NamedTuple):
    """The start of the window of a fixed width that contains the scan's `time`."""

    time: str
    width: int
    origin: int


class CalendarWindow(NamedTuple):
    """The label of the calendar window that contains the scan's `time`."""

    time: str
    bins: Bins


class WindowSeconds(NamedTuple):
    """The `start` of a window in whole seconds."""

    start: str
    per_second: int


class StateMean(NamedTuple):
    """The mean of an aggregation state."""

    total: str
    points: str


class EndValue(NamedTuple):
    """A device's first or last `value` where the columns `left` and `right` are equal, and null elsewhere."""

    left: str
    right: str
    value: str


class RepeatedConstant(NamedTuple):
    """The same value in each row."""

    value: int | float | str
    type: ClientType


class RoundedNumeric(NamedTuple):
    """The text of a float that is rounded as in `NumericRounding`."""

    number: Term
    digits: int
    places: int


class SortColumn(NamedTuple):
    """A sort key that is a column."""

    name: str
    descending: bool = False
    nulls_first: bool = False


class ChosenValue(NamedTuple):
    """The outcome of the first test that a row passes, or else the last outcome. Each is a column, constant or null."""

    tests: tuple[RowFilter, ...]
    outcomes: tuple[str | RepeatedConstant | None, ...]


class MappedNumber(NamedTuple):
    """The result of one of numpy's functions for a column."""

    function: str
    column: str


class ShiftedValue(NamedTuple):
    """A column's value `offset` rows later in the partition. For 0, it is the latest one so far that is not null."""

    column: str
    partition: tuple[str, ...]
    order: tuple[SortColumn, ...]
    offset: int


type _ProgramSource = CalendarWindow | RoundedNumeric | ChosenValue | MappedNumber | ShiftedValue | Term
type ColumnSource = str | WindowStart | WindowSeconds | StateMean | EndValue | RepeatedConstant | _ProgramSource


class Spread(NamedTuple):
    """A `power` of a column's variance. The `correction` of the count is 1 for a sample, and 0 for a population."""

    column: str
    correction: int
    power: float


@dataclass(frozen=True, slots=True)
class ProjectRows:
    """Defines columns, in addition to those of its input if it `keeps_input`."""

    columns: Mapping[str, ColumnSource]
    keeps_input: bool = False


@dataclass(frozen=True, slots=True)
class FilterRows:
    """Keeps the rows that pass a filter."""

    alternatives: RowFilter


@dataclass(frozen=True, slots=True)
class RequireWholeGroups:
    """Leaves the query to the engine unless the scan has merged each group of these keys into one row."""

    keys: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ReduceRows:
    """Returns a row for each group of the `grouping` columns, with its `keys` and its states as in `StateColumns`."""

    grouping: tuple[str, ...]
    keys: tuple[str, ...]
    time: str
    fields: Mapping[str, Needs]
    columns: Mapping[str, str]
    spreads: Mapping[str, Spread]


@dataclass(frozen=True, slots=True)
class FillGaps:
    """Returns `count` windows from `first` on for each combination of `keys`, as the node `GapFill` does."""

    window: str
    keys: tuple[str, ...]
    aggregates: tuple[str, ...]
    first: int
    count: int
    width: int
    fills_empty_input: bool


@dataclass(frozen=True, slots=True)
class NumberRows:
    """Adds a column that numbers the rows of each partition from 1."""

    column: str
    partition: tuple[str, ...]
    order: tuple[SortColumn, ...]


@dataclass(frozen=True, slots=True)
class SortRows:
    """Sorts the rows. If it `is_device_order`, those of a single device are already sorted."""

    order: tuple[SortColumn, ...]
    is_device_order: bool = False


@dataclass(frozen=True, slots=True)
class LimitRows:
    """Applies OFFSET and LIMIT."""

    offset: int
    limit: int | None


type PhysicalOperator = (
    ProjectRows | FilterRows | RequireWholeGroups | ReduceRows | FillGaps | NumberRows | SortRows | LimitRows
)


@dataclass(frozen=True, slots=True)
class DirectPlan:
    """Operators that run in turn over the only scan of a query, or over one empty row, and the result's columns."""

    operators: tuple[PhysicalOperator, ...]
    results: tuple[str, ...]
