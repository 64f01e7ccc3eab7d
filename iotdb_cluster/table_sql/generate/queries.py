"""Writes the query that DuckDB runs on the coordinator."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import count
from typing import Any, NamedTuple

from iotdb_cluster.table_sql.errors import too_complex
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.ordering import order_by
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Leaf, Sql, joined
from iotdb_cluster.table_sql.expressions.types import INSTANTS, NUMERIC
from iotdb_cluster.table_sql.expressions.values import SQL_CHARS_MAX, SqlValue, comparison_key
from iotdb_cluster.table_sql.expressions.variables import Late, derive, late_dict
from iotdb_cluster.table_sql.generate.expressions import ExpressionWriter
from iotdb_cluster.table_sql.generate.versions import filled_versions, hashed_versions
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AggregateStep,
    AsofJoin,
    Compute,
    Expand,
    Filter,
    GapFill,
    Join,
    JoinKind,
    Numbers,
    PlanNode,
    Recursion,
    Select,
    SetOperation,
    SharedRead,
    SingleRow,
    TableRead,
    Values,
    Window,
    With,
    expressions_of,
)
from iotdb_cluster.table_sql.plan.query import PROBED, PROBED_END, PROBED_VALUES_MAX, Probe, QueryPlan, Stage
from iotdb_cluster.table_sql.plan.scans import Reduction
from iotdb_cluster.table_sql.plan.subqueries import Subquery

BULK_CHARS_PER_CODE_CHAR = 12  # this much data needs as much memory as one character of an expression


class QuerySql(NamedTuple):
    """The text of a query, its length without long literals, and what its `ExpressionWriter` recorded."""

    text: Late[str]
    code_chars: int
    vector_count: int
    regions: frozenset[str]


class StageSql(NamedTuple):
    """The query of a stage for any input, and a perhaps faster one for an input that fits in memory."""

    general: str
    in_memory: str


class StagedSql(NamedTuple):
    """A `main` query that reads each of the `stages` by its name."""

    main: str
    stages: Mapping[Stage, StageSql]

    def with_stages(self, stages: Sequence[Stage]) -> str:
        """Return the main query with the definitions of those stages that are not its inputs."""
        definitions = ", ".join(f"{each.name} AS NOT MATERIALIZED ({self.stages[each].general})" for each in stages)
        return f"(WITH {definitions} SELECT * FROM {self.main})" if stages else self.main


def staged_sql(plan: QueryPlan) -> Late[StagedSql] | None:
    """Return the SQL of a plan in stages, if it has any."""
    stages = {}
    for root, stage in plan.stages.items():
        select = f"SELECT {', '.join(stage.columns) or 'true'} FROM "
        writers = _Writer(plan), _Writer(plan, in_memory=True)
        stages[stage] = derive(StageSql, *(writer.finish(select + writer.relation(root)) for writer in writers))
    return derive(StagedSql, query_sql(plan, plan.stages).text, late_dict(stages)) if stages else None


def query_sql(plan: QueryPlan, stages: Mapping[PlanNode, Stage] | None = None) -> QuerySql:
    """Return the SQL of a plan, which reads each scan and stage by its name. Raises CallerError if it is too long."""
    writer = _Writer(plan, stages)
    sql = writer.relation(plan.root)
    if plan.converts_results:
        sql = f"(SELECT {writer.expression(joined(plan.results))} FROM {sql})"
    code_chars = len(sql) - writer.string_chars + writer.bulk_chars // BULK_CHARS_PER_CODE_CHAR
    return QuerySql(writer.finish(sql), code_chars, writer.vector_count, frozenset(writer.regions))


def probe_sql(plan: QueryPlan, probe: Probe) -> Late[str]:
    writer = _Writer(plan)
    return writer.finish(_probe_query(probe, writer.relation(plan.probes[probe])))


def _probe_query(probe: Probe, values: str) -> str:
    """Return a query for a probe's distinct strings, or for the least and the greatest of its times.

    For a `lookup`, the query lists the distinct times with their number, or only the two if they are too many.
    With `keys`, it lists their distinct combinations with the times. An exact probe returns its only value. One
    with an `end` lists its distinct windows, each followed by the least start and the greatest end of all.
    """
    if probe.is_exact:
        return f"SELECT {PROBED} FROM {values}"
    distinct = f"SELECT DISTINCT * FROM {values} WHERE {PROBED} IS NOT NULL"
    if probe.end is not None:
        extent = f"min({PROBED}) OVER (), max({PROBED_END}) OVER ()"
        return f"SELECT *, {extent} FROM ({distinct} AND {PROBED_END} IS NOT NULL) LIMIT {PROBED_VALUES_MAX + 1}"
    if probe.keys:
        return f"{distinct} ORDER BY 1 LIMIT {probe.values_max + 1}"
    if probe.lookup is not None:
        is_listed = f"total <= {PROBED_VALUES_MAX} OR row_number() OVER (ORDER BY {PROBED}) IN (1, total)"
        return f"SELECT {PROBED}, count(*) OVER () AS total FROM ({distinct}) QUALIFY {is_listed} ORDER BY 1"
    if probe.type in INSTANTS:
        return f"SELECT min({PROBED}), max({PROBED}) FROM {values}"
    return f"{distinct} LIMIT {PROBED_VALUES_MAX + 1}"


class _Writer(ExpressionWriter):
    """Writes the SQL of nodes. The method for each kind of node returns a relation that can follow FROM."""

    def __init__(
        self, plan: QueryPlan, stages: Mapping[PlanNode, Stage] | None = None, *, in_memory: bool = False
    ) -> None:
        super().__init__(defers=True)
        self._plan = plan
        self._stages = stages or {}
        self._in_memory = in_memory
        self._renamings: Sequence[Mapping[Sql, Sql]] = ()  # of the subqueries that enclose the current node
        self._numbers = count()
        self._expression_chars = 0

    def relation(self, node: PlanNode) -> str:
        if node in self._stages:
            return self._stages[node].name
        sql: str = _WRITERS[type(node)](self, node)
        if len(sql) > SQL_CHARS_MAX:
            raise too_complex()
        return sql

    def expression(self, sql: Sql) -> str:
        """Return an expression with the SQL of its subqueries."""
        self._expression_chars += sql.size
        if self._expression_chars > SQL_CHARS_MAX:  # repeated subqueries can multiply
            raise too_complex()
        for renaming in self._renamings:
            sql = sql.replaced(renaming)
        return self._text(sql)

    def _leaf(self, leaf: Leaf) -> str:
        return self._subquery(leaf) if isinstance(leaf, Subquery) else super()._leaf(leaf)

    def _subquery(self, subquery: Subquery) -> str:
        enclosing = self._renamings
        self._renamings = (*subquery.renamings, *enclosing)
        sql = self.relation(subquery.root)
        self._renamings = enclosing
        return sql

    def _list(self, columns: Mapping[str, Sql]) -> str:
        """Return the entries of a select list."""
        return ", ".join(f"{self.expression(sql)} AS {name}" for name, sql in columns.items()) or "NULL"

    def _clauses(self, node: PlanNode) -> str:
        """Return the FROM and WHERE clauses that give the rows of a node."""
        conditions: list[str] = []
        while isinstance(node, Filter) and node not in self._stages:
            conditions[:0] = [self.expression(condition.sql) for condition in node.conditions]
            node = node.input
        return f"FROM {self.relation(node)}" + (f" WHERE {' AND '.join(conditions)}" if conditions else "")

    def table_read(self, node: TableRead) -> str:
        scan = node.scan
        if not isinstance(scan.form, Reduction) or not scan.form.sent_as_text:
            return scan.name
        decoded = (f"CAST({name} AS {kind}) AS {name}" for name, kind in scan.form.sent_as_text.items())
        return f"(SELECT * REPLACE ({', '.join(decoded)}) FROM {scan.name})"

    def values(self, node: Values) -> str:
        rows = ", ".join(f"({', '.join(map(self.expression, row))})" for row in node.rows)
        return f"(SELECT * FROM (VALUES {rows}) AS cells({', '.join(node.columns)}))"

    def shared_read(self, node: SharedRead) -> str:
        return f"(SELECT {self._list(node.columns)} FROM {node.name})"

    def filter(self, node: Filter) -> str:
        return f"(SELECT * {self._clauses(node)})"

    def compute(self, node: Compute) -> str:
        return f"(SELECT *, {self._list(node.columns)} {self._clauses(node.input)})"

    def expand(self, node: Expand) -> str:
        clauses = self._clauses(node.input)
        for name, sql in node.columns.items():
            clauses = f"FROM (SELECT *, {self._list({name: sql})} {clauses})"
        return clauses.removeprefix("FROM ")

    def window(self, node: Window) -> str:
        clauses, columns = self._clauses(node.input), {name: column.sql for name, column in node.columns.items()}
        if not node.sorted_by:
            return f"({self.select_with_picks(['*'], columns, clauses)})"
        # OFFSET keeps the sort, and keeps the conditions of enclosing queries from removing rows early.
        rows = f"FROM (SELECT * {clauses} ORDER BY {', '.join(map(self.expression, node.sorted_by))} OFFSET 0)"
        return f"({self.select_with_picks(['*'], columns, rows)} OFFSET 0)"

    def select(self, node: Select) -> str:
        outputs = {name: value.sql for name, value in node.outputs.items()}
        names = {sql: ColumnRef(name) for name, sql in reversed(outputs.items())} if node.order else {}
        distinct = self.expression(_distinct_clause(list(node.outputs.values()))) if node.is_distinct else ""
        order = self.expression(order_by([key._replace(sql=names.get(key.sql, key.sql)) for key in node.order]))
        limit = "" if node.limit is None else f" LIMIT {node.limit}"
        offset = f" OFFSET {node.offset}" if node.offset or node.is_barrier or node.guards_rows else ""
        return f"(SELECT {distinct}{self._list(outputs)} {self._clauses(node.input)}{order}{limit}{offset})"

    def aggregate(self, node: Aggregate) -> str:
        clauses = self._clauses(node.input)
        if not node.has_subtotals:
            return f"({self._grouping_set(node, node.sets[0], clauses)})"
        rows = f"rows{next(self._numbers)}"
        parts = " UNION ALL BY NAME ".join(self._grouping_set(node, keys, f"FROM {rows}") for keys in node.sets)
        return f"(WITH {rows} AS MATERIALIZED (SELECT * {clauses}) {parts})"

    def _grouping_set(self, node: Aggregate, grouped: Collection[str], clauses: str) -> str:
        """Return a query for the groups of one grouping set."""
        keys = {name: sql for name, sql in node.key_sql.items() if name in grouped}
        numerics = {name: comparison_key(sql, NUMERIC) for name, sql in keys.items() if node.keys[name].type is NUMERIC}
        columns = {**node.columns, **_in_memory_aggregates(node)} if self._in_memory else node.columns
        read = {name for sql in expressions_of(columns.values()) for name in sql.columns}
        if not read.isdisjoint(node.windows.values()):
            clauses = self._with_group_windows(clauses, node.windows, list((keys | numerics).values()))
        if keys and node.step is not AggregateStep.NONE:
            terms = joined(numerics.get(name, number) for number, name in enumerate(keys, 1))
            clauses += f" GROUP BY {self.expression(terms)}"
            keys |= {name: Sql("min({})", keys[name]) for name in numerics}
        sql = self.select_with_picks([self._list(keys)] if keys else [], columns, clauses)
        for name, arguments in node.masks.items():
            mask = sum((key not in grouped) << bit for bit, key in enumerate(reversed(arguments)))
            sql = f"SELECT *, {mask} AS {name} FROM ({sql})"
        return sql

    def _with_group_windows(self, clauses: str, windows: Mapping[GroupWindow, str], keys: Sequence[Sql]) -> str:
        """Add named windows to the rows of FROM and WHERE. Those that do not depend on each other can share a sort."""
        # DuckDB allows no volatile function in OVER.
        computed = {key: ColumnRef(f"key{index}") for index, key in enumerate(keys) if windows and key.is_volatile}
        keys = [computed.get(key, key) for key in keys]
        layers: list[dict[str, Sql]] = [{}]
        for window, name in windows.items():
            sql = window.sql(keys)
            if not layers[-1].keys().isdisjoint(sql.columns):
                layers.append({})
            layers[-1][name] = sql
        for layer in filter(None, ({column.name: key for key, column in computed.items()}, *layers)):
            clauses = f"FROM (SELECT *, {self._list(layer)} {clauses})"
        return clauses

    def gap_fill(self, node: GapFill) -> str:
        others = [key.name for key in node.keys]
        keys = node.window, *others
        columns = [*(f"grid.{name}" for name in keys), *(f"filled.{name}" for name in node.aggregates)]
        groups = f"SELECT DISTINCT {', '.join(others) or 'true'} FROM filled"
        labels = self.expression(node.bins.labels_query(node.low, node.high, ColumnRef(node.window)))
        grid = labels if node.fills_empty_input else f"SELECT {', '.join(keys)} FROM ({labels}) CROSS JOIN ({groups})"
        if node.has_outer_groups:
            grid += f" UNION SELECT {', '.join(keys)} FROM filled"
        matches = " AND ".join(f"grid.{name} IS NOT DISTINCT FROM filled.{name}" for name in keys)
        return (
            f"(WITH filled AS MATERIALIZED (SELECT * {self._clauses(node.input)}) "
            f"SELECT {', '.join(columns)} FROM ({grid}) AS grid LEFT JOIN filled ON {matches})"
        )

    def join(self, node: Join) -> str:
        sides = f"{self.relation(node.left)} {node.kind.value} JOIN {self.relation(node.right)}"
        if node.kind is JoinKind.CROSS:
            return f"({sides})"
        return f"({sides} ON ({' AND '.join(map(self.expression, node.expressions())) or 'true'}))"

    def asof_join(self, node: AsofJoin) -> str:
        left, right = self.relation(node.left), self.relation(node.right)
        join = f"{node.kind.value} JOIN"
        pairs = [(self.expression(a.sql), symbol, self.expression(b.sql)) for a, symbol, b, _ in node.comparisons]
        if node.versions is not None:
            right = filled_versions(right, node.versions, self._plan.used_columns())
            if node.is_hashed:
                return f"({left} {join} {hashed_versions(right, node.versions, pairs)})"
        if not node.returns_ties or _has_unique_matches(node):
            lookup = f"ASOF {join} {right} ON {' AND '.join(map(' '.join, pairs))}"
            if not node.keeps_order:
                return f"({left} {lookup})"
            position = f"position{next(self._numbers)}"
            numbered = f"(SELECT *, row_number() OVER () AS {position} FROM {left})"
            return f"(SELECT * EXCLUDE ({position}) FROM ({numbered} {lookup}) ORDER BY {position})"
        # Several rows can share the nearest time. DuckDB would pick any one of them; IoTDB returns all.
        keys = {f"nearest{next(self._numbers)}": pair for pair in pairs}
        # A table is read twice, but a subquery may contain further joins of this kind.
        rows = right if isinstance(node.right, TableRead) else f"rows{next(self._numbers)}"
        times = f"(SELECT DISTINCT {', '.join(f'{value} AS {key}' for key, (_, _, value) in keys.items())} FROM {rows})"
        conditions = " AND ".join(f"{value} {symbol} {key}" for key, (value, symbol, _) in keys.items())
        matches = " AND ".join(f"{key} = {value}" for key, (_, _, value) in keys.items())
        sql = f"(({left} ASOF {join} {times} ON {conditions}) {join} {rows} ON {matches})"
        return sql if rows == right else f"(WITH {rows} AS MATERIALIZED (SELECT * FROM {right}) SELECT * FROM {sql})"

    def set_operation(self, node: SetOperation) -> str:
        left, right = (
            f"{self._list({name: values[index].sql for name, values in node.columns.items()})} {self._clauses(side)}"
            for index, side in enumerate(node.inputs())
        )
        numerics = [name for name, (value, _) in node.columns.items() if value.type is NUMERIC]
        if node.operator == "UNION ALL" or not numerics:
            return f"(SELECT {left} {node.operator} SELECT {right})"
        # Equal NUMERIC values of both sides first get the same scale.
        keys = {name: self.expression(comparison_key(ColumnRef(name), NUMERIC)) for name in numerics}
        columns = ", ".join(
            f"min({name}) OVER (PARTITION BY {keys[name]}) AS {name}" if name in keys else name for name in node.columns
        )
        rows = f"SELECT is_left, {columns} FROM (SELECT true AS is_left, {left} UNION ALL SELECT false, {right})"
        side = "SELECT * EXCLUDE (is_left) FROM sides WHERE"
        return f"(WITH sides AS MATERIALIZED ({rows}) {side} is_left {node.operator} {side} NOT is_left)"

    def recursion(self, node: Recursion) -> str:
        return f"(WITH RECURSIVE {node.name} AS {self.relation(node.input)} SELECT * FROM {node.name})"

    def with_clause(self, node: With) -> str:
        definitions = []
        body: PlanNode = node
        while isinstance(body, With):
            keyword = "MATERIALIZED " if body.is_materialized else ""
            definitions.append(f"{body.name} AS {keyword}{self.relation(body.left)}")
            body = body.right
        return f"(WITH {', '.join(definitions)} SELECT * FROM {self.relation(body)})"


_WRITERS: Mapping[type, Callable[[_Writer, Any], str]] = {
    Aggregate: _Writer.aggregate,
    AsofJoin: _Writer.asof_join,
    Compute: _Writer.compute,
    Expand: _Writer.expand,
    Filter: _Writer.filter,
    GapFill: _Writer.gap_fill,
    Join: _Writer.join,
    Numbers: lambda _, node: f"range({node.count}) AS numbers_{node.column}({node.column})",
    Recursion: _Writer.recursion,
    Select: _Writer.select,
    SetOperation: _Writer.set_operation,
    SharedRead: _Writer.shared_read,
    SingleRow: lambda *_: "(SELECT 1)",
    TableRead: _Writer.table_read,
    Values: _Writer.values,
    Window: _Writer.window,
    With: _Writer.with_clause,
}


def _in_memory_aggregates(node: Aggregate) -> dict[str, Sql]:
    """Return the aggregates that have a faster form for groups that need not spill."""
    return {
        each.column.name: sql
        for each in node.calls
        if node.step is AggregateStep.ALL and each.function.in_memory and (sql := each.function.in_memory(each.call))
    }


def _distinct_clause(values: Sequence[SqlValue]) -> Sql:
    if all(value.type is not NUMERIC for value in values):
        return Sql("DISTINCT ")
    keys = (
        comparison_key(value.sql, NUMERIC) if value.type is NUMERIC else str(number)
        for number, value in enumerate(values, 1)
    )
    return Sql("DISTINCT ON ({}) ", joined(keys))


def _has_unique_matches(node: AsofJoin) -> bool:
    """Return whether the right side is a table, and is compared by all its tags and its time."""
    if not isinstance(node.right, TableRead) or not (node.right.scan.is_stored or node.versions):
        return False
    scan = node.right.scan
    is_by_time = all(each.symbol == "=" or scan.is_time(each.right.name) for each in node.comparisons)
    return is_by_time and set(scan.tags) <= {each.right.name for each in node.comparisons}
