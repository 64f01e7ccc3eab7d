"""Finds out whether a view groups rows that stand for windows, and one of those reaches across a bound of its own."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import UTC
from typing import NamedTuple
from zoneinfo import ZoneInfo

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.time_units import DAY_US, MINUTE_US
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.table_sql.bind.queries import bind_query
from iotdb_cluster.table_sql.bind.warnings.lineage import Lineage
from iotdb_cluster.table_sql.execute.options import TableQueryOptions
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins, unit_bins
from iotdb_cluster.table_sql.expressions.temporal.zones import clock_changes
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.parse.parser import parse
from iotdb_cluster.table_sql.plan.held_spans import time_limit, window_around
from iotdb_cluster.table_sql.plan.nodes import Aggregate
from iotdb_cluster.table_sql.views.windows import RollupWindows
from iotdb_cluster.tables.catalog import Derivation, Table

COMPARED_YEARS = 5  # before and after now; zones had other offsets long ago
MILLISECOND_US = 1_000
CONSECUTIVE_WINDOWS = 48  # from now on, that are compared besides those of each month and clock change
_MINUTES = (60, 30, 15, 5, 1)  # the widths that an error can suggest
_CALENDAR_UNITS = ("hour", "day", "week", "month", "quarter", "year")
_SEE = "; see docs/materialized-views.md#views-of-views"
_UNCOMPARED = (
    "the windows of a source view are unknown, because its query can no longer run: repair it with CREATE OR REPLACE "
    f"MATERIALIZED VIEW, or copy its rows to a table{_SEE}"
)

type Lookup = Callable[[str | None, str], Table]


class Definition(NamedTuple):
    """A view's query, with what is needed to bind it."""

    query: str
    times: ParseContext
    lookup: Lookup


class _Grouping(NamedTuple):
    """Some `windows` by which a query groups. If it `is_label`, the key is their start, and not a field like the hour.

    The grouped rows stand for the `inner` windows of subqueries, and come from these materialized `views`.
    """

    windows: Bins
    is_label: bool
    inner: Sequence[Bins]
    views: Sequence[Table]


def describe_crossing(new: Definition, definition_of: Callable[[Table], Definition]) -> str:
    """Return the error message if a valid definition may split windows of its source, or else an empty string.

    `definition_of` is called for each materialized view below it.
    """
    for outer, is_label, inner, views in _Groupings(new).all():
        sources = [*inner, *_windows_below(views, definition_of, outer)]
        known = [each for each in sources if each is not None and (is_label or each.longest <= outer.longest)]
        if crossing := [each for each in known if not _fits(each, outer, new.times.now)]:
            return (
                "a window of a view or subquery from which the rows come reaches across a bound of the new windows, "
                "and would count entirely for the one in which it starts: select from the table, or from a view that "
                f"groups it by {_fitting_windows(crossing[-1], outer, new.times.now)}{_SEE}"
            )
        if None in sources:
            return _UNCOMPARED
    return ""


def _stored_windows(derivation: Derivation, outer: Bins) -> Bins | None:
    """Recognize the windows of a view whose query cannot be planned by their stored samples, or return None."""
    first, last, *_ = derivation.windows
    candidates = [
        unit_bins(unit, replace(outer.calendar, zone=zone), outer.source)
        for unit in _CALENDAR_UNITS
        for zone in (outer.calendar.zone, UTC)
    ]
    candidates.append(Bins(replace(outer.calendar, zone=UTC), outer.source, width=last - first + 1, origin=first))
    matching = (bins.simplified() for bins in candidates if RollupWindows(bins).signature() == derivation.windows)
    return next(matching, None)


def _windows_below(
    views: Sequence[Table], definition_of: Callable[[Table], Definition], outer: Bins
) -> Iterator[Bins | None]:
    """Yield the windows of some materialized views and of all that they are computed from, or None if unknown."""
    pending = list(views)
    seen = set()
    while pending:
        if (view := pending.pop()).full_name in seen:
            continue
        seen.add(view.full_name)
        try:
            groupings = list(_Groupings(definition_of(view)).all())
        except CallerError:  # the view's status has the reason
            yield None if view.derivation is None else _stored_windows(view.derivation, outer)
            continue
        for grouping in groupings:
            if grouping.is_label:
                yield grouping.windows
                pending += grouping.views


