"""`RawNode` behaviour that scripts cannot express: reads, proposal results, limits, batched ticks and idle groups."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.raft import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeType,
    Config,
    ConfState,
    Entries,
    EntryType,
    HardState,
    Message,
    MessageType,
    ProposalDropped,
    RawNode,
    ReadState,
    Role,
    UnknownPeer,
    decode_conf_change,
)
from iotdb_cluster.raft.message import encode_conf_change
from tests.raft.memory_log import MemoryLog


class Group:
    """Replicas that exchange messages immediately. Messages for which `cut` returns True are dropped."""

    def __init__(self, count: int, **settings: object) -> None:
        self.logs = {i: MemoryLog(ConfState(tuple(range(1, count + 1)))) for i in range(1, count + 1)}
        self.nodes = {i: RawNode(Config(i, log, Random(i), **settings)) for i, log in self.logs.items()}  # type: ignore[arg-type]
        self.reads: dict[int, list[ReadState]] = {i: [] for i in self.nodes}
        self.cut: Callable[[Message], bool] = lambda _: False

    def settle(self) -> None:
        while any(node.has_ready() for node in self.nodes.values()):
            messages: list[Message] = []
            for number, node in self.nodes.items():
                if not node.has_ready():
                    continue
                ready = node.ready()
                if ready.hard_state is not None:
                    self.logs[number].hard_state = ready.hard_state
                self.logs[number].append(ready.entries)
                self.reads[number].extend(ready.read_states)
                committed = ready.committed
                for index, (kind, data) in enumerate(
                    zip(committed.kinds, committed.data, strict=True), committed.first
                ):
                    if kind != EntryType.NORMAL:
                        self.logs[number].conf_state = node.apply_conf_change(decode_conf_change(data), index)
                messages.extend(ready.messages)
                node.advance()
            for message in messages:
                if not self.cut(message):
                    self.nodes[message.to].step(message)

    def elect(self, number: int = 1) -> RawNode:
        self.nodes[number].campaign()
        self.settle()
        assert self.nodes[number].is_leader
        return self.nodes[number]


def test_propose_returns_the_term_and_index_of_the_entry() -> None:
    group = Group(3, disable_proposal_forwarding=True)
    with pytest.raises(ProposalDropped):
        group.nodes[1].propose([b"x"])
    leader = group.elect()
    assert leader.propose([b"a", b"b"]) == (1, 2)
    assert leader.propose([b"c"]) == (1, 4)
    group.settle()
    assert leader.commit == leader.applied == leader.last_index == 4
    assert group.logs[3].entries(2, 5, 10**6).data == [b"a", b"b", b"c"]
    with pytest.raises(ProposalDropped):
        group.nodes[2].propose([b"x"])


@pytest.mark.parametrize(("ticks", "can_vote"), [(9, False), (10, True)])
def test_promise_lasts_the_configured_timeout_even_if_that_was_stretched(ticks: int, can_vote: bool) -> None:
    group = Group(3, election_tick=10, promise_ms=800)
    leader = group.elect()
    follower = group.nodes[2]
    follower.allow_for_delay(100)
    leader.read_index(b"read")
    group.settle()
    follower.allow_for_delay(0)
    follower.tick(ticks)
    follower.forget_leader()
    follower.step(Message(MessageType.VOTE, 2, 3, term=2, log_term=1, index=leader.last_index))
    assert (follower.vote == 3) is can_vote


def test_a_member_that_ignores_appends_is_probed_with_few_entries() -> None:
    group = Group(3, reprobe_bytes_max=250)
    leader = group.elect()
    counts = []

    def is_ignored(message: Message) -> bool:
        if message.to == 3 and message.entries.terms:
            counts.append(len(message.entries))
            return True
        return False

    group.cut = is_ignored
    leader.propose([bytes(100)] * 50)
    for _ in range(4):
        group.settle()
        leader.tick()
    group.settle()
    assert counts == [50, 50, 2, 2, 2, 2]  # the entries, the first probe, and one probe per heartbeat
    group.cut = lambda _: False
    leader.tick()
    group.settle()
    assert group.nodes[3].commit == leader.commit == 51


def test_follower_forwards_a_proposal_to_the_leader() -> None:
    group = Group(3)
    group.elect()
    assert group.nodes[2].propose([b"x"]) is None
    group.settle()
    assert group.logs[3].entries(2, 3, 10**6).data == [b"x"]


def test_read_index_returns_the_commit_index_on_leader_and_follower() -> None:
    group = Group(3)
    leader = group.elect()
    leader.propose([b"a"])
    group.settle()
    leader.read_index(b"one")
    leader.read_index(b"two")
    group.nodes[3].read_index(b"three")
    group.settle()
    assert group.reads[1] == [ReadState(2, b"one"), ReadState(2, b"two")]
    assert group.reads[3] == [ReadState(2, b"three")]


def test_a_cut_off_leader_confirms_no_read() -> None:
    group = Group(3)
    old = group.elect()
    group.cut = lambda message: 1 in (message.source, message.to)
    for node in (group.nodes[2], group.nodes[3]):
        node.forget_leader()
    group.elect(2)
    group.nodes[2].propose([b"newer"])
    group.settle()
    old.read_index(b"stale")
    group.settle()
    assert group.reads[1] == []
    group.cut = lambda _: False
    group.nodes[2].tick()
    group.settle()
    assert not old.is_leader
    assert group.reads[1] == []


@pytest.mark.parametrize("voters", [2, 3, 4, 5])
def test_voter_that_requests_a_read_confirms_its_leader(voters: int) -> None:
    """A voter's read request counts as that voter's confirmation of the leader.

    If the voter and the leader form a majority, no heartbeat is needed.
    """
    group = Group(voters, requester_confirms_reads=True)
    group.elect()
    group.cut = lambda message: message.type is MessageType.HEARTBEAT
    group.nodes[2].read_index(b"read")
    group.settle()
    assert group.reads[2] == ([ReadState(1, b"read")] if voters <= 3 else [])


def test_follower_ignores_a_read_response_from_a_deposed_leader() -> None:
    group = Group(3, requester_confirms_reads=True)
    old = group.elect()
    requests: list[Message] = []
    group.cut = lambda message: message.type is MessageType.READ_INDEX and not requests.append(message)
    group.nodes[3].read_index(b"early")
    group.settle()
    group.cut = lambda message: 1 in (message.source, message.to)
    for node in (group.nodes[2], group.nodes[3]):
        node.forget_leader()
    group.elect(2)
    group.nodes[2].propose([b"newer"])
    group.settle()
    group.cut = lambda message: message.type is not MessageType.READ_INDEX_RESP
    old.step(requests[0])
    group.settle()
    assert old.is_leader
    assert group.reads[3] == []


@pytest.mark.parametrize("term", [2, 3])
def test_lease_promise_outlives_a_term_change_and_blocks_votes(term: int) -> None:
    """A voter's promise not to vote during a leader's lease still holds after a term change.

    A late pre-vote rejection moves the voter to a term without a leader while its promise still holds.
    """
    group = Group(3, promise_ms=300)
    leader, voter = group.elect(), group.nodes[2]
    leader.read_index(b"read")
    group.settle()
    assert group.reads[1] == [ReadState(1, b"read", 300)]
    voter.step(Message(MessageType.PRE_VOTE_RESP, 2, 3, 2, reject=True))
    assert voter.leader == 0
    vote = Message(MessageType.VOTE, 2, 3, term, log_term=1, index=1)
    voter.tick(9)
    voter.step(vote)
    voter.campaign()
    assert (voter.role, voter.vote) == (Role.FOLLOWER, 0)
    voter.tick()
    voter.step(vote)
    assert (voter.term, voter.vote) == (term, 3)


def test_a_read_waits_for_the_first_commit_of_the_term() -> None:
    group = Group(3)
    group.cut = lambda message: message.type is MessageType.APP
    leader = group.elect()
    assert not leader.committed_in_term
    leader.read_index(b"early")
    group.settle()
    assert group.reads[1] == []
    group.cut = lambda _: False
    leader.tick()
    group.settle()
    assert leader.committed_in_term
    assert group.reads[1] == [ReadState(1, b"early")]


def test_entries_of_older_terms_are_not_committed_by_counting_replicas() -> None:
    """Figure 8 of the Raft paper: earlier entries commit only together with an entry of the leader's own term."""
    group = Group(3, message_bytes_max=1)
    leader = group.elect()
    group.cut = lambda _: True
    leader.propose([b"old"])
    group.settle()
    leader.step(Message(MessageType.HEARTBEAT_RESP, 1, 3, 5))  # another member has reached term 5
    assert not leader.is_leader
    group.cut = lambda message: message.type is MessageType.APP and group.logs[message.to].last_index() == 2
    for node in (group.nodes[2], group.nodes[3]):
        node.forget_leader()
    group.elect()
    assert leader.term == 6
    assert {log.last_index() for log in group.logs.values()} == {2, 3}
    assert leader.status().progress[2].match == leader.status().progress[3].match == 2
    assert leader.commit == 1
    group.cut = lambda _: False
    leader.tick()
    group.settle()
    assert leader.commit == 3


