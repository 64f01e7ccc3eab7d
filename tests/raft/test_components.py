"""Quorums, in-flight windows, follower progress, configurations and the log, compared with naive models."""

from __future__ import annotations

import itertools
import weakref

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.raft import (
    ENTRY_OVERHEAD_BYTES,
    Compacted,
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    Configuration,
    Entries,
    Unavailable,
)
from iotdb_cluster.raft.log import RaftLog
from iotdb_cluster.raft.membership import ChangeRefused, RaftMembers, apply_change, restore
from iotdb_cluster.raft.message import NO_LIMIT
from iotdb_cluster.raft.progress import Inflights, Progress, ProgressState
from iotdb_cluster.raft.quorum import (
    VoteResult,
    committed_index,
    joint_committed_index,
    joint_vote_result,
    vote_result,
)
from tests.raft.memory_log import MemoryLog

voters = st.lists(st.integers(1, 9), unique=True, max_size=7).map(tuple)
acks = st.dictionaries(st.integers(1, 9), st.integers(0, 20))
votes = st.dictionaries(st.integers(1, 9), st.booleans())


# --- quorum -----------------------------------------------------------------------------------------------------------
def naive_committed(ids: tuple[int, ...], acked: dict[int, int]) -> int:
    if not ids:
        return NO_LIMIT
    return max(i for i in range(21) if sum(acked.get(v, 0) >= i for v in ids) * 2 > len(ids))


def naive_vote(ids: tuple[int, ...], cast: dict[int, bool]) -> VoteResult:
    """Compute the result of an election by trying every combination of the missing votes."""
    missing = [v for v in ids if v not in cast]
    ends = {
        not ids or sum({**cast, **dict(zip(missing, rest, strict=True))}[v] for v in ids) * 2 > len(ids)
        for rest in itertools.product((False, True), repeat=len(missing))
    }
    return VoteResult.PENDING if len(ends) == 2 else VoteResult.WON if ends == {True} else VoteResult.LOST


@settings(deadline=None)
@given(voters, voters, acks)
def test_quorum_commit_index_matches_a_naive_computation(
    a: tuple[int, ...], b: tuple[int, ...], acked: dict[int, int]
) -> None:
    assert committed_index(a, acked) == naive_committed(a, acked)
    assert joint_committed_index(a, b, acked) == min(naive_committed(a, acked), naive_committed(b, acked))
    assert joint_committed_index(a, a, acked) == committed_index(a, acked)


@settings(deadline=None)
@given(voters, voters, votes)
def test_vote_result_matches_a_naive_computation(a: tuple[int, ...], b: tuple[int, ...], cast: dict[int, bool]) -> None:
    assert vote_result(a, cast) is naive_vote(a, cast)
    both = {naive_vote(a, cast), naive_vote(b, cast)}
    if VoteResult.LOST in both:
        assert joint_vote_result(a, b, cast) is VoteResult.LOST
    elif VoteResult.PENDING in both:
        assert joint_vote_result(a, b, cast) is VoteResult.PENDING
    else:
        assert joint_vote_result(a, b, cast) is VoteResult.WON


