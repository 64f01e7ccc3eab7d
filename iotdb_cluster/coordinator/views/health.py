"""Finds and describes the defects of a materialized view that no refresh corrects: stuck, gaps or suspect rows."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.precision import PER_MS, from_ms
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.coordinator.tables.view_binding import frozen_before, hidden_cutoffs
from iotdb_cluster.coordinator.tables.view_gaps import frozen_gaps, stalled_windows
from iotdb_cluster.tables.catalog import Table

if TYPE_CHECKING:
    from iotdb_cluster.table_sql.views.windows import RollupWindows

STUCK, INCOMPLETE = "STUCK", "INCOMPLETE"  # the states of a view with a defect
RANGES_SHOWN_MAX = 5
_OPEN_START_MAX = INT64_MIN + 2**56  # a range without a start begins with the first whole window
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class Defect(NamedTuple):
    """The state of a view that needs a user's action, and a message that says which."""

    state: str
    message: str
    is_suspect: bool = False  # no rows are missing, but some may be wrong


def time_text(time: int, precision: str) -> str:
    """Return a time as an SQL literal: a date in UTC, or a number if no date has that exact value."""
    time_ms, rest = divmod(time, PER_MS[precision])
    try:
        moment = _EPOCH + timedelta(milliseconds=time_ms)
    except OverflowError:
        return str(time)
    text = moment.isoformat(timespec="milliseconds" if moment.microsecond else "seconds")
    return str(time) if rest else text.replace("+00:00", "Z")


def ranges_text(ranges: Intervals, precision: str) -> str:
    """Describe the first few time ranges. The end of each is exclusive."""
    texts = [
        f"{'the start' if low <= _OPEN_START_MAX else time_text(low, precision)} to {time_text(high + 1, precision)}"
        for low, high in ranges
    ]
    more = f" and in {len(texts) - RANGES_SHOWN_MAX} more ranges" if len(texts) > RANGES_SHOWN_MAX else ""
    return ", ".join(texts[:RANGES_SHOWN_MAX]) + more


def current_time(node: NodeContext) -> int:
    return from_ms(node.world.clock.wall_ms(), node.settings.timestamp_precision)


def is_stuck(node: NodeContext, view: Table, windows: RollupWindows | None) -> bool:
    """Return whether rows with the current time cannot reach a view. Without `windows`, only a future cutoff counts.

    A short TTL on some devices of the tree does not count, because the view still follows the others.
    """
    now, cutoff = current_time(node), frozen_before(node, view)
    has_sources = node.meta.state.tables.has_all_sources(view)
    if view.derivation is None or not has_sources or windows is None or not now - windows.length < cutoff <= now:
        return cutoff > now
    start, hidden = windows.bounds(now)[0] - view.derivation.lookback, hidden_cutoffs(node, view.derivation)
    return hidden.earliest > start or not (hidden | Cutoffs.uniform(start)).covers(view.derivation.expired)


def find_defect(node: NodeContext, view: Table, windows: RollupWindows | None) -> Defect | None:
    """Return the more severe defect of a view, if it has any."""
    precision = node.settings.timestamp_precision
    recompute = f"REFRESH MATERIALIZED VIEW {view.sql_name} WHERE {sql_name(view.time.name)} >= START"
    if is_stuck(node, view, windows):
        cutoff = time_text(frozen_before(node, view), precision)
        return Defect(
            STUCK,
            f"new rows do not reach it, because the windows before {cutoff} are frozen: correct the clock or the TTL "
            f"of its source, and if it stays frozen, run {recompute}",
        )
    if view.derivation is None or not (gaps := frozen_gaps(node, view)):
        return _stalled_defect(node, view, recompute) or _suspect_defect(node, view, recompute)
    lacked = "late rows, or changes of a joined table," if view.derivation.joined else "changes"
    advice = f"restore the source's rows and run {recompute}"
    if gaps[0][0] >= view.derivation.expired.latest + view.derivation.lookback:
        advice = "the source's rows are only hidden so far, so correct the clock or raise the source's TTL"
    return Defect(
        INCOMPLETE,
        f"it lacks {lacked} in the frozen windows from {ranges_text(gaps, precision)}: {advice}, "
        f"or run ALTER MATERIALIZED VIEW {view.sql_name} ACCEPT GAPS",
    )


def _stalled_defect(node: NodeContext, view: Table, recompute: str) -> Defect | None:
    if not (stalled := stalled_windows(node, view)):
        return None
    return Defect(
        INCOMPLETE,
        f"rows in the windows from {ranges_text(stalled, node.settings.timestamp_precision)} ignore changes, because "
        f"a counter's previous reading is gone: insert that reading again and run {recompute}, or select a single "
        f"window to compute it without that step; for any gap that remains, run ALTER MATERIALIZED VIEW "
        f"{view.sql_name} ACCEPT GAPS",
    )


def frozen_suspects(node: NodeContext, view: Table) -> Intervals:
    """Return the suspect time ranges of a view that begin in a frozen window, and that no refresh will correct."""
    if view.derivation is None or not view.derivation.suspect:
        return ()
    cutoff = frozen_before(node, view)
    return tuple((low, high) for low, high in view.derivation.suspect if low < cutoff)


def _suspect_defect(node: NodeContext, view: Table, recompute: str) -> Defect | None:
    if not (suspect := frozen_suspects(node, view)):
        return None
    return Defect(
        INCOMPLETE,
        "release 0.6.0 may have stored wrong values in its frozen windows from "
        f"{ranges_text(suspect, node.settings.timestamp_precision)}: restore the source's rows and run {recompute}, "
        f"or check the values and run ALTER MATERIALIZED VIEW {view.sql_name} ACCEPT GAPS",
        is_suspect=True,
    )