def test_disk_acknowledgement_from_an_older_term_is_ignored() -> None:
    """Raft ignores the completion of a disk write from an older term.

    An entry is written, replaced and written again. The first write's completion does not make the third durable.
    """
    log = MemoryLog(ConfState((1, 2, 3)))
    node = RawNode(Config(1, log, Random(1), async_storage_writes=True))
    writes = []
    for leader, term, entry_term in ((2, 1, 1), (3, 2, 2), (2, 3, 1)):
        entries = Entries(1, [entry_term], [0], [b"%d" % entry_term])
        node.step(Message(MessageType.APP, 1, leader, term, entries=entries, commit=int(term == 3)))
        writes.append(next(m for m in node.ready().messages if m.type is MessageType.STORAGE_APPEND))
    log.append(writes[0].entries)
    log.append(writes[1].entries)
    own = [response for response in writes[0].responses if response.type is MessageType.STORAGE_APPEND_RESP]
    assert [(item.term, item.log_term, item.index) for item in own] == [(1, 1, 1)]
    node.step(own[0])
    assert not node.has_ready()
    log.append(writes[2].entries)
    for response in writes[2].responses:
        if response.to == 1:
            node.step(response)
    assert node.ready().committed.data == [b"1"]


def test_leader_drops_reads_beyond_the_pending_read_limit() -> None:
    group = Group(3, reads_waiting_max=2)
    leader = group.elect()
    group.cut = lambda message: message.type is MessageType.HEARTBEAT
    for number in range(4):
        leader.read_index(b"%d" % number)
    group.settle()
    group.cut = lambda _: False
    leader.tick()
    group.settle()
    assert [state.context for state in group.reads[1]] == [b"0", b"1"]
    leader.read_index(b"5")
    group.settle()
    assert group.reads[1][-1] == ReadState(1, b"5")
    with pytest.raises(InvariantViolation):
        RawNode(Config(1, MemoryLog(ConfState((1,))), Random(1), reads_waiting_max=0))