# --- window and progress ----------------------------------------------------------------------------------------------
@settings(deadline=None)
@given(st.integers(1, 5), st.integers(0, 50), st.lists(st.tuples(st.booleans(), st.integers(0, 30)), max_size=60))
def test_inflight_window_matches_a_list_model(messages_max: int, bytes_max: int, steps: list[tuple[bool, int]]) -> None:
    window = Inflights(messages_max, bytes_max)
    model: list[tuple[int, int]] = []
    index = 0
    for add, number in steps:
        full = len(model) == messages_max or (bytes_max > 0 and sum(size for _, size in model) >= bytes_max)
        assert window.full == full
        if not add:
            window.free_to(number)
            model = [(i, size) for i, size in model if i > number]
        elif full:
            with pytest.raises(InvariantViolation):
                window.add(index + 1, number)
        else:
            index += 1
            window.add(index, number)
            model.append((index, number))
        assert len(window) == len(model)
        assert window.bytes == sum(size for _, size in model)


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(0, 6), st.integers(0, 15), st.integers(0, 15)), max_size=60))
def test_follower_progress_keeps_its_invariants_under_random_updates(steps: list[tuple[int, int, int]]) -> None:
    progress = Progress(0, 1, Inflights(3, 40))
    matched = 0
    for operation, a, b in steps:
        if operation == 0:
            updated = progress.maybe_update(a)
            assert updated == (a > matched)
            matched = max(matched, a)
            progress.inflights.free_to(a)
        elif operation == 1:
            before = progress.next
            if progress.maybe_decrease(a, b):
                assert progress.next <= max(before, matched + 1)
        elif operation == 2 and not progress.is_paused:
            progress.sent_entries(a % 3, b)
            assert progress.is_paused or progress.state is ProgressState.REPLICATE or a % 3 == 0
        elif operation == 3:
            progress.become_replicate()
            assert progress.next == matched + 1
            assert not progress.is_paused
        elif operation == 4:
            pending = progress.pending_snapshot
            progress.become_probe()
            assert progress.next == max(matched, pending) + 1
        elif operation == 5 and a > matched:
            progress.become_snapshot(a)
            assert progress.is_paused
        elif operation == 6:
            progress.sent_commit = min(a, progress.next - 1)
        assert progress.match == matched
        assert progress.match < progress.next
        assert (progress.state is ProgressState.SNAPSHOT) == (progress.pending_snapshot > 0)


class Pair:
    """A leader that replicates to one follower using only `Progress`, with lost, late and duplicated messages.

    Both logs are lists of terms.
    """

    def __init__(self, leader: list[int], follower: list[int], compacted: int) -> None:
        self.leader, self.follower, self.compacted = leader, follower, compacted
        self.progress = Progress(0, len(leader) + 1, Inflights(2, 40))
        # to the follower: previous index and entries, or a snapshot
        self.messages: list[tuple[str, int, list[int]]] = []
        self.responses: list[tuple[bool, int, int]] = []  # accepted, index, hint
        self.acknowledged = 0

    def agreed(self) -> int:
        """Return the last index up to which both logs are equal."""
        same = [a == b for a, b in zip(self.leader, self.follower, strict=False)]
        return same.index(False) if False in same else len(same)

    def send(self) -> None:
        progress = self.progress
        if progress.is_paused:
            return
        previous = progress.next - 1
        if previous < self.compacted:
            progress.become_snapshot(self.compacted)
            self.messages.append(("snapshot", self.compacted, self.leader[: self.compacted]))
            return
        entries = self.leader[previous : previous + 2]
        progress.sent_entries(len(entries), 15 * len(entries))
        self.messages.append(("append", previous, entries))

    def receive(self, position: int, keep: bool) -> None:
        kind, index, entries = self.messages[position] if keep else self.messages.pop(position)
        if kind == "snapshot":
            if self.agreed() < index:
                self.follower = list(entries)
            self.responses.append((True, max(index, self.acknowledged), 0))
        elif index <= len(self.follower) and self.follower[:index] == self.leader[:index]:
            end = index + len(entries)
            if self.follower[index:end] != entries:
                self.follower[index:] = entries
            self.responses.append((True, end, 0))
        else:
            self.responses.append((False, index, min(index - 1, len(self.follower))))

    def handle_response(self, position: int) -> None:
        accepted, index, hint = self.responses.pop(position)
        progress = self.progress
        if not accepted:
            if progress.maybe_decrease(index, hint) and progress.state is ProgressState.REPLICATE:
                progress.become_probe()
            return
        self.acknowledged = max(self.acknowledged, index)
        if progress.maybe_update(index) or (progress.match == index and progress.state is ProgressState.PROBE):
            if progress.state is ProgressState.REPLICATE:
                progress.inflights.free_to(index)
            elif progress.state is ProgressState.PROBE or progress.match >= self.compacted:
                progress.become_probe()
                progress.become_replicate()

    def check(self) -> None:
        progress = self.progress
        assert progress.match == self.acknowledged <= self.agreed()
        assert progress.match < progress.next <= len(self.leader) + 1
        assert len(progress.inflights) <= 2
        assert progress.inflights.bytes <= 40 + 30
        if progress.state is ProgressState.REPLICATE:
            assert progress.is_paused == progress.inflights.full or not progress.inflights.full
        assert (progress.state is ProgressState.SNAPSHOT) == (progress.pending_snapshot > 0)

    def heal(self) -> None:
        """Resume replication after lost messages, as a heartbeat does."""
        if self.progress.state is ProgressState.SNAPSHOT:
            self.progress.become_probe()
        self.progress.paused = False
        if self.progress.state is ProgressState.REPLICATE:
            self.progress.sent_entries(0, 0)  # the empty append that follows it while the window is full


