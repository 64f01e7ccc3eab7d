"""Sends the changes of one link to its center. See docs/design/links.md. Importing this module loads Arrow."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterator, Mapping
from functools import partial, reduce
from itertools import islice
from operator import or_

from iotdb_cluster.common.limits import INT64_MAX, MIB
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.coordinator.links.backlog import TableBacklog, declare_tables
from iotdb_cluster.coordinator.links.bundles import Step
from iotdb_cluster.coordinator.links.claims import Claims
from iotdb_cluster.coordinator.links.comparison import Comparer
from iotdb_cluster.coordinator.links.connection import CenterConnection
from iotdb_cluster.coordinator.links.linked_table import DeclaredTable
from iotdb_cluster.coordinator.links.new_rows import NewRows
from iotdb_cluster.coordinator.links.progress import LinkProgress
from iotdb_cluster.coordinator.links.reporter import Reporter
from iotdb_cluster.coordinator.links.reports import IDLE_REPORT_MS
from iotdb_cluster.coordinator.links.services import LinkServices
from iotdb_cluster.coordinator.links.tables import TableRowStore
from iotdb_cluster.coordinator.links.trackers import LinkTrackers
from iotdb_cluster.coordinator.links.verification import Verification
from iotdb_cluster.data.link_tracking import TableChanges, TrackedTable
from iotdb_cluster.links.messages import BUNDLED_REQUESTS_MAX
from iotdb_cluster.links.schemas import table_names
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.links import linked_tables
from iotdb_cluster.runtime.tasks import cancel_and_wait

logger = logging.getLogger(__name__)

ROUND_MS = 10_000  # between claims, unless the link's interval is longer
UNSETTLED_ROUND_MS = 500  # the same while slots are moving, if a statement is waiting
BUSY_INTERVAL_MS = 1_000  # longest interval between reads of the buffers during comparisons
RESTING_CHECK_MS = 250  # while a table waits to repeat a step
PROGRESS_RECORD_MS = 60_000
RENEWAL_MS = HOUR_MS  # between connections, so that a rollback of either end is noticed
BUSY_RENEWAL_MS = 120_000  # the same while rows are sent, ...
BUSY_RENEWAL_INTERVALS = 30  # ... unless this many intervals are longer
PUBLISH_MS = 200  # between updates of the status during comparisons
BUNDLED_BYTES_MAX = 2 * MIB  # of slices in memory, from which no more tables join a bundle
BUNDLED_BYTES_PER_SENT = 4  # the same, as a multiple of the preferred size of a request
VERIFICATION_MS = DAY_MS
VERIFIED_SPAN_MS = 7 * DAY_MS


class Sender:
    """Sends the changes of a link. It outlasts a cut line. A new sender starts from the trackers alone."""

    def __init__(self, services: LinkServices, progress: LinkProgress, connection: CenterConnection) -> None:
        self._node = node = services.refreshing.node
        self._clock = node.world.clock
        self._progress = progress
        self._connection = connection
        self._interval_ms = progress.link.options.interval_ms
        self._trackers = LinkTrackers(node, progress.link.id)
        self._comparer = Comparer(node, connection, TableRowStore(services))
        report_period_ms = max(IDLE_REPORT_MS, self._interval_ms + BUSY_INTERVAL_MS)
        self._reporter = Reporter(node, connection, progress, report_period_ms)
        self._new_rows = NewRows(node, connection, self._trackers, self._current_tables, self._reporter.take_changed)
        self.claims = Claims(node, self._trackers, self._new_rows, self._send_rows)
        self._tables: dict[int, TableBacklog] = {}  # by id, in the order of their next turns
        self._catalog_index = -1  # the meta index at which `_tables` last followed the catalog
        self._verification: Verification | None = None  # the one in progress
        self._last_round = progress.rounds  # the number of the last round that this sender began
        # The number and the wall-clock start of that round, if the backlog has all changes before it.
        # A table whose backlog is empty is then complete up to that time.
        self._round: tuple[int, int] | None = None
        # The connection on which the center last confirmed the declarations. It may have lost rows before a later one.
        self._checked_token = connection.token
        self._renewed_rows = 0  # the total of the sent rows at the last renewal of the connection
        # The remaining fields are monotonic times.
        self._round_due_ms = 0.0  # of the next round, unless a statement or a changed table needs it sooner
        self._rows_sent_ms = -math.inf  # of the last read of the buffers; -inf makes the next one due at once
        self._recorded_ms = -math.inf  # of the last record of the progress in the meta group
        self._published_ms = -math.inf  # of the last update of the status

    async def run(self) -> None:
        """Send changes until an error is raised."""
        has_worked = False
        while True:
            self._progress.wake.clear()
            now_ms = self._clock.monotonic_ms()
            if self._is_renewal_due():
                await self._renew()
            if (
                now_ms >= self._next_round_ms()
                or self._progress.is_awaited_after(self._last_round)
                or self._tracked() != self.claims.tables
                or not self.claims.is_latest
            ):
                await self._begin_round()
            elif now_ms - self._rows_sent_ms >= min(self._interval_ms, BUSY_INTERVAL_MS if has_worked else math.inf):
                await self._send_rows()
            has_worked = await self._work()
            if not has_worked or now_ms - self._published_ms >= PUBLISH_MS:
                self._published_ms = now_ms
                await self._publish()
            if not has_worked:
                await self._wait()

    async def _renew(self) -> None:
        await self._connection.renew()
        self._renewed_rows = self._sent_rows()

    def _sent_rows(self) -> int:
        return sum(table.progress.sent_rows for table in self._tables.values())

    def _is_renewal_due(self) -> bool:
        age_ms = self._clock.monotonic_ms() - self._connection.opened_ms
        busy_ms = max(BUSY_RENEWAL_MS, BUSY_RENEWAL_INTERVALS * self._interval_ms)
        return age_ms >= RENEWAL_MS or (age_ms >= busy_ms and self._sent_rows() != self._renewed_rows)

    def _current_tables(self) -> Mapping[int, TableBacklog]:
        state = self._node.meta.state
        link = self._connection.link()
        if state.decided == self._catalog_index:
            return self._tables
        self._catalog_index = state.decided
        tables = linked_tables(state.tables, link)
        names = table_names(tables, link.tables)
        linked = set(names)
        if not self._tables.keys() <= linked:  # an undo can bring back the table, but not its backlog
            self.claims.abandon()
        self._tables = {key: table for key, table in self._tables.items() if key in linked}
        self._progress.tables = {key: table for key, table in self._progress.tables.items() if key in linked}
        for table in tables:
            if (known := self._tables.get(table.id)) is None:
                declared = DeclaredTable(self._node, self._connection, table, names[table.id])
                self._tables[table.id] = TableBacklog(
                    self._node, self._connection, self._comparer, declared, self._progress, lambda: self._tables
                )
                continue
            if known.declared.follow(table, names[table.id]):
                known.retry_ms = 0.0
            if known.follow_postponed():
                self.claims.abandon()
        return self._tables

    def _tracked(self) -> list[TrackedTable]:
        return sorted(
            (table.declared.tracked for table in self._current_tables().values()), key=lambda item: item.table
        )

    async def _send_rows(self) -> None:
        self._rows_sent_ms = self._clock.monotonic_ms()
        if await self._new_rows.send():
            self._rows_sent_ms = -math.inf

    async def _check_declarations(self) -> None:
        await self._new_rows.check_declarations()
        self._checked_token = self._connection.token

    def _is_check_due(self) -> bool:
        """Return whether the center may have lost a table without saying so, as between two connections."""
        return self._checked_token != self._connection.token

    # --- rounds -------------------------------------------------------------------------------------------------------

    async def _begin_round(self) -> None:
        """Claim the changes so far, send their buffered rows, and add the others to the backlog."""
        node = self._node
        is_awaited = self._progress.is_awaited_after(self._last_round)
        self._progress.rounds += 1
        self._last_round = self._progress.rounds
        started = self._progress.rounds, self._clock.wall_ms()
        began_ms = self._clock.monotonic_ms()
        await self._connection.confirm()
        await self._release()
        if is_awaited:
            await self._check_declarations()
        # The center's version of a table may ask for a comparison of all times.
        await declare_tables(node, self._connection, self._current_tables().values())
        tracked = self._tracked()
        slots = node.meta.state.members_changed
        groups = (await self._trackers.read(tracked)).values()
        settled_ms = self._connection.settled_ms
        has_settled = settled_ms is not None and began_ms >= settled_ms
        is_claim = (
            has_settled
            or not self.claims.is_latest
            or (tracked, slots) != (self.claims.tables, self.claims.members_changed)
            or any(not group.is_current or any(group.pending.values()) for group in groups)
        )
        delivered, undelivered = await self.claims.claim(tracked, slots, has_settled) if is_claim else ({}, {})
        for key, table in self._current_tables().items():
            changes = delivered.get(key, TableChanges()), undelivered.get(key, TableChanges())
            table.add(*changes, is_claim=is_claim, is_awaited=is_awaited)
        if any(item.table not in self._tables for item in tracked):
            self.claims.abandon()
        if has_settled and self._connection.settled_ms == settled_ms:  # the line may have been cut again
            self._connection.settled_ms = None
        await self._record_incompleteness()
        await self._release()
        await self._connection.confirm()
        # Changes that were moving between groups with their slots may have been missed.
        is_moving = slots != node.meta.state.members_changed or any(group.is_receiving for group in groups)
        self._round = None if is_moving or self._connection.settled_ms is not None else started
        pause_ms = UNSETTLED_ROUND_MS if is_moving and self._progress.waiters else max(ROUND_MS, self._interval_ms)
        self._round_due_ms = began_ms + pause_ms

    def _next_round_ms(self) -> float:
        return min(self._round_due_ms, self._connection.settled_ms or math.inf)

    async def _release(self) -> None:
        """Release the claimed changes that the center has, unless a delayed write could still overwrite them."""
        if self._connection.settled_ms is None:
            await self.claims.release(self._tables)

    # --- comparisons --------------------------------------------------------------------------------------------------

    async def _work(self) -> bool:
        """Do one step of the backlogs of the next tables, or else of a verification. Return False if there is none."""
        return await self._connection.bundler.run(self._bundled(self._backlog_steps())) or await self._verify()

    def _backlog_steps(self) -> Iterator[Step]:
        for key, table in list(self._current_tables().items()):
            if key in self._tables and (step := table.next_step()) is not None:
                self._tables[key] = self._tables.pop(key)  # tables take turns
                yield partial(table.run, step)

    def _bundled(self, steps: Iterator[Step]) -> Iterator[Step]:
        """Yield steps until those that have begun hold enough rows for a request, or have taken half of its time."""
        sizes = self._connection.sizes
        patience = self._node.deadline(sizes.duration_ms / 2)
        end_bytes = self._comparer.read_bytes + min(BUNDLED_BYTES_MAX, BUNDLED_BYTES_PER_SENT * sizes.preferred_bytes)
        for step in islice(steps, BUNDLED_REQUESTS_MAX):
            yield step
            if patience.passed or self._comparer.read_bytes >= end_bytes:
                return

    async def _verify(self) -> bool:
        progress = self._progress
        waiters = [item for item in progress.waiters.values() if item.verified is not None and item.results is None]
        waiter = next((item for item in waiters if item.round <= progress.complete_round), None)
        if self._verification is not None and self._verification.waiter is not waiter:
            self._verification = None  # abandoned, or the daily one gives way
        if self._verification is None:
            if (ranges := self._due_ranges() if waiter is None else waiter.verified) is None:
                return False
            self._verification = Verification(self._comparer, self._tables, ranges, self._pending_times, waiter)
        if (results := self._verification.results(self._tables)) is None:
            steps = self._verification.steps(self._tables, self._clock.monotonic_ms())
            return await self._connection.bundler.run(self._bundled(steps))
        if self._is_check_due():
            await self._check_declarations()
            if any(table.awaits_declaration for table in self._tables.values()):
                return True
        if waiter is None:
            await self._record_progress(self._clock.wall_ms())
        else:
            waiter.results = results
        self._verification = None
        return True

    def _due_ranges(self) -> Intervals | None:
        """Return the times for the daily verification, or None unless it is due."""
        link = self._connection.link()
        now_ms = self._clock.wall_ms()
        if self._round is None or abs(now_ms - (link.verified_ms or link.created_ms)) < VERIFICATION_MS:
            return None
        return ((self._node.valid_from(now_ms, VERIFIED_SPAN_MS), INT64_MAX),)

    async def _pending_times(self, table_id: int) -> Intervals:
        groups = (await self._trackers.read(self._tracked())).values()
        changes = reduce(or_, (group.pending.get(table_id, TableChanges()) for group in groups), TableChanges())
        return changes.times

    # --- progress -----------------------------------------------------------------------------------------------------

    async def _publish(self) -> None:
        """Update the link's status, tell the center if that is due, and then wake the statements that are waiting."""
        progress = self._progress
        # An empty backlog proves nothing if the center has lost a table since it last confirmed the declarations.
        if self._is_check_due() and any(table.is_complete for table in self._tables.values()):
            await self._check_declarations()

        # A table is complete up to the start of the round only if the claim covers the present definitions, and no
        # write of an earlier connection can still overwrite its rows.
        tables = list(self._current_tables().values())
        is_claimed = self._tracked() == self.claims.tables and self._connection.settled_ms is None
        started = self._round if is_claimed else None
        for table in tables:
            table.publish()
            if started is not None and table.is_complete:
                table.progress.complete_round, table.progress.complete_until_ms = started
            behind_ms = self._clock.wall_ms() - (table.progress.complete_until_ms or 0)
            is_recent = abs(behind_ms) <= 2 * max(ROUND_MS, self._interval_ms)
            table.progress.is_catching_up = not (is_recent and (table.is_complete or table.progress.complete_round))

        # A stopped table ends its round too, so that a waiting statement gets the error. It still holds back the time
        # up to which the link is complete.
        rounds = [max(table.progress.complete_round, table.progress.error_round) for table in tables]
        complete_round = 0 if started is None else min([started[0], *rounds])
        times = [table.progress.complete_until_ms or 0 for table in tables]
        if started is not None:
            progress.complete_until_ms = min([started[1], *times]) or None

        # FLUSH LINK returns once `complete_round` advances, so the release and the report to the center come first.
        has_advanced = complete_round > progress.complete_round
        if has_advanced:
            await self._release()
        await self._reporter.send_if_due(has_advanced=has_advanced)
        progress.complete_round = max(progress.complete_round, complete_round)
        if progress.complete_until_ms and self._clock.monotonic_ms() - self._recorded_ms >= PROGRESS_RECORD_MS:
            await self._record_progress(None)

    async def _record_incompleteness(self) -> None:
        """Keep the next leader from showing a recorded time that no longer holds."""
        link = self._connection.link()
        if self._progress.complete_until_ms is None and link.proven_until_ms is not None:
            await self._node.meta.propose(commands.MarkLinkIncomplete(link.id), self._node.write_deadline())
            self._recorded_ms = -math.inf

    async def _record_progress(self, verified_ms: int | None) -> None:
        command = commands.RecordLinkProgress(self._progress.link.id, self._progress.complete_until_ms, verified_ms)
        await self._node.meta.propose(command, self._node.write_deadline())
        self._recorded_ms = self._clock.monotonic_ms()

    async def _wait(self) -> None:
        """Wait until something is due, a statement asks for a round, or a buffer is filling up."""
        due_ms = min(self._next_round_ms(), self._rows_sent_ms + self._interval_ms, self._reporter.due_ms)
        wait_ms = max(1.0, due_ms - self._clock.monotonic_ms())  # after rounding, nothing may be due at `due_ms`
        if self._verification is not None or not all(table.is_complete for table in self._tables.values()):
            wait_ms = min(wait_ms, RESTING_CHECK_MS)
        if self._progress.wake.is_set():
            return
        filling = asyncio.create_task(self._trackers.wait_for_rows(self._new_rows.cursors, wait_ms + BUSY_INTERVAL_MS))
        woken = asyncio.create_task(self._progress.wake.wait())
        try:
            await asyncio.wait([filling, woken], timeout=wait_ms / 1000, return_when=asyncio.FIRST_COMPLETED)
            if filling.done():
                filling.result()
                self._rows_sent_ms = -math.inf
        finally:
            await cancel_and_wait(filling, woken)
