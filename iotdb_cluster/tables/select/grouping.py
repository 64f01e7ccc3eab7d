"""Translates GROUP BY, HAVING and gap filling."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.fragments import TIME
from iotdb_cluster.tables.select.decomposition import AggregateMerge, push_reduction
from iotdb_cluster.tables.select.expressions import SelectState
from iotdb_cluster.tables.select.operators import all_of
from iotdb_cluster.tables.select.picks import select_with_picks
from iotdb_cluster.tables.select.plans import RowPredicate, TimeLimit, WindowRead
from iotdb_cluster.tables.select.pushdown import keeps_whole_devices
from iotdb_cluster.tables.select.scopes import ColumnOrigin, OrderTerm, Relation, Workspace, ascending
from iotdb_cluster.tables.select.state_pushdown import push_states, unmerged_columns
from iotdb_cluster.tables.select.times import Bins
from iotdb_cluster.tables.select.types import TIMESTAMP
from iotdb_cluster.tables.select.values import SqlValue, names_in, substitute

GAP_FILL_WINDOWS_MAX = 10_000_000  # for each group


def times_last(values: Sequence[SqlValue]) -> list[OrderTerm]:
    """Return the order of groups for diff and FILL: by their other keys, then by time."""
    return [ascending(value) for value in sorted(values, key=lambda value: value.type is TIMESTAMP)]


class GroupByTranslator:
    """Translates the GROUP BY of one SELECT. A plain column key keeps its name, so subqueries can refer to it."""

    def __init__(
        self, workspace: Workspace, source: Relation, keys: Sequence[SqlValue], select_state: SelectState
    ) -> None:
        self._workspace, self._source, self._select_state = workspace, source, select_state
        self._keys = list({key.sql: key for key in keys}.values())
        self._names = {key.sql: key.sql if key.is_column else workspace.new_column(key.type).sql for key in self._keys}
        self.order = times_last([SqlValue(self._names[key.sql], key.type) for key in self._keys])
        self._variable_keys = {key: name for key, name in self._names.items() if names_in(key)}
        grouped = set(self._names.values())
        self._ungrouped = {
            name: field.label
            for field in reversed(source.fields)
            for name in names_in(field.value.sql)
            if name not in grouped
        }

    def resolve(self, sql: str) -> str:
        """Rewrite an expression over input rows to use the group keys. Raises CallerError for an ungrouped column."""
        sql = substitute(sql, self._variable_keys)
        for name in names_in(sql):
            if name in self._ungrouped:
                label = self._ungrouped[name]
                raise semantic_error(f"column '{label}' must appear in GROUP BY or in an aggregate function")
        return sql

    def label_keys(self) -> dict[str, ColumnOrigin]:
        """Return the tags and attributes among the keys, if a condition on them may be applied before grouping."""
        # diff also sees the rows of other groups
        if self._select_state.row_columns or self._select_state.group_columns:
            return {}
        return {
            name: origin for name, origin in self._source.origins.items() if name in self._names and origin.is_label
        }

    def translate(
        self, body: str, conditions: Sequence[SqlValue], remaining: Sequence[RowPredicate], having: SqlValue | None
    ) -> str:
        """Return the FROM and WHERE clauses for the groups, given those for the input rows.

        `remaining` are the `conditions` that the scan does not apply.
        """
        workspace, select_state = self._workspace, self._select_state
        pushed, needs_grouping = self._push_aggregates(body, remaining)
        aggregates = select_state.aggregates.values()
        keys, expressions, body = pushed or AggregateMerge(
            list(self._names), [call.pick or call.sql for call in aggregates], body
        )
        columns = {aggregate.column.sql: sql for aggregate, sql in zip(aggregates, expressions, strict=True)}
        if self._keys and needs_grouping:
            body += f" GROUP BY {', '.join(str(index + 1) for index in range(len(self._keys)))}"
        named_keys = [f"{key} AS {name}" for key, name in zip(keys, self._names.values(), strict=True)]
        sql = select_with_picks(named_keys, columns, body)
        if needs_grouping:
            workspace.record_operation("merge partial aggregates" if pushed else "aggregate")
        body = f"FROM ({sql})" + ("" if having is None else f" WHERE {self.resolve(having.sql)}")
        if select_state.gap_filled:
            body = self._fill_gaps(body, conditions)
        for sql, column in select_state.group_columns.items():
            body = f"FROM (SELECT *, {self.resolve(sql)} AS {column.sql} {body})"
        return body

    def _push_aggregates(self, body: str, remaining: Sequence[RowPredicate]) -> tuple[AggregateMerge | None, bool]:
        """Push aggregation to the data groups if possible. Return the merge, if any, and whether it needs GROUP BY."""
        workspace, source, select_state = self._workspace, self._source, self._select_state
        if not workspace.pushdown or select_state.row_columns:
            return None, True
        uses_states = workspace.push_states and keeps_whole_devices(source, remaining)
        if uses_states and (states := push_states(workspace, source, self._keys, select_state, remaining)):
            return AggregateMerge(list(self._names), states[0], body), states[1]
        if workspace.push_fragments:
            return push_reduction(
                workspace, source, self._keys, list(select_state.aggregates.values()), remaining
            ), True
        return None, True

    def push_limit(self, order: OrderTerm, rows: int) -> None:
        """Limit the scan to the first `rows` groups if `order` sorts by window. Call `translate` first."""
        scan, origins, calendar = self._source.scan, self._source.origins, self._workspace.calendar
        key = next((key for key, name in self._names.items() if name == order.sql), "")
        bins = self._select_state.bins.get(key, Bins(calendar, key, 0, 1, 0))
        if (
            scan is None
            or self._select_state.gap_filled
            or bins.source not in origins
            or not origins[bins.source].is_time
        ):
            return
        if scan.partials is not None or (scan.reduction is not None and not bins.months):
            window = TIME if scan.reduction is None else scan.reduction.keys[key]
            labels = tuple(origins[key].column.name for key in self._names if key in origins and origins[key].is_label)
            scan.limit = TimeLimit(max(rows, 1), order.descending, calendar.per_second, bins, window, labels)

    def window_read(self, values: Sequence[SqlValue], order: Sequence[OrderTerm]) -> WindowRead | None:
        """Return a plan that may bypass DuckDB for a plain windowed aggregation, or None. Call `translate` first."""
        source, select_state = self._source, self._select_state
        partials = None if source.scan is None else source.scan.partials
        if partials is None or partials.bins is None or partials.bins.months or len(self._keys) != 1:
            return None
        (window,) = self._names.values()
        columns = {window: (partials.time, None)} | {
            aggregate.column.sql: unmerged_columns(self._workspace, source, partials, aggregate)
            for aggregate in select_state.aggregates.values()
        }
        selected = tuple(filter(None, [columns.get(value.sql) for value in values]))
        if (
            select_state.gap_filled
            or len(selected) < len(values)
            or any(key != OrderTerm(window, TIMESTAMP) for key in order)
        ):
            return None
        return WindowRead(selected, partials.time, partials.bins)

    def _fill_gaps(self, body: str, conditions: Sequence[SqlValue]) -> str:
        key, *more = self._select_state.gap_filled
        if more or key not in self._names:
            raise semantic_error("date_bin_gapfill must be a key of GROUP BY, and a query can have only one")
        bins, window = self._select_state.bins[key], self._names[key]
        low, high = all_of(conditions).facts.ranges.get(bins.source, (INT64_MIN, INT64_MAX))
        if low == INT64_MIN or high == INT64_MAX:
            raise semantic_error("date_bin_gapfill needs constant lower and upper bounds of its time column in WHERE")
        if bins.count(low, high) > GAP_FILL_WINDOWS_MAX:
            raise semantic_error(
                f"date_bin_gapfill would add more than {GAP_FILL_WINDOWS_MAX:,} windows: use wider windows or a "
                "shorter time range"
            )
        self._workspace.record_operation("gap fill")
        others = [name for name in self._names.values() if name != window]
        columns = [f"grid.{name}" for name in self._names.values()]
        columns += [f"filled.{aggregate.column.sql}" for aggregate in self._select_state.aggregates.values()]
        groups = f"SELECT DISTINCT {', '.join(others) or 'true'} FROM filled"
        grid = f"SELECT * FROM ({bins.starts(low, high, window)}) CROSS JOIN ({groups})"
        matches = " AND ".join(f"grid.{name} IS NOT DISTINCT FROM filled.{name}" for name in self._names.values())
        return (
            f"FROM (WITH filled AS MATERIALIZED (SELECT * {body}) "
            f"SELECT {', '.join(columns)} FROM ({grid}) AS grid LEFT JOIN filled ON {matches})"
        )
