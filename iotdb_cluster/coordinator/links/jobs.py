"""Runs the sender of each link on the leader of the meta group, and reports on them."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.link_messages import AWAIT_LINK, LINK_STATUS, AwaitLink, LinkOutcome, LinkStatus
from iotdb_cluster.common.link_records import Link
from iotdb_cluster.coordinator.jobs.scheduler import RecurringJob
from iotdb_cluster.coordinator.links.progress import LinkProgress, Waiter
from iotdb_cluster.coordinator.links.services import LinkServices
from iotdb_cluster.meta.links import linked_tables
from iotdb_cluster.tables.errors import semantic_error

logger = logging.getLogger(__name__)

AWAIT_MS = 2_000  # longest wait within one `AWAIT_LINK` call
AWAIT_CHECK_MS = 20
WAITER_LEASE_MS = 10_000
WAITERS_MAX = 64  # per link


def _settings(link: Link) -> tuple[object, ...]:
    return link.url, link.user, link.password, link.options, link.pause


class LinkJobs:
    """Provides the scheduler with one job per link, and stops it when the link or the leader changes."""

    def __init__(self, services: LinkServices) -> None:
        self._services = services
        self._node = services.refreshing.node
        self._scheduler = services.refreshing.scheduler
        self._progress: dict[int, LinkProgress] = {}
        self._decided = 0
        self._scheduler.sources.append(self._jobs)
        self._node.calls.serve(AWAIT_LINK, self._await_link)
        self._node.calls.serve(LINK_STATUS, self._serve_status)

    def _jobs(self) -> list[RecurringJob]:
        links = {link.id: link for link in self._node.meta.state.links.all()}
        running = links if self._scheduler.may_read else {}
        oldest_ms = self._node.world.clock.monotonic_ms() - WAITER_LEASE_MS
        for key, progress in self._progress.items():
            if progress.task is not None and (key not in running or _settings(links[key]) != _settings(progress.link)):
                progress.task.cancel()
                progress.task = None
            progress.waiters = {ticket: item for ticket, item in progress.waiters.items() if item.asked_ms > oldest_ms}
            if self._decided != self._node.meta.state.decided:  # there may be a new table
                progress.wake.set()
        self._decided = self._node.meta.state.decided
        self._progress = {
            key: self._progress.get(key) or LinkProgress(link, complete_until_ms=link.proven_until_ms)
            for key, link in running.items()
        }
        return [
            RecurringJob(("link", key), 0, partial(self._send, key), writes=False, title=f"link {link.name}")
            for key, link in links.items()
        ]

    async def _send(self, link_id: int) -> None:
        module = await self._services.load("reconnection")
        progress = self._progress.get(link_id)
        link = self._node.meta.state.links.by_id(link_id)
        if progress is None or link is None:
            return
        progress.link = link
        progress.error = None
        progress.is_error_lasting = False
        progress.task = asyncio.current_task()
        try:
            await module.run_link(self._services, progress)
        finally:
            progress.is_connected = False

    def statuses(self) -> list[LinkStatus]:
        """Return the status of each link, or nothing unless this node leads the meta group."""
        state = self._node.meta.state
        return [
            (self._progress.get(link.id) or LinkProgress(link)).status(link, linked_tables(state.tables, link))
            for link in (state.links.all() if self._node.meta.leads else ())
        ]

    async def _serve_status(self, _: None, deadline: Deadline) -> list[LinkStatus]:
        await self._scheduler.require_leadership(deadline)
        return self.statuses()

    async def _await_link(self, request: AwaitLink, deadline: Deadline) -> LinkOutcome:
        await self._scheduler.require_leadership(deadline)
        link = self._node.meta.state.links.by_id(request.link)
        if link is None or link.pause is not None or (progress := self._progress.get(link.id)) is None:
            return LinkOutcome(False, "it was dropped" if link is None else link.pause or "a restore is running", [])
        if request.ticket not in progress.waiters and len(progress.waiters) >= WAITERS_MAX:
            raise semantic_error(f"{WAITERS_MAX} statements are already waiting for the link: try again later")
        waiter = progress.waiters.setdefault(request.ticket, Waiter(progress.rounds + 1, request.verified, 0))
        waiter.asked_ms = self._node.world.clock.monotonic_ms()
        progress.wake.set()
        patience = deadline.within(min(AWAIT_MS, deadline.left_ms / 2))
        while (outcome := _outcome(progress, waiter)) is None:
            if patience.passed:
                return LinkOutcome(False, None, [])
            await asyncio.sleep(AWAIT_CHECK_MS / 1000)
        progress.waiters.pop(request.ticket, None)
        return outcome


def _outcome(progress: LinkProgress, waiter: Waiter) -> LinkOutcome | None:
    """Return the final outcome for a waiting statement, or None if it has none yet."""
    if waiter.results is not None:
        return LinkOutcome(True, None, waiter.results)
    if progress.error is not None and progress.error_round >= waiter.round:
        return LinkOutcome(False, progress.error, [])
    if waiter.verified is not None or progress.complete_round < waiter.round:
        return None
    for table in sorted(progress.tables.values(), key=lambda table: table.hold_advice is not None):
        name = f"the table '{table.name}'"
        if table.error is not None:
            return LinkOutcome(False, f"{name} is stopped: {table.error}", [])
        if table.held_rows:
            text = f"the center holds the deletion of {table.held_rows} rows of {name}"
            return LinkOutcome(False, f"{text}: {table.hold_advice or 'accept or reject it there with ALTER SITE'}", [])
    return LinkOutcome(True, None, [])
