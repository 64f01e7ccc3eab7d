"""Tells the center how far a link has come, and which problems it has."""

from __future__ import annotations

import math

from iotdb_cluster.common.link_records import SiteReport
from iotdb_cluster.coordinator.links.connection import CenterConnection
from iotdb_cluster.coordinator.links.progress import LinkProgress
from iotdb_cluster.links.messages import PROBLEM_CHARS_MAX, PROBLEMS_MAX, Append, Appended
from iotdb_cluster.runtime.world import Clock


class Reporter:
    """Sends a link's report at least every `period_ms`, in a request of its own unless rows have carried it."""

    def __init__(self, clock: Clock, connection: CenterConnection, progress: LinkProgress, period_ms: int) -> None:
        self._clock = clock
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
        is_first = not (self._sent and self._sent.complete_until_ms)
        is_news |= has_advanced and (is_first or bool(self._progress.waiters))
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
        shown = tuple(problem[:PROBLEM_CHARS_MAX] for problem in sorted(problems)[:PROBLEMS_MAX])
        return SiteReport(self._interval_ms, self._progress.complete_until_ms, shown)

    def _mark_sent(self, report: SiteReport) -> None:
        self._sent = report
        self.due_ms = self._clock.monotonic_ms() + self._period_ms