terms = st.lists(st.integers(1, 3), max_size=8).map(sorted)


@settings(deadline=None, max_examples=200)
@given(terms, terms, st.data())
def test_follower_catches_up_despite_lost_late_and_duplicated_messages(
    leader: list[int], follower: list[int], data: st.DataObject
) -> None:
    """A follower catches up despite lost, late and duplicated messages.

    `match` never exceeds what the follower has, and finally reaches the end of the leader's log.
    """
    # Log matching: after their first difference, two logs never have the same term at an index.
    cut = next((i for i, (a, b) in enumerate(zip(leader, follower, strict=False)) if a != b), None)
    if cut is not None:
        follower = [*follower[:cut], *(term + 10 for term in follower[cut:])]
    pair = Pair(leader, follower, data.draw(st.integers(0, len(leader))))
    for _ in range(data.draw(st.integers(0, 25))):
        operation = data.draw(
            st.sampled_from(("send", "send", "receive", "double", "answer", "lose", "unreachable", "beat"))
        )
        if operation == "send":
            pair.send()
        elif operation in ("receive", "double") and pair.messages:
            pair.receive(data.draw(st.integers(0, len(pair.messages) - 1)), operation == "double")
        elif operation == "answer" and pair.responses:
            pair.handle_response(data.draw(st.integers(0, len(pair.responses) - 1)))
        elif operation == "lose" and pair.messages:
            pair.messages.pop()
        elif operation == "unreachable" and pair.progress.state is ProgressState.REPLICATE:
            pair.progress.become_probe()
        elif operation == "beat":
            pair.heal()
        pair.check()
    for _ in range(60):
        if pair.progress.match == len(leader):
            break
        pair.messages.clear()
        pair.responses.clear()
        pair.heal()
        pair.progress.become_probe()
        pair.send()
        if pair.messages:
            pair.receive(0, False)
            pair.handle_response(0)
        pair.check()
    assert pair.progress.match == len(leader)
    assert pair.follower[: len(leader)] == leader


# --- configurations ---------------------------------------------------------------------------------------------------
def new_progress(learner: bool) -> Progress:
    return Progress(0, 1, Inflights(4, 0), learner=learner, active=True)


singles = st.builds(ConfChangeSingle, st.sampled_from(ConfChangeType), st.integers(0, 6))
conf_changes = st.builds(ConfChange, st.lists(singles, max_size=4).map(tuple), st.sampled_from(ConfChangeTransition))


def naive_targets(configuration: Configuration, change: ConfChange) -> tuple[set[int], set[int]]:
    """Return the expected (voters, learners) after a change has left its joint phase."""
    final_voters, learners = set(configuration.incoming), {*configuration.learners, *configuration.learners_next}
    for kind, node in change.changes:
        if not node or kind is ConfChangeType.UPDATE_NODE:
            continue
        final_voters.discard(node) if kind is not ConfChangeType.ADD_NODE else final_voters.add(node)
        learners.add(node) if kind is ConfChangeType.ADD_LEARNER else learners.discard(node)
    return final_voters, learners


