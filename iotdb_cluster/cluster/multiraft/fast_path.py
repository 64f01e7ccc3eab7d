"""The fast path for single entries: one turn's entries of all groups share one message per peer and one disk write.

`raft.fast_path` is the core's side, and defines when a step may take this path. Between nodes, a turn's entries form
one message (`Appends`), as do its acknowledgements (`Acks`) and commit notices (`heartbeats.CommitNotices`).

Bytes of `Appends`, big-endian: u32 count; for each entry u32 group, u32 generation, u64 target replica, u64 leader's
replica, u64 term, u64 log term, u64 index and u64 commit as in an append message, u32 length; then the payloads. Bytes
of `Acks`: for each the fields of `GroupHeartbeat`, with the acknowledging replica as its leader and the index as its
commit.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise, starmap
from operator import itemgetter
from typing import Protocol

from iotdb_cluster.cluster.log import AppendRecord, DurableLog, Record, StateRecord
from iotdb_cluster.cluster.multiraft.apply_budget import ApplyBudget
from iotdb_cluster.cluster.multiraft.group import UNSAVED_COMMITS_MAX, RaftGroup
from iotdb_cluster.cluster.multiraft.heartbeats import CommitNotices, GroupHeartbeat
from iotdb_cluster.cluster.multiraft.timers import Timers
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.raft import (
    COMMITTED,
    HANDLED,
    NEEDS_READY,
    NOTICE,
    REFUSED,
    Entries,
    EntryType,
    Message,
    MessageType,
)

PERIOD_MS = 20.0  # a follower defers for one period at most, a leader for two
STREAMING_MS = 2 * PERIOD_MS  # if two entries of a group are at most this far apart, a third is expected
DEFERRED_ENTRIES_MAX = 16  # a follower with this many unapplied committed entries applies them at once
MEMBER_READS_TICKS = 10  # commit notices are not deferred for this long after a follower's read

BUSY_GROUPS = 8  # with this many groups in one turn, commit notices are deferred for all of them
SUBMISSION_BYTES_MAX = 64 * KIB  # payloads submitted to the log together; a larger one is submitted alone
_COUNT = struct.Struct(">I")
_APPEND = struct.Struct(">IIQQQQQQI")
_ACK = struct.Struct(">IIQQQQ")
_NORMAL = EntryType.NORMAL

# group, generation, target replica, leader's replica, term, log term, index, commit, bytes of the payload
type AppendRow = tuple[int, int, int, int, int, int, int, int, int]
# group, generation, target replica, acknowledging replica, term, index
type AckRow = tuple[int, int, int, int, int, int]
# The positions of fields in both. They are plain tuples because each replicated write creates several.
_GROUP, _GENERATION, TARGET_REPLICA, _SOURCE_REPLICA = range(4)
_TERM = itemgetter(4)
_PAYLOAD_BYTES = 8  # only in an AppendRow


class Deferral:
    """A scheduler for deferred applies and commit notices. It calls `apply` or `notify` when a group's are due.

    A leader defers commit notices, because its next entry carries the commit index anyway. A follower defers applying
    entries, because that is cheaper in bulk. Neither changes what is durable or committed, and a strong read still
    waits for its read index.
    """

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


@dataclass(slots=True, frozen=True)
class Appends:
    """A batch of append messages for many groups. Each has one normal entry of the message's term."""

    rows: Sequence[AppendRow]
    payloads: Sequence[bytes]

    def encode(self) -> bytes:
        return b"".join(self.parts())

    def parts(self) -> tuple[bytes, ...]:
        """Return the pieces of the encoding, without copying the payloads."""
        return (_COUNT.pack(len(self.rows)), *starmap(_APPEND.pack, self.rows), *self.payloads)

    @classmethod
    def decode(cls, data: memoryview) -> Appends:
        """Decode a batch of appends. Raises CorruptData if the length is wrong or an append has no term."""
        if len(data) < _COUNT.size:
            raise CorruptData(f"a message of single entries has {len(data)} bytes")
        (entries,) = _COUNT.unpack_from(data)
        begin = _COUNT.size + entries * _APPEND.size
        if begin > len(data):
            raise CorruptData(f"a message of {entries} single entries has {len(data)} bytes")
        rows = list(_APPEND.iter_unpack(data[_COUNT.size : begin]))
        ends = list(accumulate([row[_PAYLOAD_BYTES] for row in rows], initial=begin))
        if ends[-1] != len(data) or not all(map(_TERM, rows)):
            raise CorruptData(f"{entries} single entries of {len(data)} bytes end at {ends[-1]}, or one has no term")
        return cls(rows, [bytes(data[a:b]) for a, b in pairwise(ends)])


