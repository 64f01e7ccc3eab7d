"""Defers the work that follows a commit in a busy data group, as long as no request waits for it.

A leader defers commit notices, because its next entry carries the commit index anyway. A follower defers applying
entries, because that is cheaper in bulk. Neither changes what is durable or committed, and a strong read still waits
for its read index.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from iotdb_cluster.cluster.multiraft.group import RaftGroup
from iotdb_cluster.cluster.multiraft.timers import Timers

PERIOD_MS = 20.0  # a follower defers for one period at most, a leader for two
STREAMING_MS = 2 * PERIOD_MS  # if two entries of a group are at most this far apart, a third is expected
DEFERRED_ENTRIES_MAX = 16  # a follower with this many unapplied committed entries applies them at once
MEMBER_READS_TICKS = 10  # commit notices are not deferred for this long after a follower's read


class Deferral:
    """A scheduler for deferred applies and commit notices. It calls `apply` or `notify` when a group's are due."""

    def __init__(self, timers: Timers, apply: Callable[[RaftGroup], None], notify: Callable[[RaftGroup], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._timers = timers
        self._apply = apply
        self._notify = notify
        self._unapplied: dict[int, RaftGroup] = {}
        self._owing: dict[int, RaftGroup] = {}  # leaders that deferred notices in this period
        self._owing_before: dict[int, RaftGroup] = {}  # leaders that last deferred notices in the previous period
        self._timer: asyncio.TimerHandle | None = None

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def on_proposal(self, group: RaftGroup) -> None:
        """Record the time of a leader's proposal, to detect a steady stream of writes."""
        now = self._loop.time()
        group.is_streaming, group.proposed_at = now - group.proposed_at < STREAMING_MS / 1000, now

    def on_follower_read(self, group: RaftGroup) -> None:
        """Stop deferring commit notices for a while, because a follower waits for its read index to be committed."""
        group.member_reads_until = self._timers.ticks + MEMBER_READS_TICKS
        self._notify(group)

    def try_defer_notices(self, group: RaftGroup) -> bool:
        """Defer a leader's commit notices if possible; return whether they are deferred."""
        if not group.id or group.member_reads_until > self._timers.ticks:
            return False
        self._owing[group.id] = group
        self._owing_before.pop(group.id, None)
        if self._timer is None:
            self._begin_period()
        return True

    def try_defer_apply(self, group: RaftGroup) -> bool:
        """Defer applying a replica's committed entries if possible; return whether that is deferred."""
        raw = group.raw
        if raw.is_leader or not group.id or group.apply_waiting or group.applied < group.apply_now:
            return False
        if raw.commit - group.applied >= DEFERRED_ENTRIES_MAX:
            return False
        self._unapplied[group.id] = group
        if self._timer is None:
            self._begin_period()
        return True

    def _begin_period(self) -> None:
        self._timer = self._loop.call_later(PERIOD_MS / 1000, self._end_period)

    def _end_period(self) -> None:
        self._timer = None
        overdue, self._owing_before, self._owing = self._owing_before, self._owing, {}
        unapplied, self._unapplied = self._unapplied, {}
        if self._owing_before:
            self._begin_period()
        for group in overdue.values():
            self._notify(group)
        for group in unapplied.values():
            if group.raw.has_entries_to_apply:
                group.apply_now = group.raw.commit
                self._apply(group)
