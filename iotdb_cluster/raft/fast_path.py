"""The fast path for single entries: the most frequent steps as one function each, without message objects.

With many groups under load, nearly every step is one of four: a leader appends an entry, a follower receives it, an
acknowledgement arrives, or the disk has synced it. Each function here either does what its message would do in
`Raft.step`, or returns REFUSED without changing anything, in which case the caller steps the message. What such a step
writes and sends follows from its arguments and result, so the caller does that itself, without a `Ready`.

A step overtakes the next `Ready`, so it is allowed only if that `Ready` has nothing that must come first: the log
writer has been given all entries, and on a leader no message is queued. A leader also requires every other member to be
up to date, with a window that is not full. Once `ENTRIES_MAX` entries are not yet durable, batched messages are
cheaper.
"""

from __future__ import annotations

from typing import Final

from iotdb_cluster.common.errors import check
from iotdb_cluster.raft.core import RaftCore
from iotdb_cluster.raft.message import ENTRY_OVERHEAD_BYTES, Entries, EntryType, MessageType, Role
from iotdb_cluster.raft.progress import ProgressState

FAST_PATH_BYTES_MAX: Final = 1024 * 1024  # for larger entries the cost of a message does not matter
ENTRIES_MAX: Final = 8  # limit on entries that are not durable yet
UNORDERED: Final = frozenset(  # message types that need no ordering relative to appends
    (
        MessageType.HEARTBEAT.value,
        MessageType.HEARTBEAT_RESP.value,
        MessageType.READ_INDEX.value,
        MessageType.READ_INDEX_RESP.value,
    )
)
_NORMAL: Final = EntryType.NORMAL
_LEADER: Final = Role.LEADER
_FOLLOWER: Final = Role.FOLLOWER
_REPLICATE: Final = ProgressState.REPLICATE

# Results of a step.
REFUSED: Final = 0
HANDLED: Final = 1
NOTICE: Final = 2  # send a commit notice to the member that acknowledged
COMMITTED: Final = 3  # send a commit notice to every other member
NEEDS_READY: Final = 4  # messages in the next `Ready` carry the new commit index


def propose(core: RaftCore, payload: bytes) -> tuple[Entries, int, int] | None:
    """Append one entry on a leader. Return (entry, previous entry's term, commit index), or None if refused.

    The caller writes the entry, and sends it to every other member as an append message.
    """
    log = core.log
    size = len(payload)
    uncommitted = core.uncommitted_bytes
    last = log.last_submitted(ENTRIES_MAX)
    members = core.progress

    # The entry must not overtake anything in the next `Ready`. A proposal that must be dropped is refused too, so that
    # the general path raises the error.
    if (
        not last
        or core.role is not _LEADER
        or core.after_append
        or core.transferee
        or (core.messages and not all(message.type in UNORDERED for message in core.messages))
        or size > FAST_PATH_BYTES_MAX
        or core.id not in members
        or (uncommitted and uncommitted + size > core.config.uncommitted_bytes_max)
    ):
        return None

    # The caller sends the same message to all members, so each must expect exactly this index and have space for it.
    cost = size + ENTRY_OVERHEAD_BYTES
    index = last + 1
    for member in core.other_ids:
        progress = members[member]
        if (
            progress.next != index
            or progress.paused
            or progress.state is not _REPLICATE
            or not progress.inflights.has_capacity(cost)
        ):
            return None

    # Nothing has changed so far, as a refusal requires. The leader counts its own copy only once it is durable.
    core.uncommitted_bytes = uncommitted + size
    commit = log.committed
    log_term = log.term(last)
    entry = Entries(index, [core.term], [_NORMAL], [payload])
    log.append_submitted(entry)
    for member in core.other_ids:
        members[member].sent_one(index, cost, commit)
    return entry, log_term, commit


def append(core: RaftCore, source: int, log_term: int, commit: int, entry: Entries) -> int:
    """Append one normal entry of the current term on a follower, after an entry of `log_term`.

    The caller writes the entry, and acknowledges it once it is durable.
    """
    log = core.log
    index = entry.first - 1
    if (
        not index
        or index != log.last_submitted(ENTRIES_MAX)
        or entry.terms[0] != core.term
        or core.leader != source
        or core.role is not _FOLLOWER
        or core.after_append
        or len(entry.data[0]) > FAST_PATH_BYTES_MAX
        or not log.matches(log_term, index)
    ):
        return REFUSED
    core.election_elapsed = 0
    log.append_submitted(entry)
    log.commit_to(min(commit, index + 1))
    return HANDLED


def handle_ack(core: RaftCore, source: int, term: int, index: int) -> int:
    """Handle a member's (or the leader's own) acknowledgement of entries up to `index`, and return a result code."""
    # Refuse before any change if the acknowledgement may require more than a commit: completing a transfer, releasing
    # reads, ending a probe or snapshot, or sending further entries.
    if term != core.term or core.role is not _LEADER or core.transferee or core.pending_reads:
        return REFUSED
    progress = core.progress.get(source)
    if progress is None or progress.state is not _REPLICATE:
        return REFUSED
    log = core.log
    last = log.last_index
    if source != core.id and progress.next != last + 1:
        return REFUSED

    check(index <= last, "member %d acknowledges %d, the log ends at %d", source, index, last)
    progress.active = True
    if not progress.maybe_update(index):
        return HANDLED
    progress.inflights.free_to(index)

    # Commit notices suffice only if every member has been sent all entries and can take a message. Otherwise the
    # general path decides what each one gets.
    if index > log.committed and core.maybe_commit():
        if not _up_to_date(core, last + 1):
            core.broadcast_append()
            return NEEDS_READY
        for member in core.other_ids:
            core.progress[member].sent_commit = log.committed
        return COMMITTED

    # The commit index has not moved, but this member may not have been sent it yet.
    if source != core.id and progress.can_bump_commit(log.committed):
        progress.sent_entries(0, 0)
        progress.sent_commit = log.committed
        return NOTICE
    return HANDLED


def _up_to_date(core: RaftCore, next_index: int) -> bool:
    """Return whether all other members are replicating, are at `next_index`, and have space in their windows."""
    for member in core.other_ids:
        progress = core.progress[member]
        if (
            progress.next != next_index
            or progress.paused
            or progress.state is not _REPLICATE
            or progress.inflights.full
        ):
            return False
    return True
