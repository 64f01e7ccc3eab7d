"""The rule that merges a subquery in FROM into the query that reads it, so that later rules see its tables."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.table_sql.expressions.calls import SqlAggregate
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.neighbor_rows import NeighborForm, NeighborRows, ReadingStep
from iotdb_cluster.table_sql.expressions.operators import merged_facts
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm
from iotdb_cluster.table_sql.expressions.range_tests import with_operands
from iotdb_cluster.table_sql.expressions.tree import SUBQUERY, ColumnRef, Sql, joined
from iotdb_cluster.table_sql.expressions.types import NUMERIC
from iotdb_cluster.table_sql.expressions.values import SqlValue, column_value
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import (
    TABLE_FUNCTION,
    Aggregate,
    AsofJoin,
    Compute,
    Expand,
    Filter,
    GapFill,
    Join,
    LeadingRow,
    PlanNode,
    Select,
    Values,
    Window,
    WindowColumn,
    defined_columns,
)
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.subqueries import Subquery
from iotdb_cluster.table_sql.plan.table_rows import table_rows
from iotdb_cluster.tables.scans.fragments import NeighborFunction

# Length of an expression that the enclosing query may repeat instead of its column.
INLINED_CHARS_MAX = tunable(500, tests=(20,))
EXPANDED_CHARS_MAX = 4_000  # likewise with every repetition of the columns that were inlined into it


def inline_subqueries(plan: QueryPlan) -> None:
    """Replace a subquery that only filters a table and computes columns, or selects from a join, with its input.

    Stored summaries can then answer this query, as if it named the table directly:

        SELECT site, avg(x) FROM (SELECT site, kw AS x FROM readings) s GROUP BY site
    """
    nodes = plan.bottom_up()
    readers = {source: node for node in nodes for source in node.inputs()}
    substitution = _Substitution({})
    lengths: dict[str, int] = {}  # of the inlined columns, counting each definition that they read once
    for node in nodes:
        written = node.outputs if isinstance(node, Select) else {}
        if substitution.definitions:
            substitution.apply(node, plan.time_keys.epochs)
        if not isinstance(node, Select) or node not in readers or node.operations() or node.keeps_order:
            continue
        sizes = {
            name: value.sql.size + sum(lengths.get(column, 0) for column in value.sql.columns)
            for name, value in written.items()
            if not node.outputs[name].is_column
        }
        if max(sizes.values(), default=0) <= INLINED_CHARS_MAX and (clauses := _absorbing_nodes(plan, node, readers)):
            definitions = _inline(node, clauses)
            substitution.definitions.update(definitions)
            plan.time_keys.substitute(definitions)
            lengths |= sizes


def _absorbing_nodes(plan: QueryPlan, select: Select, readers: Mapping[PlanNode, PlanNode]) -> list[PlanNode]:
    """Return the join that reads a subquery, or the nodes of the SELECT that does, if they can take its place."""
    clauses = [readers[select]]
    columns = {value.name for value in select.outputs.values() if value.is_column}
    has_distinct_columns = len(columns) == len(select.outputs)
    if isinstance(clauses[0], Join | AsofJoin):  # an outer join would not make a computed column null
        return clauses if has_distinct_columns and _computes_from_table(select) else []
    while isinstance(clauses[-1], Filter | Compute | Window | Aggregate | Expand) and clauses[-1] in readers:
        clauses.append(readers[clauses[-1]])
    # A subquery can refer only to the group keys that are columns.
    if not isinstance(clauses[-1], Select) or any(map(plan.subqueries.of, clauses)):
        return []
    # A subtotal can make one of two equal keys null, or a key but not an expression that contains it.
    if not has_distinct_columns and any(isinstance(node, Aggregate) and node.has_subtotals for node in clauses):
        return []
    return clauses if _computes_from_table(select) or _selects_from_join(select) else []


def _computes_from_table(select: Select) -> bool:
    """Return whether a SELECT only filters one table and computes short expressions of its columns."""
    rows = table_rows(select.input)
    if rows is None or not all(rows.scan.is_local(sql) for sql in select.expressions()):
        return False
    values = select.outputs.values()
    if not all(value.sql.columns and value.sql.size <= EXPANDED_CHARS_MAX for value in values):
        return False
    tests = [condition.sql for condition in rows.remaining]
    return all(rows.scan.columns.keys() >= set(test.columns) and not test.is_random for test in tests)


def _selects_from_join(select: Select) -> bool:
    """Return whether a SELECT only filters a join and selects some of its columns."""
    source = select.input.input if isinstance(select.input, Filter) else select.input
    return isinstance(source, Join) and defined_columns(source) >= {value.name for value in select.outputs.values()}


def _inline(select: Select, clauses: Sequence[PlanNode]) -> dict[str, Sql]:
    """Make the first of the `clauses` read the input of a subquery. Return the expressions of the lost columns."""
    definitions = {name: value.sql for name, value in select.outputs.items()}
    sorted_columns = joined(_sort_keys(clauses)).columns
    kept = {name: sql for name, sql in definitions.items() if sql.is_volatile and name in sorted_columns}
    rows = Compute(select.input, kept) if kept else select.input
    clauses[0].replace_inputs(lambda source: rows if source is select else source)
    if isinstance(reader := clauses[-1], Select) and table_rows(rows) is not None:
        reader.is_barrier = False
    return {name: sql for name, sql in definitions.items() if name not in kept}


def _sort_keys(clauses: Sequence[PlanNode]) -> Iterator[Sql]:
    """Yield the expressions over a subquery in which DuckDB refuses a volatile function: OVER and NUMERIC sort keys."""
    for node in clauses:
        match node:
            case Window() if node.operation == TABLE_FUNCTION:
                yield from node.expressions()
            case Window():
                for column in node.columns.values():
                    yield from (key.sql for key in column.partition)
                    yield from (key.sql for key in column.order)
            case Select():
                yield from (key.sql for key in node.order if key.type is NUMERIC)
            case Aggregate():
                yield from (sql for window in node.windows for sql in (window.order, *window.partition))
                return  # the nodes above read its columns


@dataclass(frozen=True, slots=True)
class _Substitution:
    """Replaces the columns of inlined subqueries with their `definitions`, in nodes taken from the bottom up."""

    definitions: dict[str, Sql]

    def apply(self, node: PlanNode, epochs: dict[Sql, SqlValue]) -> None:
        match node:
            case Filter() | Join():
                node.conditions = list(map(self._condition, node.conditions))
            case Compute() | Expand():
                node.columns = {name: self.sql(sql) for name, sql in node.columns.items()}
            case Window():
                node.columns = {name: self._window_column(column) for name, column in node.columns.items()}
                node.sorted_by = list(map(self.sql, node.sorted_by))
            case Aggregate():
                self._replace_calls(node)
                self._replace_keys(node, epochs)
            case GapFill():
                node.keys = list(map(self.value, node.keys))
            case Select():
                node.outputs = {name: self.value(value) for name, value in node.outputs.items()}
                node.order = self._order(node.order)
                if not node.is_distinct:  # a window in seconds sorts like its timestamp, for which a scan stops early
                    node.order = [_by_timestamp(key, epochs) for key in node.order]
            case AsofJoin():
                node.comparisons = [
                    each._replace(left=self.value(each.left), right=self.value(each.right)) for each in node.comparisons
                ]
            case Values():
                node.rows = [list(map(self.sql, row)) for row in node.rows]

    def sql(self, sql: Sql) -> Sql:
        return sql.rewritten(self._replacement)

    def value(self, value: SqlValue) -> SqlValue:
        sql = self.sql(value.sql)
        if sql is value.sql:
            return value
        is_column = value.is_column and bool(sql.name)
        return SqlValue(sql, value.type, is_column=is_column, is_repeatable=is_column)

    def _replacement(self, sql: Sql) -> Sql | None:
        if isinstance(sql, Subquery):
            return sql.with_outer_expressions(self.sql)
        if not sql.traits & SUBQUERY and self.definitions.keys().isdisjoint(sql.columns):
            return sql
        return self.definitions.get(sql.name)

    def _order(self, order: Sequence[OrderTerm]) -> list[OrderTerm]:
        return [key._replace(sql=self.sql(key.sql)) for key in order]

    def _condition(self, condition: Condition) -> Condition:
        facts = condition.facts
        mentioned = {*facts.columns, *condition.sql.columns}
        columns = {name: new_name for name in mentioned if (new_name := self.sql(ColumnRef(name)).name)}
        comparisons = tuple(
            each._replace(
                column=columns[each.column],
                converted=self.value(each.converted),
                other=self.value(each.other),
                rows=self.sql(each.rows),
            )
            for each in facts.comparisons
            if each.column in columns
        )
        between = columns.get(facts.between, "")
        tests = with_operands(facts.range_tests, self.sql)
        facts = replace(merged_facts(facts, columns), comparisons=comparisons, between=between, range_tests=tests)
        computes = not all(name in columns for name in condition.sql.columns)
        return replace(condition, sql=self.sql(condition.sql), facts=facts, can_fail=condition.can_fail or computes)

    def _window_column(self, column: WindowColumn) -> WindowColumn:
        leading = column.leading
        return column._replace(
            sql=self.sql(column.sql) if isinstance(column.sql, Sql) else column.sql.rewritten(self.sql),
            partition=list(map(self.value, column.partition)),
            order=self._order(column.order),
            from_neighbors=column.from_neighbors and self._neighbor_form(column.from_neighbors),
            leading=leading and LeadingRow(self._order(leading.order), self.sql(leading.value)),
        )

    def _neighbor_form(self, form: NeighborForm) -> NeighborForm:
        current = _Substitution(dict(self.definitions))  # a grouping above may redefine columns before it is called
        return lambda rows: current.sql(form(_SubstitutedRows(rows, current)))

    def _call(self, aggregate: SqlAggregate) -> SqlAggregate:
        call = aggregate.call
        values = list(map(self.value, call.values))
        return replace(
            aggregate,
            call=replace(call, values=values, filter=self.sql(call.filter), order=self.sql(call.order)),
            sql=self.sql(aggregate.sql),
            pick=aggregate.pick and aggregate.pick.rewritten(self.sql),
        )

    def _replace_calls(self, node: Aggregate) -> None:
        windows: dict[GroupWindow, str] = {}
        for (call, order, partition), name in node.windows.items():
            window = GroupWindow(self.sql(call), self.sql(order), tuple(map(self.sql, partition)))
            if windows.setdefault(window, name) != name:  # two windows have become equal
                self.definitions[name] = ColumnRef(windows[window])
        node.windows = windows
        node.calls = list(map(self._call, node.calls))
        node.columns = {call.column.name: call.pick or call.sql for call in node.calls}

    def _replace_keys(self, node: Aggregate, epochs: dict[Sql, SqlValue]) -> None:
        """Rewrite the keys of a grouping, and define their former columns for the nodes above it."""
        values = {name: self.value(key) for name, key in node.keys.items()}
        keys: dict[str, SqlValue] = {}
        names: dict[Sql, str] = {}
        new_names: dict[str, str] = {}
        for name, value in values.items():
            key = epochs.get(value.sql, value)  # a window in seconds is grouped by its timestamp
            # A plain column keeps its name, which it had in the subquery too.
            new_name = key.name if key.name and node.keys[name].name == name else name
            if not node.has_subtotals:
                new_name = names.setdefault(key.sql, new_name)
            keys.setdefault(new_name, key)
            new_names[name] = new_name
            self.definitions[name] = value.sql.replaced({key.sql: ColumnRef(new_name)})
            if key is not value:  # the nodes above find the timestamp in the key's column
                label = column_value(new_name, key.type)
                windows = [sql for sql, timestamp in epochs.items() if timestamp.sql == key.sql]
                epochs |= {sql.replaced({key.sql: label.sql}): label for sql in windows}
        node.keys = keys
        node.key_sql = {name: key.sql for name, key in keys.items()}
        node.sets = [{new_names[name] for name in grouped} for grouped in node.sets]
        node.masks = {mask: [new_names[name] for name in arguments] for mask, arguments in node.masks.items()}


def _by_timestamp(key: OrderTerm, epochs: Mapping[Sql, SqlValue]) -> OrderTerm:
    label = epochs.get(key.sql)
    return key if label is None else key._replace(sql=label.sql, type=label.type)


@dataclass(frozen=True, slots=True)
class _SubstitutedRows:
    """The `NeighborRows` of a call that was bound to the columns of an inlined subquery."""

    rows: NeighborRows
    substitution: _Substitution

    def shifted(self, value: SqlValue, offset: int) -> Sql:
        return self.rows.shifted(self.substitution.value(value), offset)

    def latest(self, value: SqlValue) -> Sql:
        return self.rows.latest(self.substitution.value(value))

    def has_row(self, offset: int) -> Sql:
        return self.rows.has_row(offset)

    def moving(self, function: NeighborFunction, value: SqlValue) -> Sql:
        return self.rows.moving(function, self.substitution.value(value))

    def step(self, value: SqlValue, time: SqlValue) -> ReadingStep:
        return self.rows.step(self.substitution.value(value), self.substitution.value(time))
