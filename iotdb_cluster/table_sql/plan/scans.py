"""The scan plans of a translated query, one per table reference, with the work that is pushed into them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.requests import Needs
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm
from iotdb_cluster.table_sql.expressions.picks import RowPick
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.tree import EMPTY, Sql
from iotdb_cluster.table_sql.expressions.variables import Late, LateField, derive
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.scans.fragments import Fragment, NeighborColumn
from iotdb_cluster.tables.scans.value_tests import RowFilter

FRAGMENT_CHARS_MAX = 65_536  # limits conditions and aggregates separately; DuckDB parses them for each run
END_SPAN_S = 86_400
ROWS_EACH_MAX = 100_000  # a larger limit is not applied to each device


@dataclass(frozen=True, slots=True)
class DevicePredicate:
    """A condition on tags and attributes. `labels` maps the columns of the condition to their names in the table.

    One that `is_optional` is applied again later, and is skipped if it fails for any device. `sql` is generated last.
    """

    condition: Condition
    labels: dict[str, str]
    is_optional: bool = False
    sql: str = ""


@dataclass(slots=True)
class Reduction:
    """The GROUP BY that a fragment applies per group of devices. `keys` and `aggregates` map SQL to column names."""

    keys: dict[Sql, str] = field(default_factory=dict)
    aggregates: dict[Sql | RowPick, str] = field(default_factory=dict)
    types: dict[str, ClientType] = field(default_factory=dict)
    sent_as_text: dict[str, str] = field(default_factory=dict)  # the DuckDB types of columns that cannot be stored


@dataclass(slots=True)
class NeighborPlan:
    """The `columns` that a fragment reads from neighboring rows with the same `partition` labels.

    Only rows that pass `filters` take part. `operands` maps the expressions that they read to column names.
    """

    filters: list[Condition]
    partition: list[str] = field(default_factory=list)
    operands: dict[Sql, str] = field(default_factory=dict)
    columns: list[NeighborColumn] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class TimeLimit:
    """A LIMIT pushed into a scan: only the oldest or newest `rows` rows and their ties are needed.

    With `bins`, it needs that many groups, which differ in the scan's column `window` or in one of the `labels`.
    """

    rows: int
    newest: bool
    per_second: int
    bins: Bins | None = None
    window: str = ""
    labels: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class TopRows:
    """A LIMIT pushed into a fragment: each run returns its first `rows` rows in this order."""

    order: Sequence[OrderTerm]
    rows: int


@dataclass(frozen=True, slots=True)
class NearestRows:
    """Lookups of each device's last row at or before some times if `newest`, and otherwise its first at or after them.

    `times` ascend. Unless they `are_all`, they are only the first and the last. `labels` has, by tag or attribute, the
    value of the devices to look up at each time. With a `field`, the nearest row in which that is not null is needed
    too. If the lookup `is_equal`, only rows at these very times are.
    """

    times: Sequence[int]
    newest: bool
    are_all: bool
    labels: Sequence[tuple[str, Sequence[str | None]]] = ()
    field: str = ""
    is_equal: bool = False


@dataclass(slots=True)
class StateScanPlan:
    """A scan that returns the aggregation states of plain columns, by group of devices and window.

    `columns` maps names in the SQL to the columns of an `AggregateScan`, or of a `LatestScan` if it has `ends`. The
    time column is named `time`, and holds any time within the row's window and the scan's range.

    `key` is the SQL of the windows' label, if that is the query's only time key. For calendar windows, the scan then
    returns the label in the column `label`.
    """

    time: str
    bins: Bins | None
    fields: dict[str, Needs] = field(default_factory=dict)
    columns: dict[str, str] = field(default_factory=dict)
    ends: tuple[str, ...] = ()
    key: Sql = EMPTY
    label: str = ""

    @property
    def merges_devices(self) -> bool:
        """Whether the devices that agree in all labels that the query reads share their rows.

        The query breaks ties between the first or last values of devices by value, which aggregation states do not.
        """
        return not self.ends and not any(Needs.ENDS in needs for needs in self.fields.values())


@dataclass(eq=False)
class ScanPlan:
    """The scan for one table reference. It must apply the time range, `choices`, `device_tests` and `filters` exactly.

    `columns` are by their names in the plan. `choices` are the possible values of tags and attributes, and
    `device_tests` other conditions on them. For `rows_each` and `rows_max`, see `scans.RowScan`.
    A scan that `precedes_range` reads the rows before the time range of an execution, instead of those within it.
    `fragment` is built last, from `neighbors`, `filters`, `bounds`, `top` and `reduction`; it excludes `partials`.
    """

    number: int
    table: Table
    columns: dict[str, TableColumn]
    low: LateField[int] = LateField(lambda: INT64_MIN)  # noqa: RUF009
    high: LateField[int] = LateField(lambda: INT64_MAX)  # noqa: RUF009
    choices: LateField[Mapping[str, frozenset[str]]] = LateField(dict)  # noqa: RUF009
    device_tests: list[DevicePredicate] = field(default_factory=list)
    precedes_range: bool = False
    nearest: NearestRows | None = None
    rows_each: int = 0
    end_span: int = 0  # if set, the length of the time range in which to look for those rows first
    rows_max: int = 0
    limit: TimeLimit | None = None
    top: TopRows | None = None
    bounds: dict[str, Late[tuple[float, float]]] = field(default_factory=dict)
    filters: list[Condition] = field(default_factory=list)
    row_filter: Late[RowFilter] | None = None  # equals `filters`, if the fragment does nothing else
    partials: StateScanPlan | None = None
    is_unordered: bool = False  # the rows may come in storage's order, which is cheaper for many
    batch_labels: frozenset[str] = frozenset()  # by which a stage may divide the devices, even if nothing reads them
    required_labels: Sequence[str] = ()  # the scan is declined if any is null for one of its devices
    neighbors: NeighborPlan | None = None
    reduction: Reduction | None = None
    fragment: Fragment | None = None
    compute_rows: Callable[[Sequence[str]], pa.Table] | None = None  # returns columns of a PostgreSQL system table

    @property
    def name(self) -> str:
        """The name by which the generated SQL reads the scan."""
        return f"input{self.number}"

    @property
    def is_stored(self) -> bool:
        """Whether the rows come from the data groups. No work can be pushed into the scan of a system table."""
        return not self.table.is_system and self.compute_rows is None

    @property
    def returns_plain_rows(self) -> bool:
        """Whether it returns stored rows, and neither aggregates nor limits them."""
        return self.is_stored and not (self.partials or self.reduction or self.rows_each or self.limit or self.top)

    @property
    def is_divisible(self) -> bool:
        """Whether it is cheap to read a few devices at a time, and gives the same rows."""
        is_limited = self.rows_each or self.rows_max or self.limit or self.top or (self.partials and self.partials.ends)
        return self.is_stored and not (is_limited or self.nearest or self.neighbors or self.reduction)

    @property
    def returns_all_rows(self) -> bool:
        """Whether it returns each stored row that passes its conditions."""
        return self.is_divisible and self.partials is None

    @property
    def time(self) -> str:
        """The name of the time column in the plan."""
        return next(name for name, column in self.columns.items() if column.category is Category.TIME)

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
            return self.within(low, high)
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
