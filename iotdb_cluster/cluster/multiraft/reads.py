"""Linearizable reads: read-index rounds that confirm the leader, and leases that make those rounds unnecessary.

All reads of one group in one turn share a *round*: a single read-index request to the core, or a paired read.

A *lease* (section 6.4.1 of the Raft thesis) trusts clocks, so it is used only if the node's settings allow it. A
follower that confirms a round has received a heartbeat sent after the round began, and promises in its response not to
elect another leader for some time. No other leader can exist during the shortest promise of that majority, counted from
the start of the round, so the leader serves reads without further rounds. This relies on the following:

* A promise outlives the term, role and process in which it was made: see `RaftCore.promised_ticks` and
  `Identity.promise_ms`.
* A leader that has started a leadership transfer has no lease until the next term: the requested election ignores
  promises, and may happen at any later time.
* A round is valid only for the configuration in which it began.
* The clock keeps running while the machine sleeps, is at most `CLOCK_DRIFT_MAX` slower than another node's, and is read
  after the request has arrived.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from dataclasses import dataclass

from iotdb_cluster.cluster.multiraft.group import Lease, RaftGroup, ReadRound
from iotdb_cluster.cluster.multiraft.timers import Timers
from iotdb_cluster.common.limits import CLOCK_DRIFT_MAX
from iotdb_cluster.raft import Message, ReadState
from iotdb_cluster.runtime.world import Clock

ROUND_RETRY_TICKS = 3  # a round is retried once it is this many ticks overdue, as messages may be lost
ROUND_RETRIES_KEPT = 10  # it is forgotten after this many retries
PROMISE_TICKS_LOST = 2  # ticks that do not count towards a promise: the first and the last may be short


@dataclass(slots=True)
class ReadRounds:
    """The read-index rounds and leases of a node's replicas."""

    node: int
    last_round: int
    clock: Clock
    timers: Timers
    poll_each_tick: Callable[[RaftGroup], None]  # causes `retry_expired` to be called each tick

    def begin(self, group: RaftGroup) -> None:
        """Request a read index for the group's waiting reads."""
        waiting = [waiter for waiter in group.reads_unsent if not waiter.done()]
        group.reads_unsent = []
        if not waiting:
            return
        if not group.raw.leader:  # the core would drop the request: keep the reads until there is a leader
            group.reads_unsent = waiting
            return
        self._begin(group, waiting)

    def _begin(self, group: RaftGroup, waiting: list[asyncio.Future[int]]) -> None:
        raw = group.raw
        lease = Lease(raw.term, raw.configuration, self.clock.elapsed_ms()) if raw.promise_ms else None
        self.ask_core(group, self.add(group, self.next_number(), waiting, lease))

    def next_number(self) -> int:
        self.last_round += 1
        return self.last_round

    def context_of(self, number: int) -> bytes:
        return struct.pack(">IQ", self.node, number)

    def add(
        self, group: RaftGroup, number: int, waiting: list[asyncio.Future[int]], lease: Lease | None = None
    ) -> bytes:
        """Register a round whose request has not been sent yet, and return its context."""
        context = self.context_of(number)
        group.read_rounds[context] = ReadRound(self.timers.ticks, waiting, lease)
        self.poll_each_tick(group)
        return context

    def ask_core(self, group: RaftGroup, context: bytes) -> None:
        """Request a round's read index from the group's core. The caller must have its Ready handled."""
        self.timers.touch(group)
        group.raw.read_index(context)
        self.timers.resume_if_changed(group)

    def retry_expired(self, group: RaftGroup) -> None:
        """Queue the reads of overdue rounds for a new round. A late response still confirms the old one."""
        retry_ticks = ROUND_RETRY_TICKS + group.raw.delay_ticks
        for context, read_round in list(group.read_rounds.items()):
            age_ticks = self.timers.ticks - read_round.started_tick
            if age_ticks < retry_ticks:
                continue
            read_round.waiting = [waiter for waiter in read_round.waiting if not waiter.done()]
            if not read_round.is_retried:
                read_round.is_retried = True
                group.reads_unsent.extend(read_round.waiting)
            if not read_round.waiting or age_ticks >= ROUND_RETRIES_KEPT * retry_ticks:
                del group.read_rounds[context]

    def on_confirmed(self, group: RaftGroup, state: ReadState) -> None:
        """Complete the reads of a confirmed round, and take the lease that it grants, if any."""
        read_round = group.read_rounds.pop(state.context, None)
        if read_round is None:
            return
        if state.promise_ms and read_round.lease is not None:
            read_round.lease.duration_ms = state.promise_ms * (1 - CLOCK_DRIFT_MAX)
            group.lease = read_round.lease
        for waiter in read_round.waiting:
            if not waiter.done():
                waiter.set_result(state.index)

    def has_lease(self, group: RaftGroup) -> bool:
        """Return whether this replica holds a valid leader lease, so that it can read without contacting its peers."""
        lease, raw = group.lease, group.raw
        return (
            lease is not None
            and raw.is_leader
            and raw.term == lease.term
            and raw.configuration is lease.configuration
            and not raw.transfer_started
            and self.clock.elapsed_ms() - lease.since_ms < lease.duration_ms
        )

    def respond_under_lease(self, group: RaftGroup, request: Message) -> bool:
        """Respond to a follower's read-index request under the lease, and return whether that was possible.

        If leases are enabled but none is valid, start a round to obtain one for the next request.
        """
        if not group.raw.promise_ms or not group.raw.is_leader:
            return False
        if self.has_lease(group):
            group.raw.respond_to_read(request)
            return True
        if all(read_round.is_retried for read_round in group.read_rounds.values()):
            self._begin(group, [])
        return False
