"""Reads that wait until a majority has confirmed their leader."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Sequence

from iotdb_cluster.raft.message import Message
from iotdb_cluster.raft.quorum import joint_committed_index

_POSITION = struct.Struct(">Q")


class ReadIndex:
    """A leader's queue of reads that wait for a majority to confirm its leadership.

    Reads are numbered from 1 as they arrive. A heartbeat carries the newest number, and its response confirms that read
    and all before it, so only a heartbeat sent after a read arrived can confirm it. A confirming member may promise not
    to elect another leader for some time (`Config.promise_ms`).
    """

    __slots__ = ("acked", "confirmed", "promises_ms", "waiting")

    def __init__(self) -> None:
        self.acked: dict[int, int] = {}
        self.promises_ms: dict[int, int] = {}
        self.confirmed = 0
        self.waiting: deque[tuple[Message, int]] = deque()

    def add(self, request: Message, commit: int) -> None:
        self.waiting.append((request, commit))

    def heartbeat_context(self) -> bytes:
        """Return the newest read's number as the context for a heartbeat, or empty bytes if no read is waiting."""
        return _POSITION.pack(self.confirmed + len(self.waiting)) if self.waiting else b""

    @property
    def promise_ms(self) -> int:
        """The shortest lease promise among the members that confirmed the latest reads."""
        return min(self.promises_ms[member] for member, position in self.acked.items() if position >= self.confirmed)

    def acknowledge(self, member: int, context: bytes, promise_ms: int) -> None:
        """Record the read number and the lease promise in a member's heartbeat response."""
        if len(context) == _POSITION.size:
            (position,) = _POSITION.unpack(context)
            if position > self.acked.get(member, 0):
                self.acked[member] = position
                self.promises_ms[member] = promise_ms

    def advance(self, incoming: Sequence[int], outgoing: Sequence[int]) -> list[tuple[Message, int]]:
        """Remove the reads that are confirmed now; returns each with the commit index that it must wait for."""
        position = joint_committed_index(incoming, outgoing, self.acked)
        position = min(position, self.confirmed + len(self.waiting))
        done = [self.waiting.popleft() for _ in range(position - self.confirmed)]
        self.confirmed += len(done)
        return done
