"""The claimed changes of one table that the center may lack, and the order in which they are compared."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_ranges import Intervals, coarsen, intersect, unite
from iotdb_cluster.coordinator.jobs.scheduler import is_permanent
from iotdb_cluster.coordinator.links.comparison import ALL_ATTRIBUTES, Compared, Comparer, Mode, SliceQueue
from iotdb_cluster.coordinator.links.connection import CenterConnection, TableRefused
from iotdb_cluster.coordinator.links.linked_table import DeclaredTable, send_declarations
from iotdb_cluster.coordinator.links.overwrites import Overwrites
from iotdb_cluster.coordinator.links.postponed_cells import PostponedCells
from iotdb_cluster.coordinator.links.progress import LinkProgress
from iotdb_cluster.coordinator.links.removal import Removal
from iotdb_cluster.coordinator.links.selected_cells import SelectionSet
from iotdb_cluster.data.changed_ranges import RANGES_MAX
from iotdb_cluster.data.link_tracking import TableChanges
from iotdb_cluster.links.messages import DECLARATIONS_MAX, Declaration, Reason
from iotdb_cluster.runtime.channels import RequestTooLarge

logger = logging.getLogger(__name__)

DECLARED_COLUMNS = 10_000  # from which no more tables are added to a request
DECLARED_COLUMN_BYTES = 24  # the estimated size of a column in a request
URGENT_STEPS_MAX = 3  # in a row, while a table has less urgent work too
RETRY_MS = 1_000
STOPPED_RETRY_MS = 10_000
QUIET_FAILURES_MAX = 5  # in a row, before a temporary error is reported
EARLY_ATTRIBUTES_MS = 30_000  # between comparisons of attributes while rows are outstanding
PAUSE_PER_ATTRIBUTES = 10  # times the duration of such a comparison
UNEQUAL_ATTRIBUTES_MS = 600_000  # between comparisons of attributes that wait for the first rows of their devices
_UNKNOWN_ATTRIBUTES = TableChanges(attribute_history=True)


class TableBacklog:
    """The work of one table for one sender. After a failure, it rests until `retry_ms`."""

    def __init__(
        self,
        node: NodeContext,
        connection: CenterConnection,
        comparer: Comparer,
        declared: DeclaredTable,
        link_progress: LinkProgress,
        others: Callable[[], Mapping[int, TableBacklog]],
    ) -> None:
        self._node = node
        self._clock = node.world.clock
        self._others = others
        self._comparer = comparer
        self._link_progress = link_progress
        self.declared = declared
        self.progress = link_progress.table(declared.table.id)
        # Work stays in these four until it is done, because a claim is reduced to what `outstanding` finds in them.
        self._changed = SliceQueue()
        self._history = SliceQueue()  # times whose comparison only adds what the center lacks
        self._removal = Removal(node, connection, comparer, declared, self.progress, self._source_removals)
        self._overwrites = Overwrites(node, comparer, declared)
        self.postponed = PostponedCells(node, declared)
        # An earlier connection may have released attributes before the center had their devices.
        self._attributes = _UNKNOWN_ATTRIBUTES
        self._compared_attributes = TableChanges()  # taken from `_attributes`, and claimed until the comparison ends
        self._attribute_slices = SliceQueue()  # what remains of that comparison
        self._attributes_began_ms = 0.0  # its start; this and the other times are monotonic
        self._attributes_due_ms = 0.0  # the earliest start of the next one, unless a statement waits for it
        self._early_attributes_ms = 0.0  # the same while rows remain to be compared
        self._were_attributes_equal = True  # in all slices of the latest comparison
        self._may_have_new_devices = False  # rows were written since a comparison found unequal attributes
        self._unproven_claims = 0  # the next claims whose rows must be compared even if they were buffered
        self._steps = 0  # choices between kinds of work, counted so that the less urgent ones get turns
        self._failures = 0  # in a row
        self.retry_ms = 0.0

    def _source_removals(self) -> list[Removal]:
        linked = self._others()
        sources = self._node.meta.state.tables.tables_below(self.declared.table)
        return [linked[source.id]._removal for source in sources if source.id in linked]

    def skip_rows(self) -> None:
        """Record that buffered rows were not sent. They belong to the next claim, or to the one after it."""
        self._unproven_claims = 2

    def add(self, delivered: TableChanges, undelivered: TableChanges, *, is_claim: bool, is_awaited: bool) -> None:
        """Begin a round. The written rows of `delivered` were in buffers that the sender has read without a gap."""
        if self.is_complete:  # the error, if any, was that of a verification
            self.progress.error = None
        changes = delivered | undelivered
        if changes.history:
            self._link_progress.clear_completeness([self.progress])
        unsent = undelivered if self.declared.tracked.is_buffered and not self._unproven_claims else changes
        written = unsent.changed
        self._overwrites.add(unsent.selected(removes=False) + changes.selected(removes=False, of_attributes=True))
        self._unproven_claims = max(0, self._unproven_claims - is_claim)
        to_center = self.declared.center_ranges
        self._changed.add(to_center(written))
        self._history.add(to_center(changes.history))
        self._removal.begin_round(changes, is_awaited=is_awaited)
        removed = changes.selected(removes=True, of_attributes=True) if self.declared.table.attributes else ()
        self._attributes |= structs.replace(changes, history=(), changed=(), deleted=(), selections=removed)
        self._may_have_new_devices |= bool(changes.changed) and not self._were_attributes_equal
        is_due = is_awaited or self._clock.monotonic_ms() >= self._attributes_began_ms + UNEQUAL_ATTRIBUTES_MS
        if written or changes.history or (self._may_have_new_devices and is_due):  # a device's first rows
            self._attributes |= _UNKNOWN_ATTRIBUTES
        if is_awaited:
            self.retry_ms = 0.0
        self.postponed.add(changes)

    def outstanding(self) -> TableChanges:
        """Return the changes that have to stay claimed."""
        to_local = self.declared.local_ranges
        ranges = self._history.outstanding(), self._changed.outstanding()
        history, changed = (coarsen(to_local(item), RANGES_MAX) for item in ranges)
        return TableChanges(history, changed) | self._unsent_cells() | self.postponed.outstanding

    def _unsent_cells(self) -> TableChanges:
        """Return the work apart from the queued time ranges."""
        flags = self._attributes | self._compared_attributes if self.declared.table.attributes else TableChanges()
        return flags | self._removal.outstanding | self._overwrites.outstanding

    def follow_postponed(self) -> bool:
        """Adapt the postponed selections to the meta state. Return whether a new claim must add them again."""
        return self.postponed.follow(self._unsent_cells())

    @property
    def _has_rows_to_compare(self) -> bool:
        return bool(self._changed or self._history or self._overwrites)

    @property
    def _has_attributes_to_compare(self) -> bool:
        return bool(self.declared.table.attributes and (self._attributes or self._attribute_slices))

    @property
    def is_complete(self) -> bool:
        """Whether the center has all claimed changes, except deletes that it holds."""
        has_work = self._has_rows_to_compare or self._has_attributes_to_compare or self._removal.has_work
        return self.declared.mapping is not None and not has_work

    @property
    def unsent_delete_times(self) -> Intervals:
        """The times of the claimed deletes that the center has neither applied nor rejected."""
        return self._removal.outstanding.times

    def next_step(self) -> Callable[[], Awaitable[Compared | None]] | None:
        """Return the most urgent work that can be done now. A long history must not delay corrections."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self.retry_ms:
            return None
        if self.declared.mapping is None:
            return self._declare
        if self._overwrites:  # any other comparison would report these values as kept
            return self._overwrites.step
        if self._has_rows_to_compare:
            due_ms = self._early_attributes_ms
        elif self._link_progress.is_awaited_after(self.progress.complete_round):
            due_ms = now_ms
        else:
            due_ms = self._attributes_due_ms
        if self._has_attributes_to_compare and (self._attribute_slices or now_ms >= due_ms):
            return self._compare_attributes
        steps: list[Callable[[], Awaitable[Compared | None]]] = []
        if self._changed:
            steps.append(partial(self._comparer.step, self.declared, self._changed, Mode(overwrites=False)))
        if self._removal.is_ready:
            steps.append(self._removal.step)
        if self._history:
            steps.append(partial(self._comparer.step, self.declared, self._history, Mode(overwrites=False)))
        if len(steps) < 2:
            return next(iter(steps), None)
        # On a slow line, each round may bring new changes before those of the last one are compared.
        turn, position = divmod(self._steps, URGENT_STEPS_MAX + 1)
        self._steps += 1
        return steps[0] if position < URGENT_STEPS_MAX else steps[1 + turn % (len(steps) - 1)]

    async def _declare(self) -> None:
        await self.declared.declare()

    @property
    def awaits_declaration(self) -> bool:
        return self.declared.mapping is None and self._clock.monotonic_ms() >= self.retry_ms

    @contextmanager
    def recording_failures(self) -> Iterator[None]:
        """Record an error that concerns only this table, instead of raising it."""
        try:
            yield
        except (CallerError, TableRefused) as error:
            self._record_failure(error)

    async def run(self, step: Callable[[], Awaitable[Compared | None]]) -> Compared | None:
        """Run a step, and record its outcome."""
        compared, deletes = None, self._removal.outstanding
        with self.recording_failures():
            compared = await step()
            if deletes != self._removal.outstanding:  # a TTL may have been shortened during their last step
                self.postponed.add(deletes)
            self._record_success(compared)
        return compared

    def _record_success(self, compared: Compared | None) -> None:
        if compared is not None:
            self.progress.sent_bytes += compared.size
            self.progress.sent_rows += 0 if compared.piece.of_attributes else compared.repaired.written
        if compared is not None or self.is_complete:
            self._failures = 0
            self.progress.error = None

    def _record_failure(self, error: CallerError | TableRefused) -> None:
        if isinstance(error, CallerError):
            message = error.message
            is_lasting = is_permanent(error)
        else:
            message = str(error) or "the center keeps forgetting the table: connect to one of its nodes directly"
            is_lasting = error.reason is Reason.TABLE
            if error.reason is Reason.BUSY:
                self.retry_ms = self._clock.monotonic_ms() + RETRY_MS
                return
            if error.reason is Reason.UNDECLARED:
                self.declared.mapping = None
        self._failures += 1
        if is_lasting or self._failures > QUIET_FAILURES_MAX:
            if message != self.progress.error:
                logger.warning("link %s: %s is stopped: %s", self._link_progress.link.name, self.declared.name, message)
            self.progress.error = message
        if is_lasting:
            self.progress.error_round = self._link_progress.rounds
        if is_lasting or self._failures > 1:
            self.retry_ms = self._clock.monotonic_ms() + (STOPPED_RETRY_MS if is_lasting else RETRY_MS)

    async def _compare_attributes(self) -> Compared | None:
        if not self._attribute_slices:
            self._compared_attributes = self._attributes
            # The center can only set the attributes of devices that have rows there.
            self._attributes = _UNKNOWN_ATTRIBUTES if self._has_rows_to_compare else TableChanges()
            self._attribute_slices.slices.append(ALL_ATTRIBUTES)
            self._attributes_began_ms = self._clock.monotonic_ms()
            self._were_attributes_equal = True
            self._may_have_new_devices = False
        changes = self._compared_attributes
        removes = changes.attributes_removed
        mode = Mode(False, removes, 0 if removes else None, deleted=SelectionSet(changes.selections))
        compared = await self._comparer.step(self.declared, self._attribute_slices, mode)
        self._were_attributes_equal &= compared is None or compared.was_equal
        if not self._attribute_slices:
            now_ms = self._clock.monotonic_ms()
            self._compared_attributes = TableChanges()
            self._attributes_due_ms = now_ms + PAUSE_PER_ATTRIBUTES * (now_ms - self._attributes_began_ms)
            self._early_attributes_ms = self._attributes_due_ms + EARLY_ATTRIBUTES_MS
        return compared

    def publish(self) -> None:
        """Show the outstanding work in the table's status."""
        declared = self.declared
        rows = unite([self._history.outstanding(), self._changed.outstanding()])
        self.progress.unsent = declared.local_ranges(intersect([rows, ((declared.first_wanted(), INT64_MAX),)]))
        self.progress.held_rows = self._removal.held_rows
        self.progress.hold_advice = self._removal.hold_advice
        self.progress.name = declared.name


async def declare_tables(node: NodeContext, connection: CenterConnection, tables: Iterable[TableBacklog]) -> None:
    """Declare those of some tables that are due for it, in few round trips."""
    waiting = [table for table in tables if table.awaits_declaration]
    count_max = DECLARATIONS_MAX
    while waiting:
        columns_max = min(DECLARED_COLUMNS, connection.sizes.preferred_bytes // DECLARED_COLUMN_BYTES)
        declarations: dict[TableBacklog, Declaration] = {}
        columns = 0
        while waiting and len(declarations) < count_max and columns < columns_max:
            table = waiting.pop()
            columns += len(table.declared.table.columns)
            with table.recording_failures():
                declarations[table] = await table.declared.declaration()
        try:
            outcomes = await send_declarations(node, connection, list(declarations.values())) if declarations else ()
        except RequestTooLarge:
            if len(declarations) == 1:
                raise
            count_max = len(declarations) // 2
            waiting.extend(declarations)
            continue
        for table, outcome in zip(declarations, outcomes, strict=True):
            with table.recording_failures():
                await table.declared.accept(outcome)
