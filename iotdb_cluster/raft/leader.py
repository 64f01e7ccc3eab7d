"""Handles the messages of the current term on a leader."""

from __future__ import annotations

from iotdb_cluster.common.errors import CorruptData, check
from iotdb_cluster.raft.core import RaftCore
from iotdb_cluster.raft.membership import ChangeRefused
from iotdb_cluster.raft.message import (
    NO_NODE,
    ConfChange,
    Entries,
    EntryType,
    Message,
    MessageType,
    ProposalDropped,
    ReadState,
    decode_conf_change,
)
from iotdb_cluster.raft.progress import Progress, ProgressState

PAIR_QUORUM_VOTERS_MAX = 3  # the most voters of which two are a majority


def step_leader(core: RaftCore, message: Message) -> None:
    """Handle a message on the leader. Raises ProposalDropped for a proposal that cannot be accepted."""
    kind = message.type
    if kind is MessageType.APP_RESP or kind is MessageType.HEARTBEAT_RESP:
        progress = core.progress.get(message.source)
        if progress is None:
            return
        progress.active = True
        if kind is MessageType.HEARTBEAT_RESP:
            _handle_heartbeat_response(core, message, progress)
        elif message.reject:
            _handle_append_rejection(core, message, progress)
        else:
            _handle_append_ack(core, message, progress)
    elif kind is MessageType.PROP:
        _propose(core, message.entries)
    elif kind is MessageType.BEAT:
        core.broadcast_heartbeat()
    elif kind is MessageType.CHECK_QUORUM:
        _check_quorum(core)
    elif kind is MessageType.READ_INDEX:
        _read_index(core, message)
    else:
        _step_member_event(core, message)


def _step_member_event(core: RaftCore, message: Message) -> None:
    """Handle an event about one member: unreachability, snapshot status or a leadership transfer."""
    progress = core.progress.get(message.source)
    if progress is None:
        return
    kind = message.type
    if kind is MessageType.UNREACHABLE:
        # Entries that were sent ahead of their acknowledgement are probably lost.
        if progress.state is ProgressState.REPLICATE:
            progress.become_probe()
    elif kind is MessageType.SNAP_STATUS:
        _snapshot_status(message, progress)
    elif kind is MessageType.TRANSFER_LEADER:
        _transfer(core, message.source, progress)


def _check_quorum(core: RaftCore) -> None:
    if not core.quorum_active():
        core.become_follower(core.term, NO_NODE)
    for _, progress in core.others():
        progress.active = False


# --- proposals --------------------------------------------------------------------------------------------------------
def _propose(core: RaftCore, entries: Entries) -> None:
    check(len(entries), "the proposal has no entries")
    if core.id not in core.progress:
        raise ProposalDropped("the leader was removed from the group")
    if core.transferee != NO_NODE:
        raise ProposalDropped(f"leadership is being transferred to replica {core.transferee}")
    kinds, data = entries.kinds, entries.data
    if any(kinds):
        kinds, data = _admit_conf_changes(core, kinds, data)
    if not core.append(kinds, data):
        raise ProposalDropped("too many uncommitted proposals")
    core.broadcast_append()


def _admit_conf_changes(core: RaftCore, kinds: list[int], data: list[bytes]) -> tuple[list[int], list[bytes]]:
    """Return the proposed entries, with each inadmissible configuration change replaced by an empty entry."""
    kinds, data = list(kinds), list(data)
    for offset, kind in enumerate(kinds):
        if kind == EntryType.NORMAL:
            continue
        if _admissible(core, data[offset]) or core.config.disable_conf_change_validation:
            core.pending_conf_index = core.log.last_index + offset + 1
        else:
            kinds[offset], data[offset] = EntryType.NORMAL, b""
    return kinds, data


def _admissible(core: RaftCore, payload: bytes) -> bool:
    try:
        change = decode_conf_change(payload)
    except CorruptData as exception:
        raise ProposalDropped("the configuration change cannot be read") from exception
    if core.pending_conf_index > core.log.applied:
        return False  # one at a time: the configuration that it would change is not known yet
    # An empty list identifies the change that leaves a joint configuration, regardless of its transition.
    if core.configuration.joint != (not change.changes):
        return False
    return is_valid_change(core, change)


def is_valid_change(core: RaftCore, change: ConfChange) -> bool:
    """Return whether a configuration change is valid. Committing an invalid one would stop every replica."""
    try:
        core.members_after(change)
    except ChangeRefused:
        return False
    return True


# --- responses of members ---------------------------------------------------------------------------------------------
def _handle_append_rejection(core: RaftCore, message: Message, progress: Progress) -> None:
    hint = message.reject_hint
    if message.log_term:
        # No entry here with a higher term can match the member's log at or before the hint.
        hint, _ = core.log.find_conflict_by_term(hint, message.log_term)
    if progress.maybe_decrease(message.index, hint):
        if progress.state is ProgressState.REPLICATE:
            progress.become_probe()
        core.send_append(message.source)


