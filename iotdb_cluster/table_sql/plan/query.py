"""The plan of a whole statement, with the probes that narrow its scans and the stages that run on a few devices."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.table_sql.expressions.temporal.keys import TimeKeys
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import Type
from iotdb_cluster.table_sql.expressions.values import ColumnNames, SqlValue
from iotdb_cluster.table_sql.expressions.variables import Late
from iotdb_cluster.table_sql.plan.nodes import PlanNode, SharedRead, TableRead, subtree
from iotdb_cluster.table_sql.plan.operators import DirectPlan
from iotdb_cluster.table_sql.plan.programs import TableProgram
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.table_sql.plan.subqueries import Subqueries

PROBED = "probed"  # the column of a probe's values
PROBED_END = "probed_end"  # and of the ends of its windows
PROBED_VALUES_MAX = tunable(10_000, tests=(3,))  # more strings do not narrow a scan, and more times only by their range
LOOKED_UP_ROWS_MAX = tunable(50_000, tests=(3,))  # the same for lookups of one row, each with the keys of its devices

type Division = Mapping[str, Sequence[str]]
"""The labels by which some scans are divided, by the name of the scan. The labels in the same position are equal."""


class Lookup(NamedTuple):
    """The number of nearest `rows` that matter. With a `field`, so does the nearest one in which that is not null."""

    rows: int = 1
    field: str = ""


class WindowEnd(NamedTuple):
    """The comparison `time symbol value` with values of a `type`."""

    symbol: str
    type: Type


@dataclass(frozen=True, slots=True, eq=False)
class Probe:
    """A row of the scan `target` is needed only if `column symbol value` holds for one of the values of a query.

    `column` is the time, a tag or an attribute, by its name in the table. The values have this `type`, and come from
    the scans in `inputs`. The target waits for a probe that `is_awaited`; any other runs only if the target turns out
    to be large. With a `lookup`, only each device's rows with the nearest times to each value are needed. With an
    `end`, the same row of the query has a second value, which bounds the time from above. In both cases the query also
    has a column for each of the `keys`, the tags or attributes that a device must match. A probe that `is_exact` has at
    most one value, and replaces the query's own comparison.
    """

    target: str
    column: str
    symbol: str
    type: Type
    inputs: frozenset[str]
    is_awaited: bool = False
    lookup: Lookup | None = None
    end: WindowEnd | None = None
    keys: tuple[str, ...] = ()
    is_exact: bool = False

    @property
    def values_max(self) -> int:
        """The most rows of a result that narrows the scan."""
        return LOOKED_UP_ROWS_MAX if self.keys and self.lookup and self.lookup.rows == 1 else PROBED_VALUES_MAX


@dataclass(frozen=True, slots=True, eq=False)
class Stage:
    """A subtree that reads the scans `inputs`, and returns `columns` under its `name`.

    Under each of its `divisions`, its rows are those of separate runs for each value of the labels. Each run gets all
    rows of the scans that are not divided.
    """

    name: str
    inputs: frozenset[str]
    columns: Sequence[str]
    divisions: Sequence[Division]


class Fallbacks(NamedTuple):
    """What an earlier attempt to run a query found unsuitable for the data."""

    uses_states: bool = True
    unreduced: frozenset[str] = frozenset()  # the scans that were declined, and must return their rows
    resolves_bounds: bool = True  # whether probes may be exact


NO_FALLBACKS = Fallbacks()


@dataclass(slots=True)
class QueryPlan:
    """A tree of relations, and what binding has learned about its expressions.

    `results` are the columns of `root`, converted for the client if `converts_results`. With `direct`, the query
    may not need DuckDB. `probes` have the queries for their values. `lookups` has the scans of which only the newest
    (True) or oldest rows that pass a comparison of times matter.
    """

    root: PlanNode
    results: Sequence[SqlValue]
    converts_results: bool
    subqueries: Subqueries
    names: ColumnNames
    time_keys: TimeKeys
    calendar: Calendar
    now: Late[int]
    view_calendars: Sequence[Calendar] = ()
    fallbacks: Fallbacks = NO_FALLBACKS
    direct: Late[DirectPlan] | None = None
    program: Late[TableProgram] | None = None
    program_tests: Sequence[Sql] = ()  # its conditions on tags and attributes
    probes: dict[Probe, PlanNode] = field(default_factory=dict)
    lookups: dict[tuple[ScanPlan, bool], Lookup] = field(default_factory=dict)
    stages: dict[PlanNode, Stage] = field(default_factory=dict)  # by their roots

    def top_down(self) -> Iterator[PlanNode]:
        """Yield all nodes, each before those whose columns it reads. The caller may change the current node."""
        return self.subqueries.walk(self.root)

    def bottom_up(self) -> list[PlanNode]:
        return list(self.top_down())[::-1]

    def replace_nodes(self, replacement: Callable[[PlanNode], PlanNode]) -> None:
        """Replace each node that is the input of another with the result of a function of it, from the bottom up."""
        for node in self.bottom_up():
            node.replace_inputs(replacement)

    def scans(self) -> list[ScanPlan]:
        """Return the scans in the order in which the query mentions their tables."""
        scans = (node.scan for node in self.top_down() if isinstance(node, TableRead))
        return sorted(scans, key=lambda scan: scan.number)

    def used_columns(self) -> set[str]:
        """Return the names of the columns that the coordinator's expressions read."""
        return {name for node in self.top_down() for sql in node.expressions() for name in sql.columns}

    def columns_read_above(self, root: PlanNode) -> set[str]:
        """Return the columns that the other nodes of the same query or subquery read."""
        for top in (self.root, *(each.root for node in self.top_down() for each in self.subqueries.of(node))):
            if root in (nodes := set(subtree(top))):
                break
        nodes.difference_update(subtree(root))
        # A subquery that has become a join reads more columns than its reference lists.
        roots = [each.root for node in nodes for each in self.subqueries.of(node) if not each.renamings]
        nodes.update(node for each in roots for node in self.subqueries.walk(each))
        return {name for node in nodes for sql in node.expressions() for name in sql.columns}

    def is_correlated(self, root: PlanNode) -> bool:
        """Return whether a part of the plan reads columns of an enclosing query, or of the left side of a join."""
        inside = list(self.subqueries.walk(root))
        outer = {name for node in self.top_down() for name in node.new_columns()}
        outer.difference_update(name for node in inside for name in node.new_columns())
        reads = (sql for node in inside if not isinstance(node, SharedRead) for sql in node.expressions())
        return any(name in outer for sql in reads for name in sql.columns)

    def subquery_holders(self) -> dict[PlanNode, PlanNode]:
        """Map the root of each subquery to the node that evaluates it, if only one does and renames nothing."""
        holders: dict[PlanNode, PlanNode] = {}
        excluded = set()
        for node in self.top_down():
            for subquery in self.subqueries.of(node):
                if holders.setdefault(subquery.root, node) is not node or subquery.renamings:
                    excluded.add(subquery.root)
        return {root: holder for root, holder in holders.items() if root not in excluded}

    def operations(self) -> list[str]:
        """Return the distinct names of what the coordinator does, from the bottom up."""
        names = []
        for node in self.bottom_up():
            names += ["subquery"] if self.subqueries.of(node) else []
            names += node.operations()
        return list(dict.fromkeys(names))