@settings(deadline=None)
@given(st.lists(conf_changes, max_size=15))
def test_configuration_changes_match_a_set_model(steps: list[ConfChange]) -> None:
    members = RaftMembers(Configuration((1,)), {1: new_progress(False)})
    for change in steps:
        before = members
        copy = (before.configuration, {node: progress.learner for node, progress in before.progress.items()})
        goal = naive_targets(before.configuration, change)
        try:
            members = apply_change(before, change, new_progress)
        except ChangeRefused:
            joint = before.configuration.joint
            wrong_phase = joint != change.leaves_joint
            too_many = len(goal[0] ^ set(before.configuration.incoming)) > 1 and not change.enters_joint
            assert wrong_phase or not goal[0] or too_many
            members = before
        assert copy == (before.configuration, {node: progress.learner for node, progress in before.progress.items()})
        now = members.configuration
        if members is not before:
            assert (set(now.incoming), {*now.learners, *now.learners_next}) == goal
            assert now.joint == change.enters_joint
            assert set(now.outgoing) == (set(before.configuration.incoming) if now.joint else set())
        assert set(members.progress) == {*now.voters, *now.learners, *now.learners_next}
        assert list(members.progress) == sorted(members.progress)
        assert {node for node, progress in members.progress.items() if progress.learner} == set(now.learners)
        again = restore(now.conf_state(), new_progress)
        assert again.configuration == now
        assert list(again.progress) == list(members.progress)


def majorities(configuration: Configuration) -> list[set[int]]:
    """Return every set of voters that forms a quorum."""
    halves = [set(half) for half in (configuration.incoming, configuration.outgoing) if half]
    voters = configuration.voters
    sets = [set(c) for size in range(1, len(voters) + 1) for c in itertools.combinations(voters, size)]
    return [chosen for chosen in sets if all(2 * len(chosen & half) > len(half) for half in halves)]


@settings(deadline=None, max_examples=60)
@given(st.lists(conf_changes, max_size=8))
def test_quorums_before_and_after_a_configuration_change_overlap(steps: list[ConfChange]) -> None:
    """Every quorum before a configuration change overlaps every quorum after it.

    The overlap ensures that a new quorum has every entry that an old one committed.
    """
    members = RaftMembers(Configuration((1, 2, 3)), {node: new_progress(False) for node in (1, 2, 3)})
    for change in steps:
        before = members.configuration
        try:
            members = apply_change(members, change, new_progress)
        except ChangeRefused:
            continue
        after = majorities(members.configuration)
        assert after
        assert all(old & new for old in majorities(before) for new in after)


# --- log --------------------------------------------------------------------------------------------------------------
def run_of(first: int, terms: list[int], size: int = 1) -> Entries:
    return Entries(first, terms, [0] * len(terms), [bytes(size)] * len(terms))


@settings(deadline=None)
@given(st.lists(st.integers(0, 30), min_size=1, max_size=12), st.integers(0, 200))
def test_entries_limit_returns_the_longest_prefix_within_the_byte_limit(sizes: list[int], bytes_max: int) -> None:
    entries = Entries(5, [1] * len(sizes), [0] * len(sizes), [bytes(size) for size in sizes])
    head = entries.limit(bytes_max)
    fits = [n for n in range(1, len(sizes) + 1) if sum(sizes[:n]) + n * ENTRY_OVERHEAD_BYTES <= bytes_max]
    assert len(head) == max(fits, default=1)
    assert head == entries.slice(5, 5 + len(head))
    assert head.concat(entries.slice(5 + len(head), entries.last + 1)) == entries


@pytest.mark.slow
@settings(deadline=None)
@given(st.data())
def test_raft_log_matches_a_list_model(data: st.DataObject) -> None:
    """`RaftLog` matches a plain list under random operations.

    The operations are appends from several leaders, delayed disk writes, commits and compactions.
    """
    stable = MemoryLog()
    log = RaftLog(stable, NO_LIMIT, NO_LIMIT)
    model: list[int] = []
    compacted = 0
    term = 1
    handed: list[Entries] = []
    for _ in range(data.draw(st.integers(1, 25))):
        operation = data.draw(st.sampled_from(("append", "append", "take", "write", "commit", "compact")))
        if operation == "append":
            position = data.draw(st.integers(log.committed, len(model)))
            if data.draw(st.booleans()):
                terms = model[position : position + data.draw(st.integers(0, 4))]  # repeated
            else:
                # A leader never overwrites its own entries, so a different entry at an index has a higher term.
                term += 1 if position < len(model) else data.draw(st.integers(0, 1))
                terms = [term] * data.draw(st.integers(0, 4))
            agreed = log.maybe_append(model[position - 1] if position else 0, position, run_of(position + 1, terms), 0)
            assert agreed == position + len(terms)
            if model[position : position + len(terms)] != terms:
                model[position:] = terms
        elif operation == "take":
            taken = log.next_unstable()
            log.accept_unstable()
            if taken:
                handed.append(taken)
        elif operation == "write" and handed:
            written = handed.pop(0)
            stable.append(written)
            log.stable_to(written.terms[-1], written.last)
        elif operation == "commit" and model:
            log.commit_to(data.draw(st.integers(0, len(model))))
        elif operation == "compact" and min(log.committed, log.offset - 1) > compacted:
            compacted = data.draw(st.integers(compacted + 1, min(log.committed, log.offset - 1)))
            stable.compact(compacted)
        assert log.last_index == len(model)
        assert log.first_index == compacted + 1
        for index in range(compacted + 1, len(model) + 1):
            assert log.term(index) == model[index - 1]
        assert log.entries(compacted + 1, NO_LIMIT).terms == model[compacted:]
        with pytest.raises(Unavailable):
            log.term(len(model) + 1)
        if compacted:
            with pytest.raises(Compacted):
                log.slice(compacted, len(model) + 1, NO_LIMIT)


