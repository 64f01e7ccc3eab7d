"""Keeps a link connected, and its changes tracked while it is not. Importing this module loads Arrow."""

from __future__ import annotations

import asyncio
import logging
import math
from functools import reduce
from operator import or_

from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_ranges import intersect, unite
from iotdb_cluster.coordinator.links.connection import CenterConnection, LinkSuperseded, TableRefused
from iotdb_cluster.coordinator.links.linked_table import tracked_table
from iotdb_cluster.coordinator.links.progress import LinkProgress
from iotdb_cluster.coordinator.links.sender import ROUND_MS, Sender
from iotdb_cluster.coordinator.links.services import LinkServices
from iotdb_cluster.coordinator.links.trackers import LinkTrackers
from iotdb_cluster.data.link_tracking import TableChanges, TrackedTable
from iotdb_cluster.links.request_sizes import RequestSizes
from iotdb_cluster.links.schemas import first_linked_time
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.links import linked_tables
from iotdb_cluster.runtime.channels import ChannelError, Endpoint
from iotdb_cluster.runtime.tasks import completes_within

logger = logging.getLogger(__name__)

_BACKOFF = Backoff(first_ms=250, longest_ms=3_000)
LASTING_RETRY_MS = 60_000
FINAL_FAILURES = 3  # in a row, after which waiting statements fail


async def run_link(services: LinkServices, progress: LinkProgress) -> None:
    """Send a link's changes, and connect again after each failure, until cancelled."""
    await _LinkRunner(services, progress).run()


class _LinkRunner:
    """Runs one sender of a link after another, and spaces the attempts to connect."""

    def __init__(self, services: LinkServices, progress: LinkProgress) -> None:
        self._services = services
        self._node = services.refreshing.node
        self._clock = self._node.world.clock
        self._progress = progress
        self._trackers = LinkTrackers(self._node, progress.link.id)
        self._sizes = RequestSizes(progress.link.options.max_rate)
        self._sender: Sender | None = None
        self._tracked_ms = -math.inf
        self._failures = 0  # in a row, without progress between them
        self._answered_requests = 0  # of the present sender, at its last failure

    async def run(self) -> None:
        progress = self._progress
        while progress.link.pause is not None:
            await self._track_offline()
            await asyncio.sleep(ROUND_MS / 1000)
        progress.rounds += 1
        while True:
            complete_round = progress.complete_round
            patience = self._node.deadline(LASTING_RETRY_MS)
            message, is_lasting = await self._send_until_failure()
            if progress.complete_round > complete_round or patience.passed:
                self._failures = 0
            await self._pause(message, is_lasting=is_lasting)

    async def _send_until_failure(self) -> tuple[str | None, bool]:
        """Connect, and run a new sender until it fails. Return the error, and whether an early retry is pointless.

        There is no error if the connection was superseded. The changes that the sender has not released stay claimed,
        and the next one repeats them.
        """
        link = self._progress.link

        try:
            endpoint = Endpoint(link.url, link.user, link.password or "", link.options.ca_file, link.options.proxy)
            channel = self._node.world.open_channel(endpoint)
            try:
                connection = CenterConnection(self._node, self._progress, channel, self._sizes, self._pause_after_cut)
                await connection.open()
                self._answered_requests = 0
                self._sender = Sender(self._services, self._progress, connection)
                await self._sender.run()
            finally:
                self._sender = None
                self._progress.is_connected = False
                await channel.close()
        except LinkSuperseded:
            logger.debug("link %s: its connection was superseded", link.name)
        except ChannelError as error:
            return str(error), error.is_lasting
        except (CallerError, TableRefused) as error:
            return error.message if isinstance(error, CallerError) else str(error), False
        except Exception as error:
            # A new sender starts from the trackers alone, so even an unexpected error can be retried safely.
            self._node.tasks.record_failure(f"link {link.name}", error)
            return f"internal error: {error!r}", True
        return None, False

    async def _pause_after_cut(self, error: ChannelError, answered_requests: int) -> None:
        if answered_requests > self._answered_requests:
            self._answered_requests = answered_requests
            self._failures = 0
        await self._pause(str(error), is_lasting=False)

    async def _pause(self, message: str | None, *, is_lasting: bool) -> None:
        """Show a failure, and wait until the next attempt to connect is due."""
        progress = self._progress
        if message is not None and message != progress.error:
            logger.warning("link %s is not connected: %s", progress.link.name, message)
        progress.is_connected = False
        progress.error = message
        progress.is_error_lasting = is_lasting
        self._failures += 1
        if is_lasting or self._failures >= FINAL_FAILURES:
            progress.error_round = progress.rounds
        if self._failures > 1 and self._clock.monotonic_ms() - self._tracked_ms >= ROUND_MS:
            await self._track_offline()
        await asyncio.sleep(_BACKOFF.pause_ms(self._failures, self._node.world.random) / 1000)
        pause = self._node.deadline(LASTING_RETRY_MS)
        while is_lasting and not (progress.is_awaited_after(progress.rounds) or pause.passed):
            progress.wake.clear()
            await completes_within(progress.wake.wait(), max(1.0, pause.left_ms))
        progress.rounds += 1

    async def _track_offline(self) -> None:
        """Create the trackers of new tables, and show the changes as unsent."""
        node = self._node
        progress = self._progress
        self._tracked_ms = self._clock.monotonic_ms()
        try:
            await node.meta.barrier(node.write_deadline())
            state = node.meta.state
            if (link := state.links.by_id(progress.link.id)) is None:
                return
            first_times = {table.id: first_linked_time(link, table) for table in linked_tables(state.tables, link)}
            tracked = [tracked_table(state, link, table) for table in linked_tables(state.tables, link)]
            parts = await self._unsent_changes(tracked)
            for item in tracked:
                changes = reduce(or_, (part.get(item.table, TableChanges()) for part in parts), TableChanges())
                table = progress.table(item.table)
                table.unsent = intersect(
                    [unite([changes.history, changes.changed]), ((first_times[item.table], INT64_MAX),)]
                )
            if progress.complete_until_ms not in (None, link.complete_until_ms):
                command = commands.RecordLinkProgress(link.id, progress.complete_until_ms, None)
                await node.meta.propose(command, node.write_deadline())
        except CallerError as error:
            logger.info("link %s cannot read its trackers: %s", progress.link.name, error.message)

    async def _unsent_changes(self, tracked: list[TrackedTable]) -> list[dict[int, TableChanges]]:
        """Return the changes that the center may lack, in several parts by table id."""
        if self._sender is not None:
            # A claim would make the waiting sender repeat the work that it has not released.
            groups = (await self._trackers.read(tracked)).values()
            if all(group.is_current for group in groups) and (claimed := self._sender.claims.unreleased()) is not None:
                return [*claimed, *(group.pending for group in groups)]
            self._sender.claims.record_other_claim()
        return [claim.tables for claim in (await self._trackers.claim(tracked)).values()]
