"""Linearizable reads: read-index rounds that confirm the leader, and leases that make those rounds unnecessary.

All reads of one group in one turn share a *round*: a single read-index request to the core.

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

from iotdb_cluster.cluster.multiraft.group import Group, Lease, ReadRound
from iotdb_cluster.cluster.multiraft.timers import Timers
from iotdb_cluster.common.limits import CLOCK_DRIFT_MAX
from iotdb_cluster.raft import Message, ReadState
from iotdb_cluster.runtime.world import Clock

ROUND_TICKS_MAX = 3  # an unconfirmed round is retried after this many ticks, as messages may be lost
PROMISE_TICKS_LOST = 2  # ticks that do not count towards a promise: the first and the last may be short


@dataclass(slots=True)
class Reads:
    """The read-index rounds and leases of a node's replicas."""

    node: int
    last: int
    clock: Clock
    timers: Timers
    attend: Callable[[Group], None]  # causes `retry_expired` to be called each tick

    def begin(self, group: Group) -> None:
        """Request a read index for the group's waiting reads."""
        waiting = [waiter for waiter in group.reads_unsent if not waiter.done()]
        group.reads_unsent = []
        if not waiting:
            return
        if not group.raw.leader:  # the core would drop the request: keep the reads until there is a leader
            group.reads_unsent = waiting
            return
        self._begin(group, waiting)

    def _begin(self, group: Group, waiting: list[asyncio.Future[int]]) -> None:
        self.last += 1
        context = struct.pack(">IQ", self.node, self.last)
        raw = group.raw
        lease = Lease(raw.term, raw.configuration, self.clock.elapsed_ms()) if raw.promise_ms else None
        group.read_rounds[context] = ReadRound(self.timers.ticks, waiting, lease)
        self.attend(group)
        self.timers.touch(group)
        raw.read_index(context)
        self.timers.changed(group)

    def repeat(self, group: Group) -> None:
        """Queue the reads of overdue rounds for a new round."""
        for context, started in list(group.read_rounds.items()):
            if self.timers.ticks - started.started_tick >= ROUND_TICKS_MAX:
                del group.read_rounds[context]
                group.reads_unsent.extend(waiter for waiter in started.waiting if not waiter.done())

    def confirmed(self, group: Group, state: ReadState) -> None:
        """Complete the reads of a confirmed round, and take the lease that it grants, if any."""
        started = group.read_rounds.pop(state.context, None)
        if started is None:
            return
        if state.promise_ms and started.lease is not None:
            started.lease.lasting_ms = state.promise_ms * (1 - CLOCK_DRIFT_MAX)
            group.lease = started.lease
        for waiter in started.waiting:
            if not waiter.done():
                waiter.set_result(state.index)

    def has_lease(self, group: Group) -> bool:
        """Return whether this replica holds a valid leader lease, so that it can read without contacting its peers."""
        lease, raw = group.lease, group.raw
        return (
            lease is not None
            and raw.is_leader
            and raw.term == lease.term
            and raw.configuration is lease.configuration
            and not raw.hands_over
            and self.clock.elapsed_ms() - lease.since_ms < lease.lasting_ms
        )

    def answer(self, group: Group, request: Message) -> bool:
        """Respond to a follower's read-index request under the lease, and return whether that was possible.

        If leases are enabled but none is valid, start a round to obtain one for the next request.
        """
        if not group.raw.promise_ms or not group.raw.is_leader:
            return False
        if self.has_lease(group):
            group.raw.answer_read(request)
            return True
        if not group.read_rounds:
            self._begin(group, [])
        return False