class _Groupings:
    """Finds the time windows in the group keys of a query, including those of its saved queries."""

    def __init__(self, definition: Definition) -> None:
        options = TableQueryOptions(definition.times, pushdown=False, checks_resets=False)
        workspace = options.workspace(options.dialect.split(definition.query))
        nodes = bind_query(workspace, parse(workspace.statement), definition.lookup).plan.bottom_up()
        self._lineage = Lineage(nodes)
        self._time_keys = workspace.time_keys
        self._keys = [key for node in nodes if isinstance(node, Aggregate) for key in node.key_sql.values()]
        self._grouped = {sql for key in self._keys for sql in self._copies(key)}
        self._views = {
            scan.time: scan.table for scan in workspace.scans if scan.table.derivation and not scan.table.alert
        }

    def all(self) -> Iterator[_Grouping]:
        for key in self._keys:
            copies = self._copies(key)
            labels = [self._time_keys.bins[sql] for sql in copies if sql in self._time_keys.bins]
            parts = (part for sql in copies for part in sql.walk())
            for windows in labels or filter(None, map(self._time_keys.steps.get, parts)):
                yield _Grouping(windows.simplified(), bool(labels), *self._below(windows.source))

    def _copies(self, sql: Sql) -> list[Sql]:
        """Return an expression and, as long as it is a column, its definitions."""
        copies = [sql]
        for each in copies:
            copies += [definition for definition in self._lineage.definitions(each.name) if definition not in copies]
        return copies

    def _below(self, time: Sql) -> tuple[list[Bins], list[Table]]:
        """Return the windows of the subqueries, and the views, from which a time comes."""
        windows: list[Bins] = []
        views = []
        times = [time]
        for sql in (copy for each in times for copy in self._copies(each)):
            if sql.name in self._views:
                views.append(self._views[sql.name])
            elif (bins := self._time_keys.bins.get(sql)) is not None and bins.source not in times:
                windows += [bins] if sql in self._grouped else []
                times.append(bins.source)
        return windows, views


def _fits(inner: Bins, outer: Bins, now: int) -> bool:
    """Return whether the windows nest, or would if the inner ones began a millisecond earlier.

    That offset makes a counter's window include the reading that ends it, and then also the outer window.
    """
    millisecond = inner.calendar.units_of(MILLISECOND_US) if inner.width else MILLISECOND_US
    return nests(inner, outer, now) or nests(replace(inner, origin=inner.origin - millisecond), outer, now)


def nests(inner: Bins, outer: Bins, now: int) -> bool:
    """Return whether each inner window lies within an outer one, in the years around now."""
    if inner.width and outer.width:
        return inner.refines(outer)
    if time_limit(outer) <= 0 or time_limit(inner) <= 0:  # such as centuries, which cannot be listed
        return inner.refines(outer) or inner.longest < outer.longest
    return all(window_around(inner, bound)[0] == bound for bound in _sample_bounds(inner, outer, now))


def _sample_bounds(inner: Bins, outer: Bins, now: int) -> Iterator[int]:
    """Yield bounds of the outer windows. Both kinds are regular between clock changes, except for months."""
    calendar = outer.calendar
    first, last = (calendar.micros_of(now) + side * COMPARED_YEARS * 365 * DAY_US for side in (-1, 1))
    zones = {bins.calendar.zone for bins in (inner, outer) if not bins.width}
    changes = [change + side for zone in zones for change in clock_changes(zone, first, last) for side in (-1, 0)]
    times = [now + number * outer.longest for number in range(CONSECUTIVE_WINDOWS)]
    times = [time for time in times if calendar.micros_of(time) < last]
    for time in (*times, *map(calendar.units_of, (*range(first, last, 30 * DAY_US), *changes))):
        interruption_point()
        yield from window_around(outer, time)


def _fitting_windows(inner: Bins, outer: Bins, now: int) -> str:
    """Describe the longest common windows that nest in the outer ones, and are no longer than the inner ones."""
    calendar = outer.calendar
    candidates: dict[str, Bins] = {}
    if isinstance(calendar.zone, ZoneInfo) or calendar.zone is UTC:
        for unit in ("month", "day", "hour"):
            candidates[f"date_trunc('{unit}', time, '{calendar.zone}')"] = unit_bins(unit, calendar, outer.source)
    for minutes in _MINUTES:
        width = calendar.units_of(minutes * MINUTE_US)
        candidates[f"date_bin({minutes}m, time)"] = Bins(replace(calendar, zone=UTC), outer.source, width=width)
    fitting = (
        text
        for text, bins in candidates.items()
        if bins.longest <= inner.longest and nests(bins.simplified(), outer, now)
    )
    return next(fitting, "these same windows")
