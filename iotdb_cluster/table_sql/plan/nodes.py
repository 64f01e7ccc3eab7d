"""The relational operators of a plan.

Every column of a statement has a unique name, so an expression means the same wherever it is in the tree. Rules change
nodes in place.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from iotdb_cluster.table_sql.expressions.calls import Ranks, SqlAggregate
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.neighbor_rows import NeighborForm
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm
from iotdb_cluster.table_sql.expressions.picks import RowPick
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.expressions.variables import Late
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.scans import ScanPlan

EXPANSION = "expand sets"
TABLE_FUNCTION = "window table function"


class PlanNode:
    """An operator that produces rows."""

    __slots__ = ()

    def inputs(self) -> Sequence[PlanNode]:
        """Return the nodes whose rows it reads. One may refer to those before it, but not to those after it."""
        return ()

    def replace_inputs(self, replacement: Callable[[PlanNode], PlanNode]) -> None:
        """Replace each input with the result of a function of it."""

    def expressions(self) -> Iterable[Sql]:
        """Return the expressions that it evaluates."""
        return ()

    def new_columns(self) -> Collection[str]:
        """Return the names of the columns that it defines."""
        return ()

    def operations(self) -> Sequence[str]:
        """Return the names of what it does beyond filtering and computing columns."""
        return ()


@dataclass(eq=False, slots=True)
class UnaryNode(PlanNode):
    input: PlanNode

    def inputs(self) -> Sequence[PlanNode]:
        return (self.input,)

    def replace_inputs(self, replacement: Callable[[PlanNode], PlanNode]) -> None:
        self.input = replacement(self.input)


@dataclass(eq=False, slots=True)
class BinaryNode(PlanNode):
    left: PlanNode
    right: PlanNode

    def inputs(self) -> Sequence[PlanNode]:
        return self.left, self.right

    def replace_inputs(self, replacement: Callable[[PlanNode], PlanNode]) -> None:
        self.left = replacement(self.left)
        self.right = replacement(self.right)


def expressions_of(columns: Iterable[Sql | RowPick]) -> Iterator[Sql]:
    for column in columns:
        if isinstance(column, Sql):
            yield column
        else:
            yield from (*column.ranking.keys, column.ranking.filter, column.ranking.over, column.value)


@dataclass(eq=False, slots=True)
class TableRead(PlanNode):
    """The rows that a scan returns."""

    scan: ScanPlan

    def new_columns(self) -> Collection[str]:
        return self.scan.columns


class SingleRow(PlanNode):
    """The input of a SELECT without FROM."""

    __slots__ = ()


@dataclass(eq=False, slots=True)
class Values(PlanNode):
    """Rows that the query lists."""

    columns: Sequence[str]
    rows: Sequence[Sequence[Sql]]

    def expressions(self) -> Iterable[Sql]:
        return (cell for row in self.rows for cell in row)

    def new_columns(self) -> Collection[str]:
        return self.columns


@dataclass(eq=False, slots=True)
class Numbers(PlanNode):
    """The first `count` integers from 0, with which a table function repeats rows."""

    column: str
    count: int

    def new_columns(self) -> Collection[str]:
        return (self.column,)

    def operations(self) -> Sequence[str]:
        return (TABLE_FUNCTION,)


@dataclass(eq=False, slots=True)
class Filter(UnaryNode):
    """Keeps the rows that satisfy all conditions. One may exclude the rows for which a later one would fail."""

    conditions: list[Condition]

    def expressions(self) -> Iterable[Sql]:
        return (condition.sql for condition in self.conditions)


@dataclass(eq=False, slots=True)
class Compute(UnaryNode):
    """Adds columns that depend only on the current row."""

    columns: dict[str, Sql]
    operation: str = ""

    def expressions(self) -> Iterable[Sql]:
        return self.columns.values()

    def new_columns(self) -> Collection[str]:
        return self.columns

    def operations(self) -> Sequence[str]:
        return (self.operation,) if self.operation else ()


@dataclass(eq=False, slots=True)
class Expand(UnaryNode):
    """Adds columns one after another, and repeats a row for each value of those that return a set."""

    columns: dict[str, Sql]

    def expressions(self) -> Iterable[Sql]:
        return self.columns.values()

    def new_columns(self) -> Collection[str]:
        return self.columns

    def operations(self) -> Sequence[str]:
        return (EXPANSION,)


class LeadingRow(NamedTuple):
    """A window function whose result for all rows of a partition is `value` in the first one in this `order`."""

    order: Sequence[OrderTerm]
    value: Sql


class WindowColumn(NamedTuple):
    """An expression over the rows that have the same `partition` keys as the current one.

    If it is a single call, `ranks` are its function's and `order` the keys of its OVER. `frame` has the offsets
    of its first and last row, if they are fixed.
    """

    sql: Sql | RowPick
    partition: Sequence[SqlValue] = ()
    ranks: Ranks | None = None
    order: Sequence[OrderTerm] = ()
    frame: tuple[int, int] | None = None
    from_neighbors: NeighborForm | None = None
    leading: LeadingRow | None = None


@dataclass(eq=False, slots=True)
class Window(UnaryNode):
    """Adds columns that depend on other rows. With `sorted_by`, their functions get the rows in that order."""

    columns: dict[str, WindowColumn]
    operation: str = "window"
    sorted_by: Sequence[Sql] = ()

    def expressions(self) -> Iterable[Sql]:
        return *expressions_of(column.sql for column in self.columns.values()), *self.sorted_by

    def new_columns(self) -> Collection[str]:
        return self.columns

    def operations(self) -> Sequence[str]:
        return (self.operation,)


class AggregateStep(Enum):
    """What is left of an aggregation for the coordinator."""

    ALL = "aggregate"
    MERGE = "merge partial aggregates"
    NONE = ""  # each row of the scan is a whole group


@dataclass(eq=False, slots=True)
class Aggregate(UnaryNode):
    """Returns one row for each group of each grouping set.

    `keys` (by column name) and `calls` say what the query asks for. `key_sql`, `columns` and `windows` compute that
    from the input, so they change when a scan takes over a part. `masks` are the calls of `grouping`.
    """

    keys: Mapping[str, SqlValue]
    sets: Sequence[Collection[str]]
    calls: Sequence[SqlAggregate] = ()
    windows: Mapping[GroupWindow, str] = field(default_factory=dict)
    masks: Mapping[str, Sequence[str]] = field(default_factory=dict)
    step: AggregateStep = AggregateStep.ALL
    key_sql: dict[str, Sql] = field(init=False)
    columns: dict[str, Sql | RowPick] = field(init=False)

    def __post_init__(self) -> None:
        self.key_sql = {name: key.sql for name, key in self.keys.items()}
        self.columns = {call.column.name: call.pick or call.sql for call in self.calls}

    @property
    def has_subtotals(self) -> bool:
        return len(self.sets) > 1

    def expressions(self) -> Iterable[Sql]:
        windows = (window.sql() for window in self.windows)
        return *self.key_sql.values(), *expressions_of(self.columns.values()), *windows

    def new_columns(self) -> Collection[str]:
        return *self.keys, *self.columns, *self.masks

    def operations(self) -> Sequence[str]:
        return [name for name in ("grouping sets" if self.has_subtotals else "", self.step.value) if name]


@dataclass(eq=False, slots=True)
class GapFill(UnaryNode):
    """Adds the missing windows of [low, high] to each series of groups. The other `keys` identify a series."""

    window: str
    keys: Sequence[SqlValue]
    aggregates: Sequence[str]
    bins: Bins
    low: Late[int]
    high: Late[int]
    has_outer_groups: bool = False  # the input may have windows outside the range, which are kept
    fills_empty_input: bool = False

    def expressions(self) -> Iterable[Sql]:
        return ColumnRef(self.window), *(key.sql for key in self.keys), *map(ColumnRef, self.aggregates)

    def operations(self) -> Sequence[str]:
        return ("gap fill",)


@dataclass(eq=False, slots=True)
class Select(UnaryNode):
    """Computes `outputs` in place of the input's columns, and applies DISTINCT, ORDER BY, OFFSET and LIMIT.

    DuckDB moves no condition into a node that `is_barrier`. If it `keeps_order`, its outputs include the sort keys
    and device keys by which enclosing queries follow a series. If it `guards_rows`, no rule moves an expression that
    can fail into it either.
    """

    outputs: dict[str, SqlValue]
    order: Sequence[OrderTerm] = ()
    is_distinct: bool = False
    limit: int | None = None
    offset: int = 0
    is_barrier: bool = False
    keeps_order: bool = False
    guards_rows: bool = False

    @property
    def skips_rows(self) -> bool:
        return self.limit is not None or self.offset > 0

    def expressions(self) -> Iterable[Sql]:
        return *(value.sql for value in self.outputs.values()), *(key.sql for key in self.order)

    def new_columns(self) -> Collection[str]:
        return self.outputs

    def operations(self) -> Sequence[str]:
        used = {
            "distinct": self.is_distinct,
            "sort": self.order,
            "limit": self.limit is not None,
            "offset": self.offset,
            "barrier": self.guards_rows,
        }
        return [name for name, is_used in used.items() if is_used]


class JoinKind(Enum):
    """The kinds of join, by their SQL keywords."""

    CROSS = "CROSS"
    INNER = "INNER"
    LEFT = "LEFT"
    RIGHT = "RIGHT"
    FULL = "FULL"

    @property
    def keeps_left(self) -> bool:
        """Whether a left row without a match is returned."""
        return self in (JoinKind.LEFT, JoinKind.FULL)

    @property
    def keeps_right(self) -> bool:
        """Whether a right row without a match is returned."""
        return self in (JoinKind.RIGHT, JoinKind.FULL)


@dataclass(eq=False, slots=True)
class Join(BinaryNode):
    """Pairs the rows that satisfy all conditions. The right side may refer to columns of the left."""

    kind: JoinKind = JoinKind.CROSS
    conditions: Sequence[Condition] = ()

    def expressions(self) -> Iterable[Sql]:
        return (condition.sql for condition in self.conditions)

    def operations(self) -> Sequence[str]:
        return (f"{self.kind.value.lower()} join",)


class Comparison(NamedTuple):
    """A comparison of an expression over the left side of a join with one over the right side.

    `column` may name the column of which `right` is a conversion.
    """

    left: SqlValue
    symbol: str
    right: SqlValue
    column: str = ""


@dataclass(eq=False, slots=True)
class AsofJoin(BinaryNode):
    """Pairs each left row with the right rows of the nearest time: all if it `returns_ties`, and otherwise any one.

    Exactly one of `comparisons` is not an equality. Without ties, it can also keep the order of the left rows.
    If the query names a dated table as the right side, `versions` is its scan. Each null field of that then has the
    value from the earlier rows of its key, and NaN is null, so a rule must not leave out those rows.
    """

    kind: JoinKind
    comparisons: Sequence[Comparison]
    returns_ties: bool = True
    keeps_order: bool = False
    versions: ScanPlan | None = None
    tolerance: SqlValue | None = None  # a filter above applies it

    @property
    def is_hashed(self) -> bool:
        return self.versions is not None and self.versions.expects_few_versions

    def expressions(self) -> Iterable[Sql]:
        keys = () if self.versions is None else (*self.versions.tags, self.versions.time)
        return *(side.sql for each in self.comparisons for side in (each.left, each.right)), *map(ColumnRef, keys)

    def operations(self) -> Sequence[str]:
        return ("asof join by hash" if self.is_hashed else "asof join",)


@dataclass(eq=False, slots=True)
class SetOperation(BinaryNode):
    """A UNION, INTERSECT or EXCEPT. `columns` has the value of each column on either side."""

    operator: str
    columns: dict[str, tuple[SqlValue, SqlValue]]

    def expressions(self) -> Iterable[Sql]:
        return (value.sql for sides in self.columns.values() for value in sides)

    def new_columns(self) -> Collection[str]:
        return self.columns

    def operations(self) -> Sequence[str]:
        return (self.operator.lower(),)


@dataclass(eq=False, slots=True)
class Recursion(UnaryNode):
    """Repeats its input, a union whose right side reads the rows of the previous round as `name`."""

    name: str

    def operations(self) -> Sequence[str]:
        return (EXPANSION,)  # the inputs do not bound the number of rows


@dataclass(eq=False, slots=True)
class With(BinaryNode):
    """Returns the rows of `right`, which reads those of `left` as `name`."""

    name: str
    is_materialized: bool


@dataclass(eq=False, slots=True)
class SharedRead(PlanNode):
    """The rows that a `With` or `Recursion` provides as `name`. `columns` maps new names to theirs."""

    name: str
    columns: dict[str, Sql]

    def expressions(self) -> Iterable[Sql]:
        return self.columns.values()

    def new_columns(self) -> Collection[str]:
        return self.columns


def subtree(root: PlanNode) -> Iterator[PlanNode]:
    """Yield a node and all below it, without the subqueries of their expressions."""
    pending = [root]
    while pending:
        yield (node := pending.pop())
        pending += node.inputs()


def defined_columns(root: PlanNode) -> set[str]:
    """Return the names of the columns that a node and those below it define."""
    return {name for node in subtree(root) for name in node.new_columns()}
