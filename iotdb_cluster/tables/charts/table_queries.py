"""Writes the queries of a chart of a table or view.

Each has the chart's filters, because `_select` adds them, and names only its fields and the labels of `_keys`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import cached_property

from iotdb_cluster.common import chart_requests as requests
from iotdb_cluster.common.chart_requests import ChartQuery, ResultColumns
from iotdb_cluster.common.postgres.quoting import quote_name, quote_string
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.charts.definition import Chart
from iotdb_cluster.tables.charts.lasting import RECENT_READINGS, guess_lasting
from iotdb_cluster.tables.charts.reach import Reach, Span, duration_of, span_of
from iotdb_cluster.tables.errors import semantic_error

LOOKBACK_MS_MAX = 32 * DAY_MS  # for the reading from which the first bar of increases grows
_PERIOD_MS_MAX = {"hour": 2 * HOUR_MS, "day": 2 * DAY_MS, "month": 32 * DAY_MS}  # with changes of a zone's offset
_NUMBERS = (ClientType.INT32, ClientType.INT64, ClientType.FLOAT, ClientType.DOUBLE)


def has_any_of(column: str, values: Sequence[str | None]) -> str:
    """Return the condition that a column, given as SQL, has one of the values."""
    strings = [quote_string(value) for value in values if value is not None]
    tests = [f"{column} IS NULL"] if None in values else []
    if strings:
        tests.insert(0, f"{column} IN ({', '.join(strings)})" if len(strings) > 1 else f"{column} = {strings[0]}")
    return f"({' OR '.join(tests)})" if len(tests) > 1 else tests[0]


def is_in_groups(columns: Sequence[str | None], groups: Sequence[Sequence[str | None]] | None) -> list[str]:
    """Return the conditions that the columns have the values of some group. A column that is None is not tested."""
    if groups is None or not any(columns):
        return []
    if any(len(values) != len(columns) for values in groups):
        raise semantic_error("a group of this chart does not have one value for each tag: reload the page")
    matches = (
        " AND ".join(has_any_of(column, [value]) for column, value in zip(columns, values, strict=True) if column)
        for values in groups
    )
    return ["(" + "\n    OR ".join(matches) + ")"]


def where(conditions: Sequence[str]) -> str:
    return "\nWHERE " + "\n  AND ".join(conditions) if conditions else ""


def charted_fields(chart: Chart, table: Table) -> list[TableColumn]:
    """Return those of a chart's fields that exist. If it names none, it shows one, preferably a number."""
    if not chart.field_names:
        return sorted(table.fields, key=lambda field: field.type not in _NUMBERS)[:1]
    columns = (table.by_name.get(name) for name in chart.field_names)
    return [column for column in columns if column is not None and column.category is Category.FIELD]


def label_named(table: Table, name: str) -> TableColumn:
    """Return a tag or an attribute, or raise CallerError."""
    column = table.by_name.get(name)
    if column is None or column.category not in (Category.TAG, Category.ATTRIBUTE):
        raise semantic_error(f"{table.name} has no tag or attribute {name}")
    return column


def _as_number(field: TableColumn) -> str:
    return f"CAST({quote_name(field.name)} AS INT32)" if field.type is ClientType.BOOLEAN else quote_name(field.name)


def _names(columns: Iterable[TableColumn]) -> list[str]:
    return [quote_name(column.name) for column in columns]


