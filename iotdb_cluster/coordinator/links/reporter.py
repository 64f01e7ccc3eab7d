"""Tells the center how far a link has come, and which problems it has."""

from __future__ import annotations

import math

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.link_records import SiteReport
from iotdb_cluster.common.wording import rounded_duration
from iotdb_cluster.coordinator.links.connection import CenterConnection
from iotdb_cluster.coordinator.links.kept_rows import kept_rows
from iotdb_cluster.coordinator.links.progress import LinkProgress
from iotdb_cluster.coordinator.links.site_completeness import CLOCK_DIFFERENCE_MS_MAX
from iotdb_cluster.links.messages import PROBLEM_CHARS_MAX, PROBLEMS_MAX, Append, Appended

LEAD_STEP_MS = 5_000  # a measured lead of the clock includes the delay of a response, and varies by less than this


class Reporter:
    """Sends a link's report at least every `period_ms`, in a request of its own unless rows have carried it."""

    def __init__(self, node: NodeContext, connection: CenterConnection, progress: LinkProgress, period_ms: int) -> None:
        self._node = node
        self._clock = node.world.clock
        self._connection = connection
        self._progress = progress
        self._interval_ms = progress.link.options.interval_ms
        self._period_ms = period_ms
        self._sent: SiteReport | None = None
        self.due_ms = -math.inf

    async def send_if_due(self, *, has_advanced: bool) -> None:
        """Send the report if it is due or has news. A completed round is news if it is the first one, or is awaited."""
        report = self._current()
        is_news = self._sent is None or report.problems != self._sent.problems
        was_complete = self._sent is not None and self._sent.complete_until_ms is not None
        is_news |= has_advanced and bool(self._progress.waiters)
        is_news |= was_complete != (report.complete_until_ms is not None)
        if is_news or self._clock.monotonic_ms() >= self.due_ms:
            self._mark_sent(report)
            await self._connection.request(Append(self._connection.token, (), report), Appended)

    def take_changed(self) -> SiteReport | None:
        """Return the report for the caller to send with its rows, or None if the center already has it."""
        report = self._current()
        if report == self._sent:
            return None
        self._mark_sent(report)
        return report

    def _current(self) -> SiteReport:
        link = self._connection.link()
        names = {record.id: record.name for record in link.tables}
        problems = [f"{table.name}: {table.error}" for table in self._progress.tables.values() if table.error]
        problems += [f"{names.get(key, key)}: rows expired at the edge before they were sent" for key, _ in link.gaps]
        lead_ms = self._connection.center_clock.edge_lead_ms
        if abs(lead_ms) > CLOCK_DIFFERENCE_MS_MAX:
            difference = f"{rounded_duration(abs(lead_ms))} {'ahead of' if lead_ms > 0 else 'behind'}"
            problems.append(f"its clock is {difference} that of the center: correct it, and run VERIFY LINK")
        problems += [item.what for findings in kept_rows(self._node.meta.state, link).values() for item in findings]
        tables = self._progress.tables.values()
        problems += [f"{table.name}: a delete is held: {table.hold_advice}" for table in tables if table.hold_advice]
        shown = tuple(problem[:PROBLEM_CHARS_MAX] for problem in sorted(problems)[:PROBLEMS_MAX])
        return SiteReport(self._interval_ms, self._complete_until_ms(lead_ms), shown)

    def _complete_until_ms(self, lead_ms: int) -> int | None:
        """Return the link's `complete_until_ms`, but no later than the center's clock showed at that moment."""
        until_ms = self._progress.complete_until_ms
        if until_ms is None or until_ms > self._clock.wall_ms():  # this clock has been set back
            return None
        if lead_ms < LEAD_STEP_MS:
            return until_ms
        return max(0, until_ms - math.ceil(lead_ms / LEAD_STEP_MS) * LEAD_STEP_MS)

    def _mark_sent(self, report: SiteReport) -> None:
        self._sent = report
        self.due_ms = self._clock.monotonic_ms() + self._period_ms
