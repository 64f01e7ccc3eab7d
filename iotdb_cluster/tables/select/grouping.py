"""Translates GROUP BY, HAVING and gap filling."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cached_property

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.fragments import TIME
from iotdb_cluster.tables.select.decomposition import AggregateMerge, push_reduction
from iotdb_cluster.tables.select.errors import unsupported
from iotdb_cluster.tables.select.expressions import SelectState
from iotdb_cluster.tables.select.group_windows import with_group_windows
from iotdb_cluster.tables.select.operators import all_of
from iotdb_cluster.tables.select.picks import select_with_picks
from iotdb_cluster.tables.select.plans import RowPredicate, TimeLimit, WindowRead
from iotdb_cluster.tables.select.pushdown import keeps_whole_devices
from iotdb_cluster.tables.select.scopes import (
    ColumnOrigin,
    GroupedSelect,
    OrderTerm,
    Relation,
    RelationField,
    Workspace,
    ascending,
)
from iotdb_cluster.tables.select.state_pushdown import push_states, unmerged_columns
from iotdb_cluster.tables.select.temporal.arithmetic import POINTS
from iotdb_cluster.tables.select.temporal.bins import Bins
from iotdb_cluster.tables.select.types import DOUBLE, NUMERIC, TIMESTAMP, DecimalType
from iotdb_cluster.tables.select.values import SqlValue, comparison_key, names_in, substitute

GAP_FILL_WINDOWS_MAX = 10_000_000  # for each group


def times_last(values: Sequence[SqlValue]) -> list[OrderTerm]:
    """Return the order of groups for diff and FILL: by their other keys, then by time."""
    return [ascending(value) for value in sorted(values, key=lambda value: value.type is TIMESTAMP)]


class GroupByTranslator:
    """Translates the GROUP BY of one SELECT. A plain column key keeps its name, so subqueries can refer to it.

    `sets` has the keys of each grouping set. Without ROLLUP and its relatives, there is one.
    """

    def __init__(
        self, workspace: Workspace, source: Relation, sets: Sequence[Sequence[SqlValue]], select_state: SelectState
    ) -> None:
        self._workspace, self._source, self._select_state = workspace, source, select_state
        # A window in seconds is grouped by its timestamp, from which the select list then computes it.
        sets = [[workspace.time_keys.epochs.get(key.sql, key) for key in keys] for keys in sets]
        self._sets = [{key.sql for key in keys} for keys in sets]
        self._keys = list({key.sql: key for keys in sets for key in keys}.values())
        self._has_subtotals = len(sets) > 1
        self._needs_grouping = True
        if any(not names_in(key.sql) and not all(key.sql in keys for keys in self._sets) for key in self._keys):
            raise unsupported("a constant in ROLLUP, CUBE or GROUPING SETS")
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

    def record(self, fields: Sequence[RelationField]) -> None:
        """Record the grouping and its select list in the workspace, for the analysis of materialized views."""
        self._workspace.grouped_selects.append(GroupedSelect(self._keys, fields, self._workspace.time_keys.bins))

    def resolve(self, sql: str) -> str:
        """Rewrite an expression over input rows to use the group keys. Raises CallerError for an ungrouped column."""
        sql = substitute(sql, self._variable_keys)
        for name in names_in(sql):
            if name in self._ungrouped:
                label = self._ungrouped[name]
                raise semantic_error(f"column '{label}' must appear in GROUP BY or in an aggregate function", "42803")
        return sql

    def device_keys(self) -> tuple[str, ...]:
        """Return the keys that identify a series of groups: all tags, or else those that do not depend on time."""
        tags = self._workspace.device_of(" ".join(call.sql for call in self._select_state.aggregates.values()))
        if tags and all(tag in self._names for tag in tags):  # a further key, such as a state, is not another device
            return tags
        times = {field.value.sql for field in self._source.fields if field.is_time}
        return tuple(
            self._names[key.sql] for key in self._keys if key.type not in POINTS and times.isdisjoint(names_in(key.sql))
        )

    def label_keys(self) -> dict[str, ColumnOrigin]:
        """Return the tags and attributes among the keys, if a condition on them may be applied before grouping."""
        # diff also sees the rows of other groups
        if self._select_state.row_columns or self._select_state.group_columns or self._has_subtotals:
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
        self._needs_grouping = needs_grouping
        aggregates = [call.pick or call.sql for call in select_state.aggregates.values()]
        merge = pushed or AggregateMerge(
            [key.sql for key in self._row_keys], aggregates, body, select_state.group_windows
        )
        if self._has_subtotals:
            workspace.record_operation("grouping sets")
            rows = f"{workspace.new_column(None).sql}_rows"
            parts = (self._aggregate(merge._replace(body=f"FROM {rows}"), keys) for keys in self._sets)
            sql = f"WITH {rows} AS MATERIALIZED (SELECT * {merge.body}) {' UNION ALL BY NAME '.join(parts)}"
        else:
            sql = self._aggregate(merge, self._sets[0], needs_grouping)
        if needs_grouping:
            workspace.record_operation("merge partial aggregates" if pushed else "aggregate")
        body = f"FROM ({sql})" + ("" if having is None else f" WHERE {self.resolve(having.sql)}")
        if select_state.gap_filled:
            body = self._fill_gaps(body, conditions)
        for sql, column in select_state.group_columns.items():
            body = f"FROM (SELECT *, {self.resolve(sql)} AS {column.sql} {body})"
        return body

    def _aggregate(self, merge: AggregateMerge, grouped: Collection[str], needs_grouping: bool = True) -> str:
        """Return a query for the groups of one grouping set."""
        keys = {name: sql for (key, name), sql in zip(self._names.items(), merge.keys, strict=True) if key in grouped}
        numerics = {self._names[key.sql] for key in self._keys if key.type is NUMERIC}
        compared = {name: comparison_key(sql, NUMERIC) if name in numerics else sql for name, sql in keys.items()}
        body = with_group_windows(merge.body, merge.windows, list(compared.values()))
        if keys and needs_grouping:
            terms = (compared[name] if name in numerics else str(number) for number, name in enumerate(keys, 1))
            body += f" GROUP BY {', '.join(terms)}"
            keys = {name: f"min({sql})" if name in numerics else sql for name, sql in keys.items()}
        names = [aggregate.column.sql for aggregate in self._select_state.aggregates.values()]
        columns = dict(zip(names, merge.aggregates, strict=True))
        sql = select_with_picks([f"{key} AS {name}" for name, key in keys.items()], columns, body)
        for arguments, column in self._select_state.grouping_masks.items():
            if not self._names.keys() >= set(arguments):
                raise semantic_error("the arguments of grouping must be keys of GROUP BY", "42803")
            mask = sum((key not in grouped) << bit for bit, key in enumerate(reversed(arguments)))
            sql = f"SELECT *, {mask} AS {column.sql} FROM ({sql})"
        return sql

    @cached_property
    def _row_keys(self) -> list[SqlValue]:
        """The keys, in the form that is fastest to compute for each row of the scan's time range."""
        scan, origins, workspace = self._source.scan, self._source.origins, self._workspace
        if scan is None or not workspace.pushdown:
            return self._keys
        faster = {
            label: f"({bins.unrolled_sql(scan.low, scan.high, workspace.now)})"
            for label, bins in workspace.time_keys.bins.items()
            if not bins.width and bins.source in origins and origins[bins.source].is_time
        }
        return [replace(key, sql=substitute(key.sql, faster)) for key in self._keys] if faster else self._keys

    def _push_aggregates(self, body: str, remaining: Sequence[RowPredicate]) -> tuple[AggregateMerge | None, bool]:
        """Push aggregation to the data groups if possible. Return the merge, if any, and whether it needs GROUP BY."""
        workspace, source, select_state = self._workspace, self._source, self._select_state
        if not workspace.pushdown or select_state.row_columns or select_state.group_windows:
            return None, True
        uses_states = workspace.push_states and keeps_whole_devices(source, remaining)
        if uses_states and (
            states := push_states(
                workspace, source, self._keys, select_state, remaining, has_subtotals=self._has_subtotals
            )
        ):
            partials = source.scan and source.scan.partials
            keys = [partials.label or key if partials and key == partials.key else key for key in self._names]
            return AggregateMerge(keys, states[0], body, {}), states[1]
        aggregates = list(select_state.aggregates.values())
        return push_reduction(workspace, source, self._row_keys, aggregates, remaining), True

    def push_limit(self, order: OrderTerm, rows: int) -> None:
        """Limit the scan to the first `rows` groups if `order` sorts by window. Call `translate` first."""
        scan, origins, calendar = self._source.scan, self._source.origins, self._workspace.calendar
        key = next((key for key, name in self._names.items() if name == order.sql), "")
        bins = self._workspace.time_keys.bins.get(key, Bins(calendar, key, 0, 1, 0))
        if (
            scan is None
            or self._select_state.gap_filled
            or self._has_subtotals
            or bins.source not in origins
            or not origins[bins.source].is_time
        ):
            return
        if (scan.partials is not None and scan.partials.key == key) or (scan.reduction is not None and bins.width):
            window = TIME if scan.reduction is None else scan.reduction.keys[key]
            labels = tuple(origins[key].column.name for key in self._names if key in origins and origins[key].is_label)
            scan.limit = TimeLimit(max(rows, 1), order.descending, calendar.per_second, bins, window, labels)

    def window_read(self, values: Sequence[SqlValue], order: Sequence[OrderTerm]) -> WindowRead | None:
        """Return a plan that may bypass DuckDB for a plain windowed aggregation, or None. Call `translate` first."""
        source, select_state = self._source, self._select_state
        partials = None if source.scan is None else source.scan.partials
        if partials is None or partials.bins is None or not partials.key or self._has_subtotals:
            return None
        labels, is_unmerged = self._names.keys() - {partials.key}, not (self._needs_grouping or order)
        if labels and not (is_unmerged and labels <= source.origins.keys()):
            return None
        window, time = self._names[partials.key], partials.label or partials.time
        seconds = [
            value.sql
            for sql, label in self._workspace.time_keys.epochs.items()
            for value in values
            if label.sql == partials.key and value.type in (DOUBLE, DecimalType(0)) and value.sql == self.resolve(sql)
        ]
        columns = {next(iter(seconds), window): (time, None)} | {
            aggregate.column.sql: unmerged_columns(self._workspace, source, partials, aggregate)
            for aggregate in select_state.aggregates.values()
        }
        columns |= {label: (label, None) for label in labels}
        selected = tuple(filter(None, [columns.get(value.sql) for value in values]))
        if (
            select_state.gap_filled
            or len(selected) < len(values)
            or any(key != OrderTerm(window, TIMESTAMP) for key in order)
        ):
            return None
        time_divisor = partials.bins.calendar.per_second if seconds else 1
        return WindowRead(selected, time, partials.bins, time_divisor, is_unmerged)

    def _fill_gaps(self, body: str, conditions: Sequence[SqlValue]) -> str:
        if self._has_subtotals or self._select_state.grouping_masks:
            raise unsupported("gap filling with grouping sets")
        key, *more = self._select_state.gap_filled
        if more or key not in self._names:
            raise semantic_error("date_bin_gapfill must be a key of GROUP BY, and a query can have only one")
        bins, window = self._workspace.time_keys.bins[key], self._names[key]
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
        grid = f"SELECT * FROM ({bins.labels_query(low, high, window)}) CROSS JOIN ({groups})"
        matches = " AND ".join(f"grid.{name} IS NOT DISTINCT FROM filled.{name}" for name in self._names.values())
        return (
            f"FROM (WITH filled AS MATERIALIZED (SELECT * {body}) "
            f"SELECT {', '.join(columns)} FROM ({grid}) AS grid LEFT JOIN filled ON {matches})"
        )
