"""Binds GROUP BY, HAVING and gap filling."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import replace
from functools import cached_property
from operator import gt, itemgetter

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.table_sql.bind.added_columns import with_added_columns
from iotdb_cluster.table_sql.bind.expressions import SelectState
from iotdb_cluster.table_sql.bind.grouping_sets import GroupKey
from iotdb_cluster.table_sql.bind.hold.calls import length_of_single_span
from iotdb_cluster.table_sql.bind.scopes import GroupedSelect, IndexedFields, Relation, RelationField, Workspace
from iotdb_cluster.table_sql.bind.series import series_of_groups
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.operators import all_of
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm, ascending
from iotdb_cluster.table_sql.expressions.range_tests import with_operands
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql, joined
from iotdb_cluster.table_sql.expressions.types import TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import SqlValue, column_value
from iotdb_cluster.table_sql.expressions.variables import assume, derive
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import Aggregate, Filter, GapFill, PlanNode, WindowColumn
from iotdb_cluster.tables.errors import semantic_error

GAP_FILL_WINDOWS_MAX = 10_000_000  # for each group


def times_last(values: Sequence[SqlValue]) -> list[OrderTerm]:
    """Return the order of groups for diff and FILL: by their other keys, then by time."""
    return [ascending(value) for value in sorted(values, key=lambda value: value.type is TIMESTAMP)]


class GroupByBinder:
    """Binds the GROUP BY of one SELECT. A plain column key keeps its name, so subqueries can refer to it.

    `sets` has the keys of each grouping set. Without ROLLUP and its relatives, there is one, and keys with equal SQL
    are one key. With several, one such key can be null while the other is not, so their spelling tells them apart.
    `written_keys` then has the value that each spelling has in a group.
    """

    def __init__(
        self, workspace: Workspace, source: Relation, sets: Sequence[Sequence[GroupKey]], select_state: SelectState
    ) -> None:
        self._workspace, self._source, self._select_state = workspace, source, select_state
        self._has_subtotals = len(sets) > 1
        self._labels = IndexedFields.of(source.fields).labels
        self._keys: dict[str, SqlValue] = {}  # by the names of their columns
        self._names: dict[Hashable, str] = {}
        self._columns: dict[Sql, Sql] = {}
        self.written_keys: dict[Hashable, SqlValue] = {}
        self._sets = [{self._add_key(key) for key in keys} for keys in sets]
        if any(key.sql.is_fixed and not all(name in keys for keys in self._sets) for name, key in self._keys.items()):
            raise unsupported("a constant in ROLLUP, CUBE or GROUPING SETS")
        self.order = times_last([SqlValue(ColumnRef(name), key.type) for name, key in self._keys.items()])
        select_state.group_keys = {
            sql: column_value(column.name, self._keys[column.name].type) for sql, column in self._columns.items()
        }
        self._ungrouped = {name: label for name, label in self._labels.items() if name not in self._keys}
        # The SQL of an expression over some keys may happen to contain that of another, which a subtotal lacks.
        self._variable_keys = {
            sql: column
            for sql, column in self._columns.items()
            if not sql.is_fixed and not (self._has_subtotals and self._ungrouped.keys().isdisjoint(sql.columns))
        }

    def _add_key(self, key: GroupKey) -> str:
        """Return the name of a key's column, which is added unless an equal key has one."""
        # A window in seconds is grouped by its timestamp, from which the select list then computes it.
        value = self._workspace.time_keys.epochs.get(key.value.sql, key.value)
        is_spelled = self._has_subtotals and not value.sql.is_fixed
        identity = key.spelling if is_spelled else value.sql
        if identity not in self._names:
            # DuckDB cannot give a result the name of a column of an enclosing query.
            keeps_name = value.is_column and identity == value.sql and value.name in self._labels
            name = self._names[identity] = value.name if keeps_name else self._workspace.names.new()
            self._keys[name] = value
            if keeps_name or value.sql not in self._columns:
                self._columns[value.sql] = ColumnRef(name)
            if is_spelled:
                grouped = key.value.sql.replaced({value.sql: ColumnRef(name)})
                self.written_keys[identity] = (
                    column_value(name, key.value.type) if grouped.name else SqlValue(grouped, key.value.type)
                )
        return self._names[identity]

    def keep_span_length(self) -> SqlValue | None:
        """If each group is one span of HOLD, add its length to the keys and return that column."""
        length = length_of_single_span(self._workspace, list(self._keys.values()))
        if length is None or self._has_subtotals or self._select_state.gap_filled or length.name not in self._labels:
            return None
        self._sets[0].add(self._add_key(GroupKey(length, length.sql)))
        return length

    def record(self, fields: Sequence[RelationField]) -> None:
        """Record the grouping and its select list in the workspace, for the analysis of materialized views."""
        keys = list(self._keys.values())
        self._workspace.grouped_selects.append(GroupedSelect(keys, fields, self._workspace.time_keys.bins))

    def resolve(self, sql: Sql) -> Sql:
        """Rewrite an expression over input rows to use the group keys. Raises CallerError for an ungrouped column."""
        grouped = self._workspace.subqueries.substitute(sql, self._variable_keys)
        labels = [self._ungrouped[name] for name in grouped.columns if name in self._ungrouped]
        if not labels:
            return grouped
        # A subquery's column also counts as grouped if its definition reads only what the keys' definitions provide.
        definitions = self._source.definitions
        keys = {key.replaced(definitions): column for key, column in self._variable_keys.items()}
        grouped = sql.replaced(definitions).replaced(keys)
        if not {*self._ungrouped, *joined(definitions.values()).columns}.isdisjoint(grouped.columns):
            raise semantic_error(f"column '{labels[0]}' must appear in GROUP BY or in an aggregate function", "42803")
        return grouped

    def resolve_value(self, value: SqlValue) -> SqlValue:
        sql = self.resolve(value.sql)
        is_column = sql.name and (value.is_column or value.sql in self._variable_keys)
        return column_value(sql.name, value.type) if is_column else SqlValue(sql, value.type)

    def _resolve_condition(self, condition: Condition) -> Condition:
        tests = with_operands(condition.facts.range_tests, lambda sql: sql.replaced(self._variable_keys))
        return replace(condition, sql=self.resolve(condition.sql), facts=replace(condition.facts, range_tests=tests))

    def resolve_window(self, call: WindowColumn) -> WindowColumn:
        return WindowColumn(
            self.resolve(call.sql) if isinstance(call.sql, Sql) else call.sql.rewritten(self.resolve),
            [self.resolve_value(key) for key in call.partition],
            call.ranks,
            [key._replace(sql=self.resolve(key.sql)) for key in call.order],
        )

    @cached_property
    def series(self) -> list[SqlValue]:
        """The keys within which diff and FILL read neighboring groups."""
        return series_of_groups(self._workspace, self._source.node, self._keys)

    def device_keys(self) -> tuple[str, ...]:
        """Return the keys that identify the device of a group: all tags, or else those of its series."""
        tags = self._workspace.device_of(joined(self._select_state.aggregates))
        # A further key, such as a state, is not another device.
        if tags and all(ColumnRef(tag) in self._columns for tag in tags):
            return tags
        return tuple(key.name for key in self.series)

    def _key_name(self, spelling: Hashable, sql: Sql) -> str:
        """Return the column of an argument of `grouping`. Raises CallerError unless it is a key."""
        if spelling in self.written_keys:
            return self._names[spelling]
        epoch = self._workspace.time_keys.epochs.get(sql)
        if (column := self._columns.get(sql if epoch is None else epoch.sql)) is None:
            raise semantic_error("the arguments of grouping must be keys of GROUP BY", "42803")
        return column.name

    def groups(self, rows: PlanNode, where: Sequence[SqlValue], having: Sequence[Condition]) -> PlanNode:
        """Return the plan of the groups, given that of the input rows and the conditions that it applies."""
        state = self._select_state
        node: PlanNode = Aggregate(
            rows,
            keys=self._keys,
            sets=self._sets,
            calls=list(state.aggregates.values()),
            windows=state.group_windows,
            masks={
                column.name: [self._key_name(*key) for key in keys] for keys, column in state.grouping_masks.items()
            },
        )
        if having:
            node = Filter(node, list(map(self._resolve_condition, having)))
        if state.gap_filled:
            node = self._fill_gaps(node, where)
        return with_added_columns(node, {self.resolve(sql): added for sql, added in state.group_columns.items()})

    def _fill_gaps(self, groups: PlanNode, conditions: Sequence[SqlValue]) -> GapFill:
        if self._has_subtotals or self._select_state.grouping_masks:
            raise unsupported("gap filling with grouping sets")
        key, *more = self._select_state.gap_filled
        if more or key not in self._columns:
            raise semantic_error("date_bin_gapfill must be a key of GROUP BY, and a query can have only one")
        bins, window = self._workspace.time_keys.bins[key], self._columns[key].name
        span = all_of(conditions).facts.ranges.get(bins.source.name, (INT64_MIN, INT64_MAX))
        first, last = self._select_state.gap_bounds
        low, high = (derive(itemgetter(end), span) for end in range(2))
        has_outer_groups = (first is not None and assume(gt, first, low)) or (
            last is not None and assume(gt, high, last)
        )
        low = low if first is None else first
        high = high if last is None else last
        if low == INT64_MIN or high == INT64_MAX:
            raise semantic_error("date_bin_gapfill needs constant lower and upper bounds of its time column in WHERE")
        if self._workspace.is_describing:  # a parameter has only a sample value
            high = low
        if assume(gt, derive(bins.count, low, high), GAP_FILL_WINDOWS_MAX):
            raise semantic_error(
                f"date_bin_gapfill would add more than {GAP_FILL_WINDOWS_MAX:,} windows: use wider windows or a "
                "shorter time range"
            )
        others = [column_value(name, each.type) for name, each in self._keys.items() if name != window]
        aggregates = [aggregate.column.name for aggregate in self._select_state.aggregates.values()]
        fills_empty_input = not others and (
            self._workspace.dialect.clauses.fills_empty_input or self._select_state.has_outer_values
        )
        return GapFill(groups, window, others, aggregates, bins, low, high, has_outer_groups, fills_empty_input)