def test_lease_read_sends_no_messages() -> None:
    group = Group(3, lease_reads=True)
    leader = group.elect()
    leader.read_index(b"x")
    ready = leader.ready()
    assert ready.read_states == [ReadState(1, b"x")]
    assert ready.messages == []
    with pytest.raises(InvariantViolation):
        RawNode(Config(1, MemoryLog(ConfState((1,))), Random(1), lease_reads=True, check_quorum=False))


def test_single_member_group_confirms_a_read_immediately() -> None:
    group = Group(1)
    group.elect().read_index(b"x")
    group.settle()
    assert group.reads[1] == [ReadState(1, b"x")]


def test_restarted_single_member_group_reads_all_acknowledged_entries() -> None:
    """A read in a restarted single-member group sees all acknowledged entries.

    The stored commit index may lag, so a read must wait for the first commit of the new term.
    """
    log = MemoryLog(ConfState((1,)))
    log.hard_state = HardState(1, 1, 0)
    log.append(Entries(1, [1, 1], [0, 0], [b"", b"acknowledged"]))
    node = RawNode(Config(1, log, Random(1), async_storage_writes=True))
    node.campaign()
    reads: list[ReadState] = []
    while node.has_ready():
        ready = node.ready()
        reads += ready.read_states
        for message in ready.messages:
            log.append(message.entries if message.type is MessageType.STORAGE_APPEND else Entries(1, [], [], []))
            for response in message.responses:
                led = node.is_leader
                node.step(response)
                if node.is_leader and not led:
                    node.read_index(b"first of all")
    assert reads == [ReadState(3, b"first of all")]