def _handle_append_ack(core: RaftCore, message: Message, progress: Progress) -> None:
    source, index = message.source, message.index
    check(
        index <= core.log.last_index,
        "member %d acknowledges %d, the log ends at %d",
        source,
        index,
        core.log.last_index,
    )
    state = progress.state
    if not progress.maybe_update(index) and not (progress.match == index and state is ProgressState.PROBE):
        return
    if state is ProgressState.REPLICATE:
        progress.inflights.free_to(index)
    elif state is ProgressState.PROBE:
        progress.become_replicate()
    elif progress.match + 1 >= core.log.first_index:
        # The member's log reaches this one again, by this snapshot or another way: back to replicating.
        progress.become_probe()
        progress.become_replicate()
    if core.maybe_commit():
        _release_pending_reads(core)
        core.broadcast_append()
    elif source != core.id and progress.can_bump_commit(core.log.committed):
        core.send_append(source)
    if source != core.id:
        while core.send_append(source, if_empty=False):
            pass  # fill the window, which has space again
        if source == core.transferee and progress.match == core.log.last_index:
            core.send(Message(MessageType.TIMEOUT_NOW, source))


def _handle_heartbeat_response(core: RaftCore, message: Message, progress: Progress) -> None:
    # A member with a full or hung disk responds to no probe, and must not cost its whole backlog at every heartbeat.
    is_unanswered = progress.paused and progress.state is ProgressState.PROBE
    progress.paused = False
    if progress.match < core.log.last_index or progress.state is ProgressState.PROBE:
        core.send_append(message.source, bytes_max=core.config.reprobe_bytes_max if is_unanswered else 0)
    if core.config.lease_reads or not message.context:
        return
    reads, configuration = core.read_index, core.configuration
    reads.acknowledge(message.source, message.context, message.index)
    confirmed = reads.advance(configuration.incoming, configuration.outgoing)
    if confirmed:
        promise_ms = reads.promise_ms
        for request, commit in confirmed:
            respond_to_read(core, request, commit, promise_ms)


def _snapshot_status(message: Message, progress: Progress) -> None:
    if progress.state is not ProgressState.SNAPSHOT:
        return
    if message.reject:
        progress.pending_snapshot = 0
    progress.become_probe()
    # If it arrived, the member's response is on its way; if not, wait a heartbeat before the next attempt.
    progress.paused = True


def _transfer(core: RaftCore, target: int, progress: Progress) -> None:
    if progress.learner or target == core.transferee:
        return
    core.transferee = NO_NODE
    if target == core.id:
        return
    # The target has an election timeout to take over; after that, proposals are accepted here again.
    core.election_elapsed = 0
    core.transferee = target
    core.transfer_started = True
    if progress.match == core.log.last_index:
        core.send(Message(MessageType.TIMEOUT_NOW, target))
    else:
        core.send_append(target)


# --- reads ------------------------------------------------------------------------------------------------------------
def _read_index(core: RaftCore, message: Message) -> None:
    if core.committed_in_term:
        _start_read(core, message)
    else:
        # Until an entry of this term is committed, the commit index may be behind an earlier leader's. That holds for a
        # group of one too: after a restart the stored commit index may be older than what was acknowledged.
        if len(core.pending_reads) < core.config.reads_waiting_max:
            core.pending_reads.append(message)


def _requester_confirms(core: RaftCore, requester: int) -> bool:
    """Return whether this leader and the voter that requests a read index form a majority by themselves.

    The requester drops the response if its term has risen meanwhile. If it accepts the response, it has therefore
    elected no other leader since its request, which confirms this leader just like a heartbeat response.
    """
    configuration = core.configuration
    voters = configuration.incoming
    return (
        core.config.requester_confirms_reads
        and requester != core.id
        and len(voters) <= PAIR_QUORUM_VOTERS_MAX
        and requester in voters
        and core.id in voters
        and not configuration.outgoing
    )


def read_partners(core: RaftCore) -> list[int]:
    """Return the replicas with which this one can confirm a read alone: one of each pair is the leader."""
    if core.leader != core.id:
        return [core.leader] if core.leader != NO_NODE and _requester_confirms(core, core.leader) else []
    return [voter for voter in core.other_ids if _requester_confirms(core, voter)] if core.committed_in_term else []


def _start_read(core: RaftCore, message: Message) -> None:
    if core.is_singleton or core.config.lease_reads or _requester_confirms(core, message.source):
        respond_to_read(core, message, core.log.committed)
        return
    reads = core.read_index
    if len(reads.waiting) >= core.config.reads_waiting_max:
        return
    reads.add(message, core.log.committed)
    reads.acknowledge(core.id, reads.heartbeat_context(), core.config.promise_ms)
    core.broadcast_heartbeat()


def _release_pending_reads(core: RaftCore) -> None:
    if core.pending_reads and core.committed_in_term:
        waiting, core.pending_reads = core.pending_reads, []
        for message in waiting:
            _start_read(core, message)


def respond_to_read(core: RaftCore, request: Message, commit: int, promise_ms: int = 0) -> None:
    """Deliver a confirmed read index to the local or remote replica that requested it."""
    if request.source in (NO_NODE, core.id):
        core.read_states.append(ReadState(commit, request.context, promise_ms))
    else:
        core.send(Message(MessageType.READ_INDEX_RESP, request.source, index=commit, context=request.context))