def test_log_rejects_operations_that_conflict_with_the_commit_index() -> None:
    log = RaftLog(MemoryLog(), NO_LIMIT, NO_LIMIT)
    log.maybe_append(0, 0, run_of(1, [1, 1]), 2)
    with pytest.raises(InvariantViolation):
        log.maybe_append(1, 1, run_of(2, [2]), 0)
    with pytest.raises(InvariantViolation):
        log.commit_to(3)
    with pytest.raises(InvariantViolation):
        log.applied_to(3, 0)


@pytest.mark.parametrize("fast_path", [False, True], ids=["a run", "lone entries"])
def test_log_returns_committed_entries_in_bounded_batches(fast_path: bool) -> None:
    stable = MemoryLog()
    log = RaftLog(stable, NO_LIMIT, 3)
    for index in range(1, 9):
        entry = run_of(index, [1])
        if fast_path:
            log.append_submitted(entry)
        else:
            log.append_own(1, entry.kinds, entry.data)
            log.accept_unstable()
        stable.append(entry)
    log.stable_to(1, 8)
    log.commit_to(8)
    handed = []
    while log.has_durable_committed:
        entries = log.take_durable_committed()
        assert not log.has_durable_committed  # before those are applied
        log.applied_to(entries.last, entries.byte_size)
        handed.append(len(entries))
    assert handed == [3, 3, 2]


class Payload(bytearray):
    """A payload that supports weak references."""


def test_log_releases_fast_path_entries_once_applied() -> None:
    """The Raft log releases the payloads of fast-path entries once they are applied.

    An idle group holds no payloads, even if a `Ready` delivered them together with other entries.
    """
    stable = MemoryLog()
    log = RaftLog(stable, NO_LIMIT, NO_LIMIT)
    payloads = weakref.WeakValueDictionary[int, Payload]()
    for index in range(1, 7):
        payloads[index] = payload = Payload(1)
        log.append_submitted(Entries(index, [1], [0], [payload]))  # type: ignore[list-item]
        stable.append(run_of(index, [1]))
    del payload
    log.stable_to(1, 6)
    for commit in (4, 6):
        log.commit_to(commit)
        entries = log.next_committed(False)
        log.accept_applying(entries.last, entries.byte_size, False)
        log.applied_to(entries.last, entries.byte_size)
        assert sorted(payloads) == list(range(commit + 1, 7))


def test_log_read_across_stable_and_unstable_entries_respects_the_byte_limit() -> None:
    stable = MemoryLog()
    stable.append(run_of(1, [1, 1, 1]))
    log = RaftLog(stable, NO_LIMIT, NO_LIMIT)
    log.append_own(2, [0, 0], [b"x", b"y"])
    entry_bytes = 1 + ENTRY_OVERHEAD_BYTES
    for count in range(1, 6):
        assert len(log.entries(1, count * entry_bytes)) == count
        assert len(log.entries(1, count * entry_bytes + entry_bytes - 1)) == count
    assert log.entries(1, 0).terms == [1]