class TableChart:
    """Writes the queries of one chart. Raises CallerError if it does not fit its table."""

    def __init__(self, reach: Reach, table: Table) -> None:
        self._reach = reach
        self._table = table
        self._fields = charted_fields(reach.chart, table)
        if table.is_reference:
            raise semantic_error(f"{table.name} is a reference table, which has no readings to chart: open it in Query")
        if not table.fields:
            raise semantic_error(f"{table.name} has no fields to chart")
        if not any(column.category is Category.TIME for column in table.columns):
            raise semantic_error(f"{table.name} has no time column to chart")
        if missing := set(reach.chart.field_names) - {field.name for field in self._fields}:
            raise semantic_error(f"{table.name} has no field {min(missing)}")
        self._time = quote_name(table.time.name)
        self._tags = _names(table.tags)
        self._from = f"FROM {quote_name(table.name)}"
        self._filters = [
            has_any_of(quote_name(label_named(table, name).name), values)
            for name, values in reach.chart.filters().items()
        ]

    def query(self, request: requests.ChartRequest) -> ChartQuery:
        match request:
            case requests.Columns():
                return ChartQuery("", summarize=lambda _: self._columns())
            case requests.Groups():
                return self._groups(request)
            case requests.GroupCount(by) if self._lists_devices(by):
                return self._query(f"COUNT DEVICES {self._from}{where(self._filters)}")
            case requests.GroupCount(by):
                return self._query(f"SELECT count(*) FROM ({self._distinct(by)})")
            case requests.Extent(bounds):
                span, (first, last) = self._reach.of_extent(bounds)
                return self._query(self._select([f"{first}({self._time})", f"{last}({self._time})"], span))
            case requests.TopDevices():
                return self._top_devices(request)
            case requests.Windows():
                return self._windows(request)
            case requests.Increases():
                return self._increases(request)
            case requests.Points():
                return self._points(request)
            case requests.Newest():
                return self._newest(request)
            case requests.Lasting():
                return self._lasting(request)
            case requests.LastSeen(bounds, True):
                return self._last_seen(f"max({self._time})", self._reach.of_future(bounds))
            case requests.LastSeen(bounds):
                return self._last_seen(self._seen_until(), self._reach.of_last_times(bounds))
            case requests.ReportingCount(bounds):
                times = self._select([f"{self._seen_until()} AS seen"], self._reach.of_last_times(bounds), self._tags)
                return self._query(f"SELECT count(seen) FROM ({times})")
        raise semantic_error(f"a chart of a table has no request {type(request).__name__}")

    # --- what a link may name -----------------------------------------------------------------------------------------

    @cached_property
    def _labels(self) -> list[str]:
        """The names of the tags and attributes whose values the caller may see."""
        return [
            column.name
            for column in self._table.columns
            if column.category is Category.TAG
            or (
                column.category is Category.ATTRIBUTE
                and (not self._reach.is_link or column.name == self._reach.chart.by)
            )
        ]

    def _keys(self, names: Sequence[str]) -> list[str]:
        self._reach.require(set(names).issubset(self._labels))
        return _names(label_named(self._table, name) for name in names)

    @cached_property
    def _averaged(self) -> list[TableColumn]:
        return [field for field in self._fields if field.type in (*_NUMBERS, ClientType.BOOLEAN)]

    def _numbers(self) -> list[TableColumn]:
        if not self._averaged:
            raise semantic_error("none of the chart's fields is a number or a boolean")
        return self._averaged

    def _require_readings(self) -> None:
        """Refuse a link whose chart has only increases. Without numbers, such a chart shows its devices instead."""
        self._reach.require(self._reach.chart.mode != "increase" or not self._averaged)

    def _select(
        self, items: Sequence[str], span: Span, group_by: Sequence[str] = (), conditions: Sequence[str] = ()
    ) -> str:
        selected = where([*self._reach.during(self._time, span), *self._filters, *conditions])
        grouping = f"\nGROUP BY {', '.join(group_by)}" if group_by else ""
        return f"SELECT {', '.join(items)}\n{self._from}{selected}{grouping}"

    def _query(self, sql: str, shown_sql: str = "") -> ChartQuery:
        return ChartQuery(sql, self._table.database, shown_sql=shown_sql)

    # --- devices ------------------------------------------------------------------------------------------------------

    def _columns(self) -> dict[str, object]:
        return {
            "fields": [{"name": field.name, "type": field.type.name} for field in self._fields],
            "tags": [tag.name for tag in self._table.tags],
            "labels": self._labels,
        }

    def _lists_devices(self, by: str | None) -> bool:
        """Return whether SHOW DEVICES lists the groups. The devices of a saved query are the values of its tags."""
        if by is None and not self._tags:
            raise semantic_error(f"{self._table.name} has no tags")
        return by is None and self._table.query is None

    def _distinct(self, by: str | None) -> str:
        keys = self._tags if by is None else self._keys([by])
        return f"SELECT DISTINCT {', '.join(keys)} {self._from}{where(self._filters)}"

    def _groups(self, request: requests.Groups) -> ChartQuery:
        names = [tag.name for tag in self._table.tags] if request.by is None else [request.by]
        if self._lists_devices(request.by):
            sql = f"SHOW DEVICES {self._from}{where(self._filters)} OFFSET {request.offset} LIMIT {request.limit}"
        else:
            order = ", ".join(map(quote_name, names))
            sql = f"{self._distinct(request.by)} ORDER BY {order} LIMIT {request.limit} OFFSET {request.offset}"

        def without_attributes(result: ResultColumns) -> object:
            return list(zip(*(result.by_name[name] for name in names), strict=True))

        return ChartQuery(sql, self._table.database, request.limit, summarize=without_attributes)

    def _seen_until(self) -> str:
        """Return an aggregate for the time until which all charted fields have values. It is null if one has none."""
        times = [f"last_by({self._time}, {name})" for name in _names(self._fields)]
        if len(times) == 1:
            return times[0]
        return f"CASE WHEN {' AND '.join(f'{time} IS NOT NULL' for time in times)} THEN least({', '.join(times)}) END"

    def _last_seen(self, time: str, span: Span) -> ChartQuery:
        return self._query(f"{self._select([time, *self._tags], span, self._tags)} ORDER BY 1 NULLS FIRST")

    # --- values -------------------------------------------------------------------------------------------------------

    def _top_devices(self, request: requests.TopDevices) -> ChartQuery:
        self._require_readings()
        score = f"{request.aggregate}({_as_number(self._numbers()[0])})"
        scores = self._select([score, *self._tags], self._reach.of_values(request.bounds), self._tags)
        order = ", ".join([f"1 {request.order}", *self._tags])
        # Only numbers pass HAVING: NaN would sort above them.
        return self._query(f"{scores} HAVING {score} >= 0 OR {score} < 0 ORDER BY {order} LIMIT {request.count}")

    def _windows(self, request: requests.Windows) -> ChartQuery:
        self._require_readings()
        lines, span = request.lines, self._reach.of_values(request.bounds)
        keys = self._keys(lines.keys)
        window = f"date_bin({duration_of(request.step)}, {self._time}) AS {self._time}"
        aggregates, values = [], []
        for field in self._numbers() if lines.is_mean else self._fields:
            name, operand = quote_name(field.name), _as_number(field)
            value = f"avg({operand})" if lines.is_mean or field.type in _NUMBERS else f"last({name})"
            aggregates += [value, f"min({operand})", f"max({operand})", f"count({name})"]
            aggregates += [f"last({name})"] if request.has_lasts else []
            values.append(f"{value} AS {name}")

        def select(items: list[str]) -> str:
            return self._select([window, *keys, *items], span, ["1", *keys], is_in_groups(keys, lines.groups))

        return self._query(select(aggregates), f"{select(values)}\nORDER BY 1")

    def _increases(self, request: requests.Increases) -> ChartQuery:
        reach, keys = self._reach, self._keys(request.lines.keys)
        reach.require(reach.chart.mode == "increase" and request.period == reach.chart.period)

        def period_of(time: str) -> str:
            return f"date_trunc('{request.period}', {time}, {quote_string(request.zone)})"

        # A link gets the whole periods that overlap its range. It cannot cut them, which would reveal single readings.
        (start, end), (first, last) = span_of(request.bounds), reach.range
        bars = []
        if first != -math.inf:
            margin_ms = _PERIOD_MS_MAX[request.period]
            start = min(max(start, first - margin_ms - LOOKBACK_MS_MAX), first - margin_ms)
            end = last + margin_ms
            first_bar = period_of(f"CAST({reach.timestamp(first)} AS TIMESTAMP)")
            bars = [f"{self._time} >= {first_bar}", *reach.during(self._time, (-math.inf, last))]

        # A reading at the boundary belongs to the period that it ends, as in docs/recipes.md.
        window = period_of(f"{self._time} - INTERVAL '1 ms'")
        items = [f"{window} AS {self._time}", *keys]
        for field in self._numbers():
            value = _as_number(field)
            # The unit of a counter is unknown, so the tolerance is relative. The zeros of a boolean are real.
            tolerance = f", tolerance => {value} / 10.0" if field.type in _NUMBERS else ""
            items.append(f"sum(counter_diff({value}{tolerance}, strict => false)) AS {quote_name(field.name)}")
        sums = self._select(items, (start, end + 1), ["1", *keys], is_in_groups(keys, request.lines.groups))
        sql = f"SELECT * FROM ({sums}){where(bars)}\nORDER BY 1" if bars else f"{sums}\nORDER BY 1"
        return self._query(sql, sql)

    def _points(self, request: requests.Points) -> ChartQuery:
        self._require_readings()
        keys, fields = self._keys(request.lines.keys), _names(self._fields)
        has_value = f"({' OR '.join(f'{field} IS NOT NULL' for field in fields)})"
        conditions = [has_value, *is_in_groups(keys, request.lines.groups)]
        sql = self._select([self._time, *keys, *fields], self._reach.of_values(request.bounds), (), conditions)
        return self._query(sql, f"{sql}\nORDER BY 1")

    def _newest(self, request: requests.Newest) -> ChartQuery:
        self._require_readings()
        self._reach.require(self._reach.chart.mode != "mean" or not self._averaged)  # a mean has no newest value
        keys = self._keys(request.lines.keys)
        items = ["0", *keys]
        for name in _names(self._fields):
            items += [f"last({name})", f"last_by({self._time}, {name})"]
        span = self._reach.of_newest(request.before)
        return self._query(self._select(items, span, keys, is_in_groups(keys, request.lines.groups)))

    def _lasting(self, request: requests.Lasting) -> ChartQuery:
        field = next((field for field in self._fields if field.name == request.field), None)
        self._reach.require(field is not None)
        if field is None:
            raise semantic_error(f"the chart has no field {request.field}")
        name = quote_name(field.name)
        conditions = [f"{name} IS NOT NULL", *is_in_groups(self._tags, [request.device])]
        span = self._reach.of_last_times(requests.Bounds(end=request.before))
        sql = f"{self._select([self._time, name], span, (), conditions)} ORDER BY 1 DESC LIMIT {RECENT_READINGS}"

        def guess(result: ResultColumns) -> object:
            times, values = result.by_name.values()
            return guess_lasting(times, values, is_number=field.type in _NUMBERS)

        return ChartQuery(sql, self._table.database, summarize=guess)