@dataclass(slots=True, frozen=True)
class Acks:
    """A batch of successful append responses for many groups."""

    rows: Sequence[AckRow]

    def encode(self) -> bytes:
        return b"".join(starmap(_ACK.pack, self.rows))

    @classmethod
    def decode(cls, data: memoryview) -> Acks:
        """Decode a batch of acknowledgements. Raises CorruptData if it is truncated or one has no term."""
        if len(data) % _ACK.size:
            raise CorruptData(f"acknowledgements have {len(data)} bytes")
        rows = list(_ACK.iter_unpack(data))
        if not all(map(_TERM, rows)):
            raise CorruptData("an acknowledgement has no term")
        return cls(rows)


class FastPathOutbox(Protocol):
    """The part of the driver's outbox that the fast path uses."""

    def append(self, node: int, group: RaftGroup, row: AppendRow, payload: bytes) -> None: ...
    def acknowledge(self, node: int, group: RaftGroup, row: AckRow) -> None: ...
    def committed(self, node: int, group: RaftGroup, notice: GroupHeartbeat) -> None: ...


class FastPath:
    """The part of the driver that replicates and applies single entries without building a Ready."""

    def __init__(
        self,
        log: DurableLog,
        outbox: FastPathOutbox,
        timers: Timers,
        budget: ApplyBudget,
        groups: dict[int, RaftGroup],
        step: Callable[[RaftGroup, Message], None],
        wake: Callable[[RaftGroup], None],
        schedule_turn: Callable[[], None],
        apply: Callable[[RaftGroup, Entries], None],
        run_guarded: Callable[[Callable[[], None]], None],
    ) -> None:
        """Connect the fast path to the driver, whose methods the callbacks are.

        `schedule_turn` causes `process_commits` and `submit` to be called at the end of the turn. `run_guarded` runs a
        callback of the log.
        """
        self._log = log
        self._outbox = outbox
        self._timers = timers
        self._budget = budget
        self._groups = groups
        self._step = step
        self._wake = wake
        self._schedule_turn = schedule_turn
        self._apply = apply
        self._run_guarded = run_guarded
        self._records: list[Record] = []  # for the next submission
        # By group, the newest entry among these records: (group, term, index, leader to acknowledge it to or 0).
        self._written: dict[int, tuple[RaftGroup, int, int, int]] = {}
        self._bytes = 0  # payload bytes in `_records`
        self._due: dict[int, RaftGroup] = {}  # groups with entries to apply, or commit notices to send
        self.deferral = Deferral(timers, self._mark_due, self._notify_now)
        self.declines_entries: Callable[[RaftGroup, Sequence[bytes]], bool] | None = None  # whether to drop an append
        # Whether a member's replica is on a node.
        self.is_replica_on_node: Callable[[RaftGroup, int, int], bool] = lambda group, replica, node: (
            group.nodes.get(replica) == node
        )

    # --- as a leader --------------------------------------------------------------------------------------------------

    def propose(self, group: RaftGroup, payload: bytes) -> tuple[int, int] | None:
        """Append one entry and return its (term, index), or None if it must take the regular path."""
        raw = group.raw
        appended = raw.fast_propose(payload)
        if appended is None:
            return None
        entry, log_term, commit = appended
        index, term = entry.first, entry.terms[0]
        group_id, generation, replica, nodes = group.id, group.generation, group.replica, group.nodes
        for member in raw.other_members:
            node = nodes.get(member)
            if node is not None:
                row = (group_id, generation, member, replica, term, log_term, index - 1, commit, len(payload))
                self._outbox.append(node, group, row, payload)
        self._write(group, entry, 0)
        self.deferral.on_proposal(group)
        if group.notices_owed:
            group.notices_owed.clear()  # the entry carries the commit index
        self._schedule_turn()
        return term, index

    def _write(self, group: RaftGroup, entry: Entries, leader: int) -> None:
        """Write the entry at the end of the turn; once it is durable acknowledge it to `leader`, unless that is 0."""
        size = len(entry.data[0])
        if self._bytes + size > SUBMISSION_BYTES_MAX:
            self.submit()
        self._records.append(AppendRecord(group.replica, entry))
        self._written[group.id] = (group, entry.terms[0], entry.first, leader)
        self._bytes += size
        if not group.deadline or group.quiesced_on or group.quiesced_by:
            self._wake(group)  # its timers change

    def receive_acks(self, node: int, message: Acks) -> None:
        """Process a batch of acknowledgements from the followers on `node`."""
        self._timers.record_activity(node)
        for row in message.rows:
            group = self._group_of(node, row)
            if group is None:
                continue
            _, _, replica, source, term, index = row
            outcome = group.raw.fast_acknowledged(source, term, index)
            if outcome == REFUSED:
                self._step(group, Message(MessageType.APP_RESP, replica, source, term, index=index))
            elif outcome != HANDLED or group.notices_owed:
                self._follow_up(group, outcome, source)

    def _follow_up(self, group: RaftGroup, outcome: int, member: int) -> None:
        """Schedule the work that an acknowledgement causes: applying entries, commit notices or a Ready."""
        if outcome == COMMITTED:
            group.notices_owed = dict.fromkeys(group.raw.other_members)
        elif outcome == NOTICE:
            group.notices_owed[member] = None
        elif outcome == NEEDS_READY:
            self._wake(group)
        self._mark_due(group)

    def _mark_due(self, group: RaftGroup) -> None:
        self._due[group.id] = group
        self._schedule_turn()

    def _notify_now(self, group: RaftGroup) -> None:
        """Send commit notices that were deferred."""
        if group.notices_owed and not group.closed:
            self._notify(group)
            self._schedule_turn()

    def _notify(self, group: RaftGroup) -> None:
        """Send commit notices to the members that have the committed entries; others get one when they acknowledge."""
        raw = group.raw
        if not raw.is_leader:
            group.notices_owed.clear()
            return
        term, commit = raw.term, raw.commit
        for member in list(group.notices_owed):
            if raw.member_has(member, commit):
                del group.notices_owed[member]
                node = group.nodes.get(member)
                if node is not None:
                    notice = GroupHeartbeat(group.id, group.generation, member, group.replica, term, commit)
                    self._outbox.committed(node, group, notice)

    # --- as a follower ------------------------------------------------------------------------------------------------

    def receive_appends(self, node: int, message: Appends) -> None:
        """Process a batch of entries from the leaders on `node`."""
        declines_entries = self.declines_entries
        self._timers.record_activity(node)
        for row, payload in zip(message.rows, message.payloads, strict=True):
            group = self._group_of(node, row)
            if group is None or (declines_entries is not None and declines_entries(group, (payload,))):
                continue
            _, _, replica, source, term, log_term, index, commit, _ = row
            entry = Entries(index + 1, [term], [_NORMAL], [payload])
            if not self._append(group, source, log_term, commit, entry):
                self._step(
                    group, Message(MessageType.APP, replica, source, term, log_term, index, commit, entries=entry)
                )
        self._schedule_turn()

    def _append(self, group: RaftGroup, source: int, log_term: int, commit: int, entry: Entries) -> bool:
        raw = group.raw
        if raw.fast_append(source, log_term, commit, entry) == REFUSED:
            return False
        self._write(group, entry, source)
        if raw.has_entries_to_apply:
            self._due[group.id] = group
        return True

    def receive_commits(self, node: int, message: CommitNotices) -> None:
        """Process a batch of commit notices from the leaders on `node`."""
        timers = self._timers
        for notice in message.notices:
            group = timers.follower(node, notice)
            if group is None:
                continue
            timers.touch(group)
            raw = group.raw
            if (raw.term, raw.leader) == (notice.term, notice.leader):
                raw.update_commit(notice.commit)
                group.apply_now = raw.commit  # the leader sends a notice if entries have stopped, or a read waits
                if raw.has_entries_to_apply:
                    self._due[group.id] = group
        self._schedule_turn()

    # --- as either ----------------------------------------------------------------------------------------------------

    def _group_of(self, node: int, row: AppendRow | AckRow) -> RaftGroup | None:
        """Return the Raft group that an append or acknowledgement is for, advanced to the current tick.

        Returns None if the target replica is not on this node or the source replica is not on `node`.
        """
        group = self._groups.get(row[_GROUP])
        if (
            group is None
            or group.replica != row[TARGET_REPLICA]
            or group.generation != row[_GENERATION]
            or not self.is_replica_on_node(group, row[_SOURCE_REPLICA], node)
        ):
            return None
        if group.ticked != self._timers.ticks:
            self._timers.touch(group)
        return group

    def try_step(self, group: RaftGroup, message: Message) -> bool:
        """Try to handle a single-entry append or an acknowledgement. Return False if the core must step the message."""
        kind, entries = message.type, message.entries
        if kind is MessageType.APP_RESP and not message.reject:
            outcome = group.raw.fast_acknowledged(message.source, message.term, message.index)
            if outcome == REFUSED:
                return False
            if outcome != HANDLED or group.notices_owed:
                self._follow_up(group, outcome, message.source)
            return True
        if kind is not MessageType.APP or entries.terms != [message.term] or entries.kinds[0] != _NORMAL:
            return False
        if message.index + 1 != entries.first:
            return False
        self._schedule_turn()
        return self._append(group, message.source, message.log_term, message.commit, entries)

    def process_commits(self) -> None:
        """Apply committed entries and send commit notices, unless that can be deferred."""
        if not self._due:
            return
        due, self._due = self._due, {}
        deferral, is_busy = self.deferral, len(due) >= BUSY_GROUPS
        for group in due.values():
            if group.closed or deferral.try_defer_apply(group):
                continue
            may_defer = is_busy or group.is_streaming
            if self._budget.spent:
                self._budget.wait(group)
            elif not self._apply_committed(group):
                may_defer = False
            if group.notices_owed and not (may_defer and deferral.try_defer_notices(group)):
                self._notify(group)

    def _apply_committed(self, group: RaftGroup) -> bool:
        """Apply a run of committed entries. Return False if it changes the membership, so that notices cannot wait."""
        raw = group.raw
        entries = raw.fast_committed()
        if entries.terms:
            self._apply(group, entries)
            if raw.fast_applied(entries):
                self._wake(group)
            if entries.last - group.stored.commit >= UNSAVED_COMMITS_MAX:
                # The core's commit index may include entries that the next Ready has yet to submit.
                group.stored = raw.submitted_hard_state._replace(commit=entries.last)
                self._records.append(StateRecord(group.replica, group.stored))
        return not any(entries.kinds)

    def submit(self) -> None:
        """Submit the buffered records to the log. Call this before submitting any other record of their groups."""
        if not self._records:
            return
        records, self._records = self._records, []
        written, self._written = self._written, {}
        self._bytes = 0
        self._log.submit(records, lambda: self._run_guarded(lambda: self._on_durable(written)))

    def _on_durable(self, written: dict[int, tuple[RaftGroup, int, int, int]]) -> None:
        timers, outbox = self._timers, self._outbox
        ticks = timers.ticks
        for group, term, index, leader in written.values():
            if group.closed:
                continue
            if group.ticked != ticks:
                timers.touch(group)
            raw = group.raw
            outcome = raw.fast_durable(term, index)
            if leader:
                node = group.nodes.get(leader)
                if node is not None:
                    outbox.acknowledge(node, group, (group.id, group.generation, leader, group.replica, term, index))
            elif outcome != HANDLED:
                self._follow_up(group, outcome, group.replica)
            if raw.has_entries_to_apply:
                self._due[group.id] = group
        self._schedule_turn()
