"""Reads that wait until their leader is confirmed, and the lease that spares a leader to ask.

The reads of a group and turn share a *round*, a read index that the core asks for.

A *lease* (section 6.4.1 of the Raft thesis) is used only where the node's settings allow it, as it trusts clocks. Who
helps to confirm a leader's round got a heartbeat that was sent after the round began, and promises in its answer to
elect nobody else for some time. So the leader is the only one for the shortest promise of that majority, counted from
the beginning of the round, and answers reads without a further one. This rests on the following:

* A promise outlives the term, role and process in which it was made: `Core.promised_ticks`, `Identity.promise_ms`.
* A leader that has begun to hand over has no lease until the next term: the election that it asked for ignores
  promises, and may come at any later time.
* A round counts for the configuration in which it began.
* The clock goes on while the machine sleeps, runs slower than that of another node by `CLOCK_DRIFT_MAX` at most, and
  is read after whatever is answered was asked for.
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

ROUND_TICKS_MAX = 3  # after which an unconfirmed read index is requested again: messages may be lost
PROMISE_TICKS_LOST = 2  # of those that keep a promise: the first and the last may be short


@dataclass(slots=True)
class Reads:
    """The rounds of one node's replicas. `last` is the number of the last one."""

    node: int
    last: int
    clock: Clock
    timers: Timers
    attend: Callable[[Group], None]  # have `repeat` called each tick

    def begin(self, group: Group) -> None:
        """Ask for a read index for the reads that wait."""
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
        """Have the reads of rounds that take too long asked for again."""
        for context, started in list(group.read_rounds.items()):
            if self.timers.ticks - started.started_tick >= ROUND_TICKS_MAX:
                del group.read_rounds[context]
                group.reads_unsent.extend(waiter for waiter in started.waiting if not waiter.done())

    def confirmed(self, group: Group, state: ReadState) -> None:
        """Release the reads of a round; the next ones may need none."""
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
        """Whether this replica leads for certain, without asking anybody."""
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
        """Answer another member's read by the lease; where there is none, see to one for the next."""
        if not group.raw.promise_ms or not group.raw.is_leader:
            return False
        if self.has_lease(group):
            group.raw.answer_read(request)
            return True
        if not group.read_rounds:
            self._begin(group, [])
        return False
