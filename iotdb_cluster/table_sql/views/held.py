"""The parts of a materialized view's analysis and plan that concern HOLD."""

from __future__ import annotations

from typing import NamedTuple

from iotdb_cluster.table_sql.bind.queries import BoundQuery
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans, Method, SpanPart, Track
from iotdb_cluster.tables.catalog import TableColumn
from iotdb_cluster.tables.errors import semantic_error


class ViewHold(NamedTuple):
    """The HOLD of a view. A reading affects the `max_age` after it, and in the `interpolated` tracks also before it.

    `columns` are the time and the fields that it reads, and `regions` has the zone whose rules place its windows.
    """

    max_age: int
    per_second: int
    interpolated: tuple[Track, ...]
    window: Sql
    columns: tuple[TableColumn, ...]
    regions: frozenset[str]


def view_hold(workspace: Workspace) -> ViewHold | None:
    """Return the HOLD of a bound query with one scan, if it has one. Raises CallerError if a view cannot have it."""
    (scan,) = workspace.scans
    if not isinstance(form := scan.form, HeldSpans):
        return None
    if form.bins is None or form.max_age is None:
        raise semantic_error(
            "in a materialized view, HOLD needs a SIZE, and a MAX_AGE that limits the windows which a row can change"
        )
    window = ColumnRef(form.name_of(SpanPart.WINDOW_START))
    keys = {key.sql for select in workspace.grouped_selects for key in select.keys}
    if window not in keys or ColumnRef(form.name_of(SpanPart.WINDOW_END)) in keys:
        raise semantic_error("a materialized view over HOLD must GROUP BY window_start, and by no other time")
    return ViewHold(
        form.max_age,
        form.per_second,
        tuple(track for track in form.tracks if track.method is not Method.PREVIOUS),
        window,
        tuple(scan.columns[name] for name in (scan.time, *form.named_fields())),
        frozenset(() if form.bins.width else [str(form.bins.calendar.zone)]),
    )


def without_silent_windows(_workspace: Workspace, query: BoundQuery) -> BoundQuery:
    """Leave out the windows that no row of a device lasts into. A retired device would otherwise get rows forever."""
    for scan in query.plan.scans():
        if isinstance(scan.form, HeldSpans):
            scan.form.skips_silence = True
    return query