def test_leader_drops_proposals_beyond_the_uncommitted_byte_limit() -> None:
    group = Group(3, uncommitted_bytes_max=100)
    leader = group.elect()
    assert leader.propose([bytes(150)]) is not None  # one oversized entry is accepted if none is pending
    with pytest.raises(ProposalDropped):
        leader.propose([b"x"])
    assert leader.propose([b""]) is not None
    group.settle()
    assert leader.propose([b"x"]) is not None


def test_append_messages_are_bounded_and_pipelined() -> None:
    group = Group(3, message_bytes_max=100, inflight_messages_max=3, inflight_bytes_max=1000)
    leader = group.elect()
    leader.propose([bytes(34)] * 20)
    ready = leader.ready()
    appends = [message for message in ready.messages if message.to == 2]
    assert [len(message.entries) for message in appends] == [2]
    group.logs[1].append(ready.entries)
    leader.advance()
    leader.propose([b"x"])
    ready = leader.ready()
    assert sum(message.to == 2 for message in ready.messages) == 1  # the window is not full yet
    group.logs[1].append(ready.entries)
    leader.advance()


@pytest.mark.parametrize(("size", "messages", "bytes_max"), [(50, 64, 400), (0, 64, 400), (0, 3, 0)])
def test_unresponsive_follower_gets_at_most_one_window_of_appends(size: int, messages: int, bytes_max: int) -> None:
    """A leader sends an unresponsive follower at most one in-flight window of appends.

    The window limits messages and bytes. Every entry has an overhead, so empty entries are limited too.
    """
    group = Group(3, message_bytes_max=100, inflight_messages_max=messages, inflight_bytes_max=bytes_max)
    leader = group.elect()
    group.cut = lambda message: message.to == 3 and message.type is MessageType.APP
    sent: list[Message] = []
    for number in range(60):
        leader.propose([bytes(size)])
        ready = leader.ready()
        group.logs[1].append(ready.entries)
        leader.advance()
        sent += [message for message in ready.messages if message.to == 3 and message.entries]
        for message in ready.messages:
            if message.to == 2:
                group.nodes[2].step(message)
        group.settle()
        assert leader.commit == number + 2, "the others go on"
    status = leader.status().progress[3]
    assert status.inflight_full
    assert status.inflight == len(sent) <= messages
    if bytes_max:
        assert bytes_max <= sum(message.entries.byte_size for message in sent) < bytes_max + 100
    group.cut = lambda _: False
    leader.tick()
    group.settle()
    assert leader.status().progress[3].match == leader.last_index


def test_batched_ticks_trigger_heartbeats_and_elections_on_time() -> None:
    group = Group(3, election_tick=10, heartbeat_tick=2)
    leader = group.elect()
    assert leader.ticks_left == 2
    leader.tick(2)
    assert sum(message.type is MessageType.HEARTBEAT for message in leader.ready().messages) == 2
    leader.advance()
    follower = group.nodes[2]
    left = follower.ticks_left
    assert 10 <= left < 20
    follower.tick(left - 1)
    assert not follower.has_ready()
    assert follower.ticks_left == 1
    follower.leader_is_alive()
    assert follower.ticks_left == left
    follower.tick(left)
    assert follower.role is Role.PRE_CANDIDATE


def test_external_liveness_report_counts_towards_the_quorum_check() -> None:
    group = Group(3)
    leader = group.elect()
    leader.tick(10)
    leader.member_is_alive(2)
    leader.tick(10)
    assert leader.is_leader
    leader.tick(10)
    assert not leader.is_leader


