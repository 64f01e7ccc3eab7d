"""Bounds how much one loop turn applies, however many groups have a backlog (all have one after a restart)."""

from __future__ import annotations

from iotdb_cluster.cluster.multiraft.group import RaftGroup
from iotdb_cluster.common.limits import APPLY_BYTES_MAX, APPLY_ENTRIES_MAX
from iotdb_cluster.raft import Entries


class ApplyBudget:
    """A limit on the entries and bytes that one turn of the event loop applies. The last run may exceed it.

    Once the budget is spent, groups are queued and continue in later turns, in FIFO order.
    """

    def __init__(self) -> None:
        self.waiting: dict[int, RaftGroup] = {}  # by group id, in FIFO order
        self.spent = False
        self._bytes = 0
        self._entries = 0

    def begin(self) -> None:
        """Start a turn with a full budget."""
        self.spent = False
        self._bytes = self._entries = 0

    def charge(self, entries: Entries) -> None:
        """Charge applied entries to this turn's budget."""
        self._bytes += entries.byte_size
        self._entries += len(entries.terms)
        self.spent = self._bytes >= APPLY_BYTES_MAX or self._entries >= APPLY_ENTRIES_MAX

    def wait(self, group: RaftGroup) -> None:
        """Queue a group that has entries to apply, unless it is already queued."""
        self.waiting.setdefault(group.id, group)

    def next(self) -> RaftGroup:
        """Take the group that has waited longest out of the queue."""
        return self.waiting.pop(next(iter(self.waiting)))
