"""What the translator has learned about expressions that depend on a time only through its window."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins, unit_bins
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import DATE, LOCAL_TIMESTAMP, TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import NULL, SqlValue

_DATE_UNITS = ("day", "week", "month", "quarter", "year")


class NamedPeriod(NamedTuple):
    """Calendar windows of one unit, each of which has its own value of some expression, such as '2025-03'."""

    unit: str
    bins: Bins

    @property
    def number(self) -> Sql:
        """A cheap integer that tells the same windows apart."""
        return Sql("(epoch_us(date_trunc('{}', {})))", self.unit, self.bins.calendar.local(self.bins.source))


@dataclass(slots=True)
class TimeKeys:
    """The time expressions of one query that allow pushdown, each keyed by its SQL.

    `bins` has the labels of windows. `steps` has all expressions that are constant within windows, such as the hour of
    the day. `epochs` maps the label of a window in seconds to that label as a TIMESTAMP. `local_times` maps a
    wall-clock time to its instant and zone, and `dates` a local date to its instant.

    `definitions` has the expressions of the columns of subqueries. What follows from them may name the subquery's own
    columns, and then takes effect only if it is inlined.
    """

    bins: dict[Sql, Bins] = field(default_factory=dict)
    steps: dict[Sql, Bins] = field(default_factory=dict)
    epochs: dict[Sql, SqlValue] = field(default_factory=dict)
    local_times: dict[Sql, tuple[Sql, Calendar]] = field(default_factory=dict)
    dates: dict[Sql, Sql] = field(default_factory=dict)
    named_periods: dict[Sql, NamedPeriod] = field(default_factory=dict)
    definitions: dict[Sql, Sql] = field(default_factory=dict)

    def substitute(self, columns: Mapping[str, Sql]) -> None:
        """Replace columns with their expressions in everything that has been recorded."""

        def replaced(sql: Sql) -> Sql:
            return sql if columns.keys().isdisjoint(sql.columns) else sql.with_columns(columns)

        def moved(bins: Bins) -> Bins:
            return replace(bins, source=replaced(bins.source))

        def updated[T](entries: Mapping[Sql, T], update: Callable[[T], T]) -> dict[Sql, T]:
            return {replaced(sql): update(entry) for sql, entry in entries.items()}

        self.bins = updated(self.bins, moved)
        self.steps = updated(self.steps, moved)
        self.epochs = updated(self.epochs, lambda label: replace(label, sql=replaced(label.sql)))
        self.local_times = updated(self.local_times, lambda local: (replaced(local[0]), local[1]))
        self.dates = updated(self.dates, replaced)
        self.named_periods = updated(self.named_periods, lambda period: period._replace(bins=moved(period.bins)))

    def _origin(self, value: SqlValue) -> Sql:
        """Return the expression of a value, or its definition if it is a column of a subquery."""
        return self.definitions.get(value.sql, value.sql) if self.definitions else value.sql

    def record_epoch_time(self, time: SqlValue, seconds: SqlValue, rules: TypeRules) -> SqlValue:
        """Record a time that is computed from a subquery's window in seconds, and return it with that window's type."""
        origin = self._origin(seconds)
        if (label := self.epochs.get(origin)) is None:
            return time
        time = rules.cast(time, TIMESTAMP)
        self.definitions[time.sql] = label.sql
        self.epochs[time.sql.replaced({seconds.sql: origin})] = label
        return time

    def common_windows(self, sql: Sql, time: str) -> tuple[Bins | None, Sql]:
        """Return windows within which all steps of the column `time` in `sql` are constant, and the remaining SQL."""
        parts = set(sql.walk())
        used = {step: bins for step, bins in self.steps.items() if bins.source.name == time and step in parts}
        days = [unit_bins("day", bins.calendar, bins.source) for bins in used.values()]  # for weeks with months
        finest = next((bins for bins in (*used.values(), *days) if all(map(bins.refines, used.values()))), None)
        if finest is None or finest.longest > INT64_MAX:  # a wall-clock width may not fit in nanoseconds
            return None, sql
        unit = max(1, finest.calendar.micros_of(1))
        if not finest.width and (finest.span_us % unit or finest.origin % unit):
            return None, sql
        return finest.simplified(), sql.replaced(dict.fromkeys(used, NULL.sql))

    def record_steps(self, value: SqlValue, time: SqlValue, bins: Bins) -> SqlValue:
        """Record that a value is constant within each of the wall-clock `bins` of a time, and return the value."""
        if time.type is TIMESTAMP:
            self.steps[value.sql] = bins
        elif time.type is LOCAL_TIMESTAMP and self._origin(time) in self.local_times:
            source, calendar = self.local_times[self._origin(time)]
            span_us = bins.span_us or bins.width  # wall-clock times are microseconds
            self.steps[value.sql] = replace(bins, calendar=calendar, source=source, width=0, span_us=span_us)
        return value

    def record_name(self, value: SqlValue, time: SqlValue, unit: str, calendar: Calendar) -> SqlValue:
        """Record that each day, month or year of a time has its own value of an expression, and return that."""
        self.record_steps(value, time, unit_bins(unit, calendar, time.sql))
        if value.sql in self.steps:
            self.named_periods[value.sql] = NamedPeriod(unit, self.steps[value.sql])
        return value

    def record_cast(self, value: SqlValue, source: SqlValue, calendar: Calendar) -> SqlValue:
        """Record a cast of a time to a date or to a wall-clock time, and return its result."""
        origin = self._origin(source)
        if source.type is TIMESTAMP and value.type is LOCAL_TIMESTAMP:
            self.local_times[value.sql] = source.sql, calendar
        if source.type is TIMESTAMP and value.type is DATE:
            self.dates[value.sql] = source.sql
            if origin in self.bins and (bins := self.steps.get(origin)) is not None:
                for unit in (unit for unit in _DATE_UNITS if bins == unit_bins(unit, calendar, bins.source)):
                    self.named_periods[value.sql] = NamedPeriod(unit, bins)
        return self.record_steps(value, source, unit_bins("day", calendar, source.sql)) if value.type is DATE else value