def test_leader_is_quiet_only_without_pending_proposals_or_reads() -> None:
    group = Group(3)
    leader = group.elect()
    assert leader.quiet
    assert not group.nodes[2].quiet
    leader.propose([b"x"])
    assert not leader.quiet
    group.settle()
    assert leader.quiet
    leader.read_index(b"r")
    assert not leader.quiet


def test_status_reports_member_progress_only_on_the_leader() -> None:
    group = Group(3)
    leader = group.elect()
    status = leader.status()
    assert status.hard_state == HardState(1, 1, 1)
    assert {member: item.match for member, item in status.progress.items()} == {1: 1, 2: 1, 3: 1}
    assert group.nodes[2].status().progress == {}
    assert group.nodes[2].leader == 1


def test_step_rejects_unknown_peers_and_local_message_types() -> None:
    node = Group(3).nodes[1]
    with pytest.raises(UnknownPeer):
        node.step(Message(MessageType.APP_RESP, 1, 9, 1))
    with pytest.raises(UnknownPeer):
        node.step(Message(MessageType.HUP, 1, 2))
    node.step(Message(MessageType.APP_RESP, 1, 1, 1))  # its own response is harmless, even after its removal


def test_invalid_configuration_change_becomes_an_empty_entry() -> None:
    group = Group(1)
    leader = group.elect()
    leader.propose_conf_change(ConfChange((ConfChangeSingle(ConfChangeType.REMOVE_NODE, 1),)))
    group.settle()
    assert group.logs[1].entries(2, 3, 10**6) == Entries(2, [1], [0], [b""])


def test_startup_raises_the_commit_index_to_the_applied_index() -> None:
    """Startup raises a stored commit index that lags behind the state machine to the applied index."""
    log = MemoryLog(ConfState((1, 2, 3)))
    log.append(Entries(1, [1, 1, 1], [0, 0, 0], [b"a", b"b", b"c"]))
    log.hard_state = HardState(1, 0, 1)
    node = RawNode(Config(1, log, Random(1), applied=2))
    assert (node.commit, node.applied, node.term) == (2, 2, 1)
    with pytest.raises(InvariantViolation):
        RawNode(Config(1, log, Random(1), applied=4))


def test_second_ready_call_without_advance_raises_invariant_violation() -> None:
    node = Group(1).nodes[1]
    node.campaign()
    node.ready()
    with pytest.raises(InvariantViolation):
        node.ready()


@pytest.mark.parametrize(
    ("before", "change", "after"),
    [
        pytest.param(ConfState((2,), (), (1, 2), (), True), (), ConfState((2,)), id="removed, joint"),
        pytest.param(ConfState((2,), (), (1, 2), (1,), True), (), ConfState((2,), (1,)), id="made a learner, joint"),
        pytest.param(
            ConfState((1, 2)), (ConfChangeSingle(ConfChangeType.REMOVE_NODE, 1),), ConfState((2,)), id="removed"
        ),
    ],
)
def test_removed_leader_does_not_block_the_next_election(
    before: ConfState, change: tuple[ConfChangeSingle, ...], after: ConfState
) -> None:
    """A leader that was removed from its group does not block the next election.

    The old leader applied its removal before the others learned of the commit, and it has the longest log.
    """
    removal = encode_conf_change(ConfChange(change))
    entries = Entries(1, [1, 1, 1], [EntryType.NORMAL, EntryType.CONF_CHANGE, EntryType.NORMAL], [b"", removal, b"x"])
    group = Group(2, step_down_on_removal=True)
    for number, members, last, commit in ((1, after, 3, 2), (2, before, 2, 1)):
        log = group.logs[number] = MemoryLog(members)
        log.append(entries.slice(1, last + 1))
        log.hard_state = HardState(1, 1, commit)
        group.nodes[number] = RawNode(Config(number, log, Random(number), applied=commit, step_down_on_removal=True))
    for _ in range(100):
        for node in group.nodes.values():
            node.tick()
        group.settle()
    assert group.nodes[2].is_leader
    assert group.nodes[2].conf_state == after
    assert group.nodes[2].propose([b"it goes on"]) is not None
    group.settle()
    assert group.nodes[2].commit == group.nodes[2].last_index
