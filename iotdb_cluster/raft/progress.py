"""A leader's view of one member's log, and flow control towards it."""

from __future__ import annotations

from collections import deque
from enum import IntEnum

from iotdb_cluster.common.errors import check


class ProgressState(IntEnum):
    """The mode in which a leader replicates to one member."""

    PROBE = 0  # it is unknown where the logs match: one append message at a time
    REPLICATE = 1  # appends are sent ahead of their acknowledgements, within the window
    SNAPSHOT = 2  # the member needs entries that are compacted: no appends until it has the snapshot


class Inflights:
    """The window of append messages that are not acknowledged, each with its last index and size in bytes."""

    __slots__ = ("bytes", "bytes_max", "messages_max", "queue")

    def __init__(self, messages_max: int, bytes_max: int) -> None:
        """Create a window. A `bytes_max` of 0 means no limit; the message that reaches the limit may exceed it."""
        self.messages_max = messages_max
        self.bytes_max = bytes_max
        self.bytes = 0
        self.queue: deque[tuple[int, int]] = deque()

    def __len__(self) -> int:
        return len(self.queue)

    @property
    def full(self) -> bool:
        return len(self.queue) >= self.messages_max or 0 < self.bytes_max <= self.bytes

    def has_capacity(self, size: int) -> bool:
        """Return whether the window would still not be full after one more message of `size` bytes."""
        return len(self.queue) + 1 < self.messages_max and (not self.bytes_max or self.bytes + size < self.bytes_max)

    def add(self, index: int, size: int) -> None:
        check(not self.full, "an append message to %d goes beyond a full window", index)
        self.queue.append((index, size))
        self.bytes += size

    def free_to(self, index: int) -> None:
        """Forget the messages whose last index is at most `index`."""
        queue = self.queue
        while queue and queue[0][0] <= index:
            self.bytes -= queue.popleft()[1]

    def clear(self) -> None:
        self.queue.clear()
        self.bytes = 0


class Progress:
    """A leader's record of one member's replication progress. Invariant: match < next.

    `match` is the last index known to be durable there, `next` the next one to send, and `sent_commit` the highest
    commit index sent. `paused` stops appends until a response arrives. `active` is true if the member has responded
    since the last quorum check.
    """

    __slots__ = (
        "active",
        "inflights",
        "learner",
        "match",
        "next",
        "paused",
        "pending_snapshot",
        "sent_commit",
        "state",
    )

    def __init__(
        self,
        match: int,
        next: int,  # noqa: A002
        inflights: Inflights,
        *,
        learner: bool = False,
        active: bool = False,
    ) -> None:
        self.match = match
        self.next = next
        self.inflights = inflights
        self.learner = learner
        self.active = active
        self.state = ProgressState.PROBE
        self.sent_commit = 0
        self.pending_snapshot = 0
        self.paused = False

    def copy(self) -> Progress:
        """Return a shallow copy, which shares the window of in-flight messages."""
        duplicate = Progress(self.match, self.next, self.inflights, learner=self.learner, active=self.active)
        duplicate.state = self.state
        duplicate.sent_commit = self.sent_commit
        duplicate.pending_snapshot = self.pending_snapshot
        duplicate.paused = self.paused
        return duplicate

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.paused = False
        self.pending_snapshot = 0
        self.inflights.clear()

    def become_probe(self) -> None:
        # A snapshot may have arrived without a report, so probe just after it first.
        start = self.pending_snapshot if self.state is ProgressState.SNAPSHOT else 0
        self._enter(ProgressState.PROBE)
        self.next = max(self.match, start) + 1
        self.sent_commit = min(self.sent_commit, self.next - 1)

    def become_replicate(self) -> None:
        self._enter(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, index: int) -> None:
        self._enter(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self.next = index + 1
        self.sent_commit = index

    def sent_entries(self, count: int, size: int) -> None:
        """Record that an append message with `count` entries of `size` bytes was sent."""
        if self.state is ProgressState.REPLICATE:
            if count:
                self.next += count
                self.inflights.add(self.next - 1, size)
            self.paused = self.inflights.full
        else:
            check(self.state is ProgressState.PROBE, "an append was sent to a member that awaits a snapshot")
            if count:
                self.paused = True

    def sent_one(self, index: int, size: int, commit: int) -> None:
        """Record that the single entry `index` was sent with a commit index. The window must have space for two."""
        self.next = index + 1
        self.inflights.queue.append((index, size))
        self.inflights.bytes += size
        self.sent_commit = commit

    def can_bump_commit(self, commit: int) -> bool:
        """Return whether an empty append would advance the member's commit index."""
        return self.sent_commit < commit and self.sent_commit < self.next - 1

    def maybe_update(self, index: int) -> bool:
        """Advance `match` for an acknowledgement. Return False if the acknowledgement is stale."""
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        self.paused = False
        return True

    def maybe_decrease(self, rejected: int, hint: int) -> bool:
        """Lower `next` after the member rejected an append at `rejected`. Return False if the rejection is stale.

        `hint` is the index to probe next.
        """
        if self.state is ProgressState.REPLICATE:
            if rejected <= self.match:
                return False
            self.next = self.match + 1
            self.sent_commit = min(self.sent_commit, self.match)
            return True
        if self.next - 1 != rejected:
            return False
        self.next = max(min(rejected, hint + 1), self.match + 1)
        self.sent_commit = min(self.sent_commit, self.next - 1)
        self.paused = False
        return True

    @property
    def is_paused(self) -> bool:
        return self.paused or self.state is ProgressState.SNAPSHOT
