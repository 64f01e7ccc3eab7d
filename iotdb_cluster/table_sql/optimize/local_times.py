"""The rules that avoid converting each row's time to local time.

A calendar window as a group key is found without any local time, which is several times faster than adding an offset.
Offsets serve all other expressions.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.table_sql.expressions.temporal.bins import UNROLLED_YEARS_MAX, Bins, search_sql
from iotdb_cluster.table_sql.expressions.temporal.conversions import micros_of
from iotdb_cluster.table_sql.expressions.temporal.zones import clock_changes, fixed_offset, offset_at
from iotdb_cluster.table_sql.expressions.times import Calendar, bigint
from iotdb_cluster.table_sql.expressions.tree import Sql, joined
from iotdb_cluster.table_sql.expressions.types import TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import column_value
from iotdb_cluster.table_sql.expressions.variables import assume
from iotdb_cluster.table_sql.plan.nodes import Aggregate, AggregateStep, Compute, Filter, Select, Window, expressions_of
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import FRAGMENT_CHARS_MAX, Reduction, ScanPlan
from iotdb_cluster.table_sql.plan.table_rows import table_rows

SOURCE_CHARS_MAX = 200  # the search repeats the expression of the time
ROUNDED_SECONDS_MAX = 100_000
ROUNDED_WINDOWS_MAX = 1_000
STEP_US = 61 * DAY_US  # time ranges are widened to whole steps, so that one that moves keeps its plan
STEPS_MAX = 6 * UNROLLED_YEARS_MAX


def _rounded(bins: Bins, low: int, high: int, now: int) -> tuple[int, int, int]:
    """Widen a time range by up to about a day, or less for short windows, so that a range that moves keeps its plan."""
    step = min(ROUNDED_SECONDS_MAX * bins.calendar.per_second, ROUNDED_WINDOWS_MAX * bins.longest)
    return max(INT64_MIN, low - low % step), min(INT64_MAX, high - high % step + step - 1), now - now % step


def unroll_calendar_windows(plan: QueryPlan) -> None:
    """Compute the calendar windows among group keys in the form that is fastest for the scan's time range.

    Between two clock changes, a division gives each row's day:

        SELECT date_trunc('day', time, 'Europe/Berlin'), avg(kw * kw) FROM readings GROUP BY 1
    """
    windows = {label: bins for label, bins in plan.time_keys.bins.items() if not bins.width}
    for node in plan.top_down() if windows else ():
        if not isinstance(node, Aggregate) or node.step is not AggregateStep.ALL:
            continue
        source = node.input
        while isinstance(source, Compute | Filter | Select | Window):
            source = source.input
        if (rows := table_rows(source)) is not None:
            scan = rows.scan
            parts = {part for sql in node.key_sql.values() for part in sql.walk()}
            faster = {}
            for label, bins in windows.items():
                if label in parts and bins.source.size <= SOURCE_CHARS_MAX and bins.source.is_portable:
                    times = assume(_rounded, bins, scan.late("low"), scan.late("high"), plan.now)
                    faster[label] = Sql("({})", bins.unrolled_sql(*times, scan.is_time(bins.source.name)))
                    plan.time_keys.steps[faster[label]] = bins
            node.key_sql = {name: sql.replaced(faster) for name, sql in node.key_sql.items()}


def unroll_zone_offsets(plan: QueryPlan) -> None:
    """Let fragments search a few clock changes for a row's local time, instead of calling DuckDB's slow conversion.

    Each row's hour is found by adding Berlin's offset at its time:

        SELECT kw FROM readings WHERE hour(time AT TIME ZONE 'Europe/Berlin') < 6
    """
    named = (calendar for _, calendar in plan.time_keys.local_times.values())
    for calendar in dict.fromkeys([plan.calendar, *plan.view_calendars, *named]):
        for scan in plan.scans() if fixed_offset(calendar.zone) is None else ():
            if not (expressions := _fragment_expressions(scan)):
                continue
            parts = set(expressions.walk())
            if not (times := {general: time for general, time in _conversions(scan, calendar) if general in parts}):
                continue
            first, end = assume(searched_micros, calendar, scan.late("low"), scan.late("high"), plan.now)
            if first < end:
                faster = {general: _local_time(calendar, time, first, end, general) for general, time in times.items()}
                if expressions.replaced(faster).size <= FRAGMENT_CHARS_MAX:
                    _replace_in_fragment(scan, faster)


def _conversions(scan: ScanPlan, calendar: Calendar) -> Iterator[tuple[Sql, Sql]]:
    """Yield the ways in which the time of a row or of its neighbor is made local, each with that column."""
    neighbors = scan.neighbors.columns if scan.neighbors else ()
    for name in (scan.time, *(column.name for column in neighbors if column.operand == scan.time)):
        time = column_value(name, TIMESTAMP)
        yield calendar.local(time.sql), time.sql
        yield calendar.in_micros.local(micros_of(time, calendar).sql), time.sql


def searched_micros(calendar: Calendar, low: int, high: int, now: int) -> tuple[int, int]:
    """Return the start and the exclusive end of the last years of a time range that lie between 1970 and now."""
    end = calendar.micros_of(min(high, now)) // STEP_US + 1
    return max(0, calendar.micros_of(low) // STEP_US, end - STEPS_MAX) * STEP_US, end * STEP_US


def _local_time(calendar: Calendar, time: Sql, first: int, end: int, general: Sql) -> Sql:
    """Return SQL for the wall-clock time, which needs the `general` form only outside a range of microseconds."""
    zone = calendar.zone
    starts = first, *clock_changes(zone, first, end - 1)
    offsets = [(calendar.units_of(start), Sql("{}", bigint(offset_at(zone, start)))) for start in starts]
    is_covered = Sql("{time} >= {} AND {time} < {}", time, calendar.units_of(first), calendar.units_of(end))
    shifted = Sql("make_timestamp({} + {})", calendar.to_micros(time), search_sql(time, offsets))
    return Sql("(CASE WHEN {} THEN {} ELSE {} END)", is_covered, shifted, general)


def _fragment_expressions(scan: ScanPlan) -> Sql:
    expressions = [condition.sql for condition in scan.filters]
    if isinstance(scan.form, Reduction):
        expressions += *scan.form.keys, *expressions_of(scan.form.aggregates)
    if scan.neighbors is not None:
        expressions += *scan.neighbors.operands, *(condition.sql for condition in scan.neighbors.filters)
    return joined(expressions)


def _replace_in_fragment(scan: ScanPlan, replacements: Mapping[Sql, Sql]) -> None:
    def rewrite(sql: Sql) -> Sql:
        return sql.replaced(replacements)

    scan.filters = [replace(condition, sql=rewrite(condition.sql)) for condition in scan.filters]
    if isinstance(reduction := scan.form, Reduction):
        reduction.keys = {rewrite(sql): name for sql, name in reduction.keys.items()}
        reduction.aggregates = {
            rewrite(sql) if isinstance(sql, Sql) else sql.rewritten(rewrite): name
            for sql, name in reduction.aggregates.items()
        }
    if (neighbors := scan.neighbors) is not None:
        neighbors.filters = [replace(condition, sql=rewrite(condition.sql)) for condition in neighbors.filters]
        neighbors.operands = {rewrite(sql): name for sql, name in neighbors.operands.items()}
