"""Checks the joins of a materialized view against the list of safe shapes, and describes what each one reads."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, unite
from iotdb_cluster.table_sql.bind.queries import BoundQuery
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.nodes import Compare
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql
from iotdb_cluster.table_sql.expressions.types import STRING_TYPES
from iotdb_cluster.table_sql.plan.nodes import AsofJoin, Join, JoinKind, PlanNode, TableRead
from iotdb_cluster.table_sql.plan.scans import ScanPlan, SystemRows
from iotdb_cluster.table_sql.views.windows import RollupWindows
from iotdb_cluster.tables.catalog import UNNAMED_PREFIX, Table, ViewSource
from iotdb_cluster.tables.errors import semantic_error

JOINS_MAX = 6
UNLIMITED = INT64_MAX - INT64_MIN  # a margin that reaches all times from any time


@dataclass(frozen=True, slots=True)
class JoinedTable:
    """A table that a view joins to its first one.

    A row of it matches only rows of the first table whose labels have the values of its tags: `equal_labels` has the
    id of such a label for the ids of some tags. A row at the time t matches those in its `windows`, or else from t on
    for the duration `lasts`. A fact lasts that much longer than until the next one.

    A range of whole windows of the view needs its rows within the `margins` before and after that range. Of a
    reference table, it needs the keys, their periods and the columns `value_ids`.

    `equal_columns` is like `equal_labels` for the columns of reference tables that are joined before it, by their ids.
    """

    table: Table
    source: ViewSource
    equal_labels: Mapping[int, int]
    equal_columns: Mapping[int, Mapping[int, int]]
    value_ids: frozenset[int]
    margins: tuple[int, int] = (0, 0)
    windows: RollupWindows | None = None
    lasts: int = 0

    def read_range(self, low: int, high: int) -> tuple[int, int]:
        return max(INT64_MIN, low - self.margins[0]), min(INT64_MAX, high + self.margins[1])

    def matching_times(self, times: Intervals) -> Intervals:
        """Return the times of the first table that the rows or the facts at these times can match."""
        if self.windows is not None:
            return self.windows.covering(times)
        return unite([((low, min(INT64_MAX, high + self.lasts)),) for low, high in times])

    def affected_times(self, changed: Intervals) -> Intervals:
        """Return the times of the first table that a change of the stored rows at these times can affect."""
        if changed and self.table.is_reference:
            return ((changed[0][0], INT64_MAX),) if self.table.is_dated else ALL_TIME
        return self.matching_times(changed)


@dataclass(frozen=True, slots=True)
class JoinedReads:
    """A `PlanExtension` that lets the joined tables be read beyond the time range of an execution.

    It has the `margins` of each one, or None if the reader has selected its rows in memory, as its `system_rows`.
    """

    margins: tuple[tuple[int, int] | None, ...]

    def __call__(self, _workspace: Workspace, query: BoundQuery) -> BoundQuery:
        for scan, margins in zip(query.plan.scans()[1:], self.margins, strict=True):
            if margins is None:
                scan.form = SystemRows()
            else:
                scan.margins = margins
        return query


def joined_tables(
    workspace: Workspace, query: BoundQuery, windows: Bins, aliases: Sequence[str]
) -> tuple[JoinedTable, ...]:
    """Describe the joins of a view with these windows. Raises CallerError unless each has a safe shape.

    `aliases` are the names by which the query's expressions refer to its tables.
    """
    first, *scans = query.plan.scans()
    if len(scans) > JOINS_MAX:
        raise semantic_error(
            f"a materialized view can join at most {JOINS_MAX} tables: join some in a view of their own"
        )
    nodes = query.plan.bottom_up()
    joins = {
        node.right.scan: node
        for node in nodes
        if isinstance(node, Join | AsofJoin) and isinstance(node.right, TableRead)
    }
    labels = {name: column.id for name, column in first.columns.items() if first.is_label(name)}
    written = {table.id: name for name, table in query.tables.items()}
    found: list[JoinedTable] = []
    for scan in scans:
        table = scan.table
        if scan not in joins:
            raise semantic_error("the joins of a materialized view cannot be nested: write them one after another")
        if table.id in (first.table.id, *(other.table.id for other in found)):
            raise _refusal(table, "twice", "make one of the two a materialized view of its own, and join that")
        if table.is_system or not table.has_storage:
            raise _refusal(table, "directly", "define a materialized view of it, and join that")

        shape = _JoinShape(workspace, first, scan, joins[scan], (aliases[0], aliases[len(found) + 1]))
        labels |= {name: labels[other.name] for name, other in shape.equalities if other.name in labels}
        equal_labels = {scan.columns[name].id: labels[name] for name in scan.tags if name in labels}
        equal_columns = {other.table.id: shape.equal_texts(other) for other in scans if other.table.is_reference}
        read = _read_columns(nodes, scan)
        columns = tuple((column.name, column.id) for name, column in scan.columns.items() if name in read)
        database, name = written[table.id]
        source = ViewSource(table.database, table.id, columns, database or "", name)
        values = _read_columns([node for node in nodes if node is not joins[scan] or not table.is_dated], scan)
        value_ids = frozenset(scan.columns[name].id for name in values)
        found.append(shape.described(JoinedTable(table, source, equal_labels, equal_columns, value_ids), windows))
    return tuple(found)


def _read_columns(nodes: Sequence[PlanNode], scan: ScanPlan) -> set[str]:
    return {name for node in nodes for sql in node.expressions() for name in sql.columns if name in scan.columns}


def _refusal(table: Table, how: str, advice: str) -> CallerError:
    return semantic_error(f"a materialized view cannot join '{table.full_name}' {how}: {advice}")


class _JoinShape:
    """One join, whose right side is a scan. `equalities` equate columns of that with expressions over the left side."""

    def __init__(
        self, workspace: Workspace, first: ScanPlan, scan: ScanPlan, node: Join | AsofJoin, aliases: tuple[str, str]
    ) -> None:
        self._a, self._b = map(sql_name, aliases)
        self._bins = workspace.time_keys.bins
        self._first, self._scan, self._node = first, scan, node
        self._table = scan.table
        self._time = ColumnRef(first.time)
        self.equalities = [
            (own.name, other)
            for own, other in self._equal_sides()
            if own.name in scan.columns and scan.columns.keys().isdisjoint(other.columns)
        ]

    def _equal_sides(self) -> Iterator[tuple[Sql, Sql]]:
        if isinstance(self._node, AsofJoin):
            yield from ((each.right.sql, each.left.sql) for each in self._node.comparisons if each.symbol == "=")
            return
        for test in (condition.sql for condition in self._node.conditions):
            if isinstance(test, Compare) and test.symbol == "=":
                yield from ((test.left, test.right), (test.right, test.left))

    def equal_texts(self, other: ScanPlan) -> dict[int, int]:
        """Return, by the ids of some tags, the id of the string column of another scan that each one equals."""
        texts = {name: column.id for name, column in other.columns.items() if column.type in STRING_TYPES}
        pairs = ((name, value.name) for name, value in self.equalities if name in self._scan.tags)
        return {self._scan.columns[name].id: texts[equal] for name, equal in pairs if equal in texts}

    def _example(self, *last: str, view: str = "") -> str:
        """Return the end of a join that equates all tags, or those that a `view` shares with the first table."""
        own, a, b = self._first.table.by_name, self._a, self._b
        tags = [tag.name for tag in self._table.tags if not tag.name.startswith(UNNAMED_PREFIX)]
        sides = ((sql_name(tag), tag in own) for tag in tags if tag in own or not view)
        tests = [f"{b}.{tag} = {f'{a}.{tag}' if is_shared else '...'}" for tag, is_shared in sides]
        return f"{sql_name(view or self._table.name)} {b} ON {' AND '.join([*tests, *last]) or 'true'}"

    def _require_windows(self, windows: Sequence[int]) -> None:
        """Refuse to match the rows of a materialized view with other windows, most of which would find none."""
        if (own := self._table.derivation) is not None and self._table.has_windows and own.windows != windows:
            raise _refusal(
                self._table,
                "by other windows than its own",
                f"compare its time with the same window of the first table's time, in its time zone {own.zone}. "
                f"SHOW CREATE MATERIALIZED VIEW {self._table.sql_name} has that window",
            )

    def described(self, joined: JoinedTable, windows: Bins) -> JoinedTable:
        """Return a joined table with the times that it matches. Raises CallerError unless the shape is safe."""
        node, table = self._node, self._table
        if table.is_undated:
            if isinstance(node, AsofJoin) or node.kind not in (JoinKind.INNER, JoinKind.LEFT):
                raise _refusal(table, "with this kind of join", f"write LEFT JOIN {self._example()}")
            return replace(joined, margins=(UNLIMITED, UNLIMITED))
        if isinstance(node, AsofJoin) or table.is_dated:
            return self._as_of(joined)

        view, window = f"{table.name}_hourly", f"date_bin(1h, {self._a}.{sql_name(self._first.table.time.name)})"
        advice = (
            f"aggregate it in a materialized view such as {sql_name(view)}, by hour and by the tags that both tables "
            f"have, and write LEFT JOIN {self._example(f'{self._b}.time = {window}', view=view)}"
        )
        if node.kind not in (JoinKind.INNER, JoinKind.LEFT):
            raise _refusal(table, "with this kind of join", advice)
        self._require_tags(advice)
        for other in (other for name, other in self.equalities if name == self._scan.time):
            if other == self._time:
                if self._first.table.has_windows and self._first.table.derivation:
                    self._require_windows(self._first.table.derivation.windows)
                return joined
            if (bins := self._bins.get(other)) is not None and bins.source == self._time:
                self._require_windows(RollupWindows(bins).signature())
                margin = 0 if bins == windows else bins.longest
                # When the clocks go back, the label of a local window can follow some of its rows.
                margins = margin, 0 if bins.width else margin
                source = structs.replace(joined.source, reach=margin)
                return replace(joined, source=source, margins=margins, windows=RollupWindows(bins))
        raise _refusal(table, "unless its time equals that of the first table, or a window of that", advice)

    def _as_of(self, joined: JoinedTable) -> JoinedTable:
        node, table = self._node, self._table
        since = "..." if table.time.name.startswith(UNNAMED_PREFIX) else sql_name(table.time.name)
        example = self._example(f"{self._a}.{sql_name(self._first.table.time.name)} >= {self._b}.{since}")
        advice = f"write ASOF LEFT JOIN {example}"
        if not table.is_dated:
            advice = f"write ASOF (TOLERANCE 10m) JOIN {example}, or keep these facts in a reference table"
        if not isinstance(node, AsofJoin):
            raise _refusal(table, "with a plain join, which repeats each row for every version of its key", advice)
        self._require_tags(advice)
        (nearest,) = (each for each in node.comparisons if each.symbol != "=")
        if (nearest.left.sql, nearest.symbol[0], nearest.right.name) != (self._time, ">", self._scan.time):
            raise _refusal(table, "by anything but its last row up to the time of the first table", advice)
        if any(name not in self._scan.tags for name in _read_columns([node], self._scan) - {self._scan.time}):
            raise _refusal(table, "by a field or attribute", f"{advice}. Test other columns in WHERE")
        if table.is_dated:
            return replace(joined, margins=(UNLIMITED, 0), lasts=int(nearest.symbol == ">"))
        if node.tolerance is None or not node.tolerance.is_constant:
            raise _refusal(table, "without a TOLERANCE, because each of its rows could last forever", advice)
        lasts = max(0, node.tolerance.constant)
        return replace(joined, source=structs.replace(joined.source, reach=lasts), margins=(lasts, 0), lasts=lasts)

    def _require_tags(self, advice: str) -> None:
        equated = {name for name, _ in self.equalities}
        if missing := [self._scan.columns[name].name for name in self._scan.tags if name not in equated]:
            named = "its new tag" if missing[0].startswith(UNNAMED_PREFIX) else f"its tag '{missing[0]}'"
            raise _refusal(self._table, f"without an equality on {named}", advice)
