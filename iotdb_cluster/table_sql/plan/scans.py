"""The scan plans of a translated query, one per table reference, with the work that is pushed into them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.text_patterns import TextPatterns
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.requests import Needs
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm
from iotdb_cluster.table_sql.expressions.picks import RowPick
from iotdb_cluster.table_sql.expressions.range_tests import RangeTests
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.tree import EMPTY, Sql
from iotdb_cluster.table_sql.expressions.variables import Late, LateField, derive
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.scans.fragments import Fragment, NeighborColumn
from iotdb_cluster.tables.scans.tally_keys import TimeGrid
from iotdb_cluster.tables.scans.terms import Term
from iotdb_cluster.tables.scans.value_tests import RowFilter

FRAGMENT_CHARS_MAX = 65_536  # limits conditions and aggregates separately; DuckDB parses them for each run
ROWS_EACH_MAX = tunable(100_000, tests=(2,))  # a larger limit is not applied to each device


@dataclass(frozen=True, slots=True)
class DevicePredicate:
    """A condition on tags and attributes. `labels` maps the columns of the condition to their names in the table.

    One that `is_optional` is applied again later, and is skipped if it fails for any device. `sql` is generated last.
    """

    condition: Condition
    labels: dict[str, str]
    is_optional: bool = False
    is_in_program: bool = False
    sql: str = ""


def tested_labels(tests: Sequence[DevicePredicate]) -> list[str]:
    """Return the tags and attributes that tests read, in the order of the names that their SQL has for them."""
    return [label for _, label in sorted({pair for test in tests for pair in test.labels.items()})]


@dataclass(frozen=True, slots=True)
class TimeLimit:
    """A LIMIT pushed into a scan: only the oldest or newest `rows` rows and their ties are needed.

    With `bins`, it needs that many groups, which differ in the scan's column `window` or in one of the `labels`.
    The scans with the same `union` name need that many rows together.
    """

    rows: int
    newest: bool
    per_second: int
    bins: Bins | None = None
    window: str = ""
    labels: tuple[str, ...] = ()
    union: str = ""


PERIOD_END = "Period end"  # no column of a table has a capital


@dataclass(slots=True)
class SystemRows:
    """All rows of a system table, or of a reference table's copy. For PostgreSQL's, `compute` returns named columns."""

    compute: Callable[[Sequence[str]], pa.Table] | None = None


@dataclass(slots=True)
class AllRows:
    """Each stored row that passes the conditions. If it `is_unordered`, in storage's order, which is cheaper for many.

    A `row_filter` equals the scan's `filters`, and needs no engine.
    """

    is_unordered: bool = False
    row_filter: Late[RowFilter] | None = None


@dataclass(frozen=True, slots=True)
class AnyRows:
    """At least this many `rows`, whichever are read first."""

    rows: int


@dataclass(frozen=True, slots=True)
class LabelOrder:
    """An order of devices by the tag or attribute with the name `label` in their table."""

    label: str
    descending: bool
    nulls_first: bool


@dataclass(frozen=True, slots=True)
class EndRows:
    """At least the `newest` or oldest few `rows` of each device.

    With an `order`, only the first devices in it are needed, as many as have that number of rows together.
    """

    rows: int
    newest: bool
    per_second: int
    order: LabelOrder | None = None


@dataclass(slots=True)
class LimitedRows:
    """The rows from one end of the time range until a `limit` is reached, which also `limits_devices` if possible.

    For `row_filter`, see `AllRows`.
    """

    limit: TimeLimit
    limits_devices: bool
    row_filter: Late[RowFilter] | None = None


@dataclass(frozen=True, slots=True)
class TopRows:
    """The first `rows` rows in this `order`, from each run of a fragment."""

    order: Sequence[OrderTerm]
    rows: int


@dataclass(frozen=True, slots=True)
class NearestRows:
    """Lookups of each device's last row at or before some times if `newest`, and otherwise its first at or after them.

    `times` ascend. Unless they `are_all`, they are only the first and the last. `labels` has, by tag or attribute, the
    value of the devices to look up at each time. If it `finds_values`, the nearest value of each field is needed too,
    and may come in a row without other values. If the lookup `is_equal`, only rows at these very times are needed. Too
    many lookups read the `fallback` instead.
    """

    fallback: AllRows | EndRows
    times: Sequence[int]
    newest: bool
    are_all: bool
    labels: Sequence[tuple[str, Sequence[str | None]]] = ()
    finds_values: bool = False
    is_equal: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class EventWindows:
    """The inclusive `spans` in which rows matter, each only of the devices with its values of the `labels`.

    With an `end`, only these rows of each span matter, and all spans are open on the other side.
    """

    spans: Sequence[tuple[int, int]]
    labels: Sequence[tuple[str, Sequence[str | None]]]
    end: EndRows | None = None


@dataclass(slots=True)
class RowsWithNeighbors:
    """The rows that pass `filters`, with `columns` from neighboring ones that have the same `partition` labels.

    `operands` maps the expressions that the columns read to names. The scan's own `filters` are applied afterwards.
    `without_nan` is as in `Neighbors`.
    """

    filters: list[Condition]
    partition: list[str] = field(default_factory=list)
    operands: dict[Sql, str] = field(default_factory=dict)
    columns: list[NeighborColumn] = field(default_factory=list)
    without_nan: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class TallyPlan:
    """The condition, keys and aggregates of a reduction over classes of rows, and the columns of their `Tally`."""

    test: Sql = EMPTY
    group_keys: dict[str, Sql] = field(default_factory=dict)
    aggregates: dict[str, Sql] = field(default_factory=dict)
    keys: dict[str, Late[Term]] = field(default_factory=dict)
    grid: TimeGrid | None = None
    measures: dict[str, Late[Term]] = field(default_factory=dict)
    functions: dict[str, list[str]] = field(default_factory=dict)


@dataclass(slots=True)
class Reduction:
    """The results of a GROUP BY that a fragment applies per group of devices. `keys` and `aggregates` map SQL to names.

    Its `source` is the rows with neighbor columns, only those until a limit is reached, or else all rows.
    """

    source: RowsWithNeighbors | TimeLimit | None = None
    keys: dict[Sql, str] = field(default_factory=dict)
    aggregates: dict[Sql | RowPick, str] = field(default_factory=dict)
    types: dict[str, ClientType] = field(default_factory=dict)
    sent_as_text: dict[str, str] = field(default_factory=dict)  # the DuckDB types of columns that cannot be stored
    tally: TallyPlan | None = None


@dataclass(slots=True)
class StateColumns:
    """The aggregation states of plain `fields`. `columns` maps names in the SQL to those in the scan's response."""

    time: str  # the name of the time column
    fields: dict[str, Needs] = field(default_factory=dict)
    columns: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True, kw_only=True)
class LatestValues(StateColumns):
    """One row for each device, with its values at these `ends`: the columns of a `LatestScan`."""

    ends: tuple[str, ...]
    merges_devices: bool = False  # whether one row may stand for devices with the same labels


@dataclass(slots=True, kw_only=True)
class WindowStates(StateColumns):
    """One row for each group of devices and window, until any `limit` is reached: the columns of an `AggregateScan`.

    The time column holds any time within the row's window and the scan's range. `key` is the SQL of the windows' label,
    if that is the query's only time key. For calendar windows, the scan then returns the label in the column `label`.
    """

    bins: Bins | None
    key: Sql = EMPTY
    label: str = ""
    limit: TimeLimit | None = None

    @property
    def merges_devices(self) -> bool:
        """Whether the devices that agree in all labels that the query reads share their rows.

        The query breaks ties between the first or last values of devices by value, which aggregation states do not.
        """
        return not any(Needs.ENDS in needs for needs in self.fields.values())


RowForm = AllRows | AnyRows | EndRows | LimitedRows | TopRows | NearestRows | RowsWithNeighbors
type ScanForm = SystemRows | RowForm | Reduction | LatestValues | WindowStates | HeldSpans
"""What a scan returns of the rows that pass its conditions."""


@dataclass(eq=False)
class ScanPlan:
    """The scan for one table reference. It must apply the time range, `choices`, `device_tests` and `filters` exactly.

    Rules remove those conditions from the rest of the plan. In contrast, `spans`, `events`, `bounds` and `patterns`
    are hints: the scan may leave out the rows outside them, but need not.
    """

    number: int  # ascends in the order in which the query mentions its tables
    table: Table
    columns: dict[str, TableColumn]  # by their names in the plan
    form: ScanForm
    # The inclusive time range, which is empty if low > high. See `late` before reading it in a rule.
    low: LateField[int] = LateField(lambda: INT64_MIN)  # noqa: RUF009
    high: LateField[int] = LateField(lambda: INT64_MAX)  # noqa: RUF009
    range_tests: RangeTests = ()  # conditions on values that follow from the time, such as its local date
    # The times that can satisfy the `range_tests`.
    spans: LateField[Intervals] = LateField(lambda: ALL_TIME)  # noqa: RUF009
    # Further times at which `HeldSpans` are cut.
    cuts: LateField[Sequence[int]] = LateField(tuple)  # noqa: RUF009
    events: EventWindows | None = None  # set while the query runs, from the result of a probe
    precedes_range: bool = False  # reads the rows before the time range of an execution, instead of those within it
    margins: tuple[int, int] = (0, 0)  # by which it reads before and after the time range of an execution
    # The values that a device may have, by tag or attribute.
    choices: LateField[Mapping[str, frozenset[str]]] = LateField(dict)  # noqa: RUF009
    device_tests: list[DevicePredicate] = field(default_factory=list)  # other conditions on tags and attributes
    filters: list[Condition] = field(default_factory=list)  # tested for each row
    # The ranges of numeric fields and the texts of string fields that `filters` imply, with which pages are skipped.
    bounds: dict[str, Late[tuple[float, float]]] = field(default_factory=dict)
    patterns: dict[str, Late[TextPatterns]] = field(default_factory=dict)
    batch_labels: frozenset[str] = frozenset()  # by which a stage may divide the devices, even if nothing reads them
    required_labels: Sequence[str] = ()  # the scan is declined if any is null for one of its devices
    expects_few_versions: bool = False  # of each key of a dated table; otherwise the scan is declined
    fragment: Fragment | None = None  # generated last, from `form` and `filters`; no rule sets it

    @property
    def name(self) -> str:
        """The name by which the generated SQL reads the scan."""
        return f"input{self.number}"

    @property
    def has_periods(self) -> bool:
        """Whether it reads the copy of a dated table. Its rows are filled, and have a `PERIOD_END`."""
        return self.table.is_dated and isinstance(self.form, SystemRows)

    @property
    def period_end(self) -> str:
        """The name of the column `PERIOD_END` in the plan."""
        return f"{self.name}_end"

    @property
    def is_stored(self) -> bool:
        """Whether the rows are those that the data groups store, so that rules may push work into the scan."""
        return not isinstance(self.form, SystemRows | HeldSpans)

    @property
    def has_versions(self) -> bool:
        """Whether the rows are those of a dated reference table."""
        return self.table.is_dated and not isinstance(self.form, HeldSpans)

    @property
    def limit(self) -> TimeLimit | None:
        """The limit at which the scan stops early, if its form has one."""
        match self.form:
            case LimitedRows(limit=limit) | WindowStates(limit=limit) | Reduction(source=TimeLimit() as limit):
                return limit
        return None

    @property
    def neighbors(self) -> RowsWithNeighbors | None:
        """The rows with neighbor columns that the scan returns or groups, if there are any."""
        rows = self.form.source if isinstance(self.form, Reduction) else self.form
        return rows if isinstance(rows, RowsWithNeighbors) else None

    @property
    def time(self) -> str:
        """The name of the time column in the plan."""
        return next(name for name, column in self.columns.items() if column.category is Category.TIME)

    @property
    def tags(self) -> list[str]:
        """The names of the tags in the plan."""
        return [name for name, column in self.columns.items() if column.category is Category.TAG]

    @property
    def fields(self) -> list[str]:
        """The names of the fields in the plan."""
        return [name for name, column in self.columns.items() if column.category is Category.FIELD]

    def category_of(self, name: str) -> Category | None:
        """Return the category of one of the scan's columns, and None for any other name."""
        column = self.columns.get(name)
        return None if column is None else column.category

    def is_time(self, name: str) -> bool:
        return self.category_of(name) is Category.TIME

    def is_label(self, name: str) -> bool:
        return self.category_of(name) in (Category.TAG, Category.ATTRIBUTE)

    def is_local(self, sql: Sql) -> bool:
        """Return whether an expression depends only on the current row of this scan."""
        return sql.reads_only(self.columns)

    def is_per_device(self, sql: Sql) -> bool:
        """Return whether an expression depends only on the tags and attributes of this scan."""
        return sql.is_portable and all(map(self.is_label, sql.columns))

    def within(self, low: int, high: int) -> ScanPlan:
        """Return a copy of the plan that reads only the rows in [low, high]."""
        return self.changed(low=max(self.low, low), high=min(self.high, high))

    def for_range(self, low: int, high: int) -> ScanPlan:
        """Return a copy of the plan for an execution that is limited to the times in [low, high]."""
        if not self.precedes_range:
            return self.within(low - self.margins[0], high + self.margins[1])
        return self.within(INT64_MIN, low - 1) if low > INT64_MIN else self.within(1, 0)

    def late(self, name: str) -> Late[Any]:
        """Return `low`, `high` or `choices` without pinning the literals from which it comes."""
        return vars(self)[name]

    def narrow(self, low: Late[int], high: Late[int]) -> None:
        self.low = derive(max, self.late("low"), low)
        self.high = derive(min, self.late("high"), high)

    def changed(self, **fields: Any) -> ScanPlan:
        """Return a copy with new values for some fields. Unlike `replace`, this pins nothing."""
        plan = object.__new__(ScanPlan)
        vars(plan).update(vars(self), **fields)
        return plan

    def test_devices(self, condition: Condition, *, is_optional: bool = False) -> None:
        """Read only the devices that satisfy a condition on their tags and attributes."""
        labels = {name: self.columns[name].name for name in condition.sql.columns}
        self.device_tests.append(DevicePredicate(condition, labels, is_optional))

    def choose(self, label: str, strings: Late[frozenset[str]]) -> None:
        """Read only the devices whose tag or attribute has one of these values."""
        self.choices = derive(lambda old, new: {**old, label: old.get(label, new) & new}, self.late("choices"), strings)
