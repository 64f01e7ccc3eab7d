"""The driver acknowledges only durable entries and confirms only current reads.

Each test withholds the sync or response that a guarantee depends on, lets the other nodes proceed, and checks that the
node does not respond too early.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, cast

import pytest

from iotdb_cluster.cluster.log import AppendRecord, CompactRecord, Record, StateRecord
from iotdb_cluster.cluster.multiraft import fast_path
from iotdb_cluster.cluster.multiraft.driver import RaftDriver
from iotdb_cluster.cluster.multiraft.group import RaftGroup
from iotdb_cluster.cluster.multiraft.heartbeats import CoalescedHeartbeat, HeartbeatResponse
from iotdb_cluster.cluster.multiraft.outbox import PeerOutbox
from iotdb_cluster.cluster.replicas.lifecycle import Replicas
from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.raft import ConfChange, ConfChangeSingle, ConfChangeType, Entries, Message, MessageType
from iotdb_cluster.rpc.peers.messages import PeerIdentity
from tests.support.raft_drivers import RaftCluster, run_virtual, world_of

SOON_S = 0.3  # shorter than an election timeout, longer than any message delay


def hold_the_disk(cluster: RaftCluster, node: int) -> Callable[[], None]:
    """Hold back a node's log writes until the returned function is called."""
    log = cluster.logs[node]
    submit = log.submit
    held: list[tuple[Sequence[Record], Callable[[], None]]] = []

    def hold(records: Sequence[Record], done: Callable[[], None]) -> None:
        if records or held:
            held.append((records, done))
        else:  # an empty submission only waits for earlier writes
            submit(records, done)

    log.submit = hold  # type: ignore[method-assign]

    def release() -> None:
        log.submit = submit  # type: ignore[method-assign]
        for records, done in held:
            submit(records, done)

    return release


class HeldBack:
    """Holds the messages to a node that `picks` selects. `release` delivers them even through a partition."""

    def __init__(self, cluster: RaftCluster, to: int, picks: Callable[[object, MessageType], bool]) -> None:
        self._cluster = cluster
        self._carry = cluster.carry
        self._to = to
        self._picks = picks
        self.messages: list[tuple[int, int, int, bytes | CoalescedHeartbeat | HeartbeatResponse]] = []
        cluster.carry = self._hold  # type: ignore[method-assign]

    def _hold(
        self,
        source: int,
        target: int,
        group: int,
        data: bytes | CoalescedHeartbeat | HeartbeatResponse,
        kind: MessageType,
    ) -> None:
        if target == self._to and self._picks(data, kind):
            self.messages.append((source, target, group, data))
        else:
            self._carry(source, target, group, data, kind)

    def release(self) -> None:
        self._cluster.carry = self._carry  # type: ignore[method-assign]
        for message in self.messages:
            self._cluster.deliver(*message)


async def overtake(cluster: RaftCluster, old: int) -> None:
    """Isolate the leader, and have the others elect a new one and commit an entry before it steps down."""
    cluster.isolate(old)
    others = [node for node in cluster.groups if node != old]
    for node in others:
        cluster.drivers[node].timers.touch(cluster.groups[node])  # or a quiesced replica would time out at once
        cluster.groups[node].raw.forget_leader()
        cluster.drivers[node].wake(cluster.groups[node])
    cluster.groups[others[0]].raw.campaign()
    cluster.drivers[others[0]].wake(cluster.groups[others[0]])
    while not (cluster.groups[others[0]].leads and cluster.groups[others[0]].raw.committed_in_term):  # noqa: ASYNC110
        await asyncio.sleep(0.005)
    (written,) = cluster.drivers[others[0]].propose(cluster.groups[others[0]], [b"newer"])
    await written
    assert cluster.groups[old].leads, "this took so long that the old leader gave up by itself"


async def start_cluster(seed: int, *, plain: bool = False) -> tuple[RaftCluster, int]:
    """Start three nodes, wait until they are in sync, and return the cluster and its leader."""
    cluster = RaftCluster(seed, plain=plain)
    await cluster.start()
    leader = await cluster.leader()
    await cluster.settle()
    return cluster, leader


async def assert_read_sees_new_entry(cluster: RaftCluster, old: int, read: asyncio.Future[int]) -> None:
    """Heal the network, assert that the pending read sees the new leader's entry, and close the cluster."""
    await cluster.settle()
    await read
    assert b"newer" in cluster.machines[old].applied
    await cluster.close()


@pytest.mark.parametrize("count", [1, 2])
def test_nothing_is_acknowledged_before_it_is_on_a_majoritys_disks(count: int) -> None:
    """A proposal is acknowledged only after a majority has written it to disk.

    A single entry takes the fast path, and two are sent as a regular message.
    """

    async def main() -> None:
        cluster, leader = await start_cluster(11)
        followers = [node for node in cluster.groups if node != leader]
        releases = [hold_the_disk(cluster, node) for node in followers]
        (future, *_) = cluster.drivers[leader].propose(cluster.groups[leader], [b"written"] * count)
        await asyncio.sleep(SOON_S)
        assert all(cluster.groups[node].raw.last_index > cluster.groups[leader].raw.commit for node in followers)
        assert not future.done()
        releases[0]()
        assert (await future).value == "written"
        releases[1]()
        await cluster.settle()
        # The leader's own disk is one vote: with only one follower reachable, it is required.
        release = hold_the_disk(cluster, leader)
        cluster.isolate(followers[0])
        (future, *_) = cluster.drivers[leader].propose(cluster.groups[leader], [b"again"] * count)
        await asyncio.sleep(SOON_S)
        assert not future.done()
        release()
        assert (await future).value == "again"
        await cluster.settle()
        await cluster.close()

    run_virtual(main)


def test_no_vote_is_given_before_it_is_on_disk() -> None:
    async def main() -> None:
        cluster, leader = await start_cluster(12)
        candidate, voter = (node for node in cluster.groups if node != leader)
        release = hold_the_disk(cluster, voter)
        cluster.isolate(leader)
        for node in (candidate, voter):
            cluster.groups[node].raw.forget_leader()
        cluster.groups[candidate].raw.campaign()
        cluster.drivers[candidate].wake(cluster.groups[candidate])
        await asyncio.sleep(SOON_S)
        assert cluster.groups[voter].raw.vote == cluster.groups[candidate].replica
        assert not cluster.groups[candidate].leads
        release()
        await asyncio.sleep(SOON_S)
        assert cluster.groups[candidate].leads
        await cluster.settle()
        await cluster.close()

    run_virtual(main)


@pytest.mark.parametrize("transfer", [False, True], ids=["timeout", "transfer"])
def test_no_vote_is_requested_before_the_candidates_state_is_on_disk(transfer: bool) -> None:
    async def main() -> None:
        cluster, leader = await start_cluster(12)
        candidate, voter = (node for node in cluster.groups if node != leader)
        term = cluster.groups[leader].raw.term
        release = hold_the_disk(cluster, candidate)
        if transfer:
            cluster.drivers[leader].transfer_leader(cluster.groups[leader], cluster.groups[candidate].replica)
        else:
            cluster.isolate(leader)
            for node in (candidate, voter):
                cluster.groups[node].raw.forget_leader()
            cluster.groups[candidate].raw.campaign()
            cluster.drivers[candidate].wake(cluster.groups[candidate])
        await asyncio.sleep(SOON_S)
        assert cluster.groups[candidate].raw.term == term + 1
        assert cluster.groups[voter].raw.term == term
        assert not cluster.groups[candidate].leads
        release()
        await asyncio.sleep(SOON_S)
        assert cluster.groups[candidate].leads
        await cluster.settle()
        await cluster.close()

    run_virtual(main)


def test_a_hung_disk_does_not_let_the_log_queue_grow_without_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.cluster.multiraft.driver.LOG_QUEUE_MAX", 20)

    async def main() -> None:
        cluster, leader = await start_cluster(13)
        follower = next(node for node in cluster.groups if node != leader)
        log = cluster.logs[follower]
        cluster.workers[follower].work_ms = (20_000, 20_000)
        await asyncio.gather(*cluster.drivers[leader].propose(cluster.groups[leader], [b"stuck"]))
        await asyncio.sleep(15)
        assert 20 <= len(log.queue) <= 22
        cluster.workers[follower].work_ms = (1, 1)
        await cluster.settle()
        assert cluster.machines[follower].applied == [b"stuck"]
        await cluster.close()

    run_virtual(main)


def test_a_follower_catches_up_on_more_than_its_segments_can_hold() -> None:
    """The leader has as many entries in flight as if its segments were larger."""

    async def main() -> None:
        cluster, leader = await start_cluster(13)
        follower = next(node for node in cluster.groups if node != leader)
        payloads = [bytes([number]) * 200_000 for number in range(24)]
        cluster.isolate(follower)
        for payload in payloads:
            await asyncio.gather(*cluster.drivers[leader].propose(cluster.groups[leader], [payload]))
        cluster.heal()
        await asyncio.sleep(5)
        assert cluster.faults == []
        assert cluster.machines[follower].applied == payloads
        await cluster.close()

    run_virtual(main)


def test_a_second_membership_change_is_stored_with_the_commit_of_the_first() -> None:
    """Otherwise the replica could campaign after a restart with members that are two changes out of date."""

    async def main() -> None:
        cluster, leader = await start_cluster(14)
        behind = next(node for node in cluster.groups if node != leader)
        cluster.isolate(behind)
        indexes = []
        for learner in (104, 105):
            change = ConfChange((ConfChangeSingle(ConfChangeType.ADD_LEARNER, learner),))
            cluster.drivers[leader].propose_change(cluster.groups[leader], change)
            indexes.append(cluster.groups[leader].raw.last_index)
            await cluster.drivers[leader].wait_applied(cluster.groups[leader], indexes[-1])
        cluster.heal()
        stored = cluster.groups[behind].log
        while stored.last_index() < indexes[1]:  # noqa: ASYNC110
            await asyncio.sleep(0.000_05)
        assert max(stored.hard_state.commit, stored.configured) >= indexes[0]
        await cluster.close()

    run_virtual(main, debug=False)


def test_no_commit_index_is_submitted_to_the_log_before_its_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """A crash between the two would leave a commit index beyond the log, or on an entry that was to be replaced."""
    monkeypatch.setattr(fast_path, "UNSAVED_COMMITS_MAX", 1)

    async def main() -> None:
        cluster, leader = await start_cluster(15)
        follower = next(node for node in cluster.groups if node != leader)
        group, driver, log = cluster.groups[follower], cluster.drivers[follower], cluster.logs[follower]
        term, last, source = group.raw.term, group.raw.last_index, cluster.groups[leader].replica
        cluster.isolate(follower)
        submit = log.submit
        submitted: list[Record] = []

        def append(index: int, count: int, commit: int) -> None:
            entries = Entries(index + 1, [term] * count, [0] * count, [b"x"] * count)
            message = Message(MessageType.APP, group.replica, source, term, term, index, commit, entries=entries)
            driver.step(group, message)

        def check_and_submit(records: Sequence[Record], done: Callable[[], None]) -> None:
            submitted.extend(records)
            end = max([last, *(record.entries.last for record in submitted if isinstance(record, AppendRecord))])
            assert all(record.hard_state.commit <= end for record in records if isinstance(record, StateRecord))
            submit(records, done)

        log.submit = check_and_submit  # type: ignore[method-assign]
        append(last, 1, last)
        await asyncio.sleep(0.05)
        append(last + 1, 1, last + 1)  # the fast path will apply the first entry at the end of this turn
        append(last + 2, 2, last + 4)
        group.apply_now = last + 4
        await asyncio.sleep(0.05)
        assert not cluster.faults
        assert any(isinstance(record, StateRecord) for record in submitted)
        assert group.applied == last + 4
        await cluster.close()

    run_virtual(main)


def test_a_vote_outlives_the_process() -> None:
    """A replica's vote survives a restart, even if the commit index stored with the vote is behind."""

    async def main() -> None:
        cluster = RaftCluster(19)
        await cluster.start()
        leader = await cluster.leader()
        for number in range(5):
            await asyncio.gather(*cluster.drivers[leader].propose(cluster.groups[leader], [b"%d" % number]))
        await cluster.settle()
        candidate, voter = (node for node in cluster.groups if node != leader)
        cluster.isolate(leader)
        for node in (candidate, voter):
            cluster.groups[node].raw.forget_leader()
        cluster.groups[candidate].raw.campaign()
        cluster.drivers[candidate].wake(cluster.groups[candidate])
        while not cluster.groups[candidate].leads:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        before = cluster.groups[voter].raw
        await cluster.crash(voter)
        await cluster.start_node(voter)
        after = cluster.groups[voter].raw
        assert (after.term, after.vote) == (before.term, before.vote) == (after.term, cluster.groups[candidate].replica)
        assert after.last_index >= 6
        await cluster.settle()
        await cluster.close()

    run_virtual(main)


@pytest.mark.parametrize("plain", [False, True], ids=["beats", "plain"])
def test_deposed_leader_does_not_confirm_reads(plain: bool) -> None:
    async def main() -> None:
        cluster, old = await start_cluster(13, plain=plain)
        await overtake(cluster, old)
        read = asyncio.ensure_future(cluster.drivers[old].read_barrier(cluster.groups[old], leader_only=True))
        await asyncio.sleep(SOON_S)
        assert not read.done()
        await assert_read_sees_new_entry(cluster, old, read)

    run_virtual(main)


def test_a_read_waits_for_a_round_that_is_sent_after_it() -> None:
    """A read is confirmed only by heartbeats that were sent after the read began.

    Responses to an earlier read's heartbeats predate the new leader, so they cannot confirm a later read.
    """

    async def main() -> None:
        cluster, old = await start_cluster(14)
        group, driver = cluster.groups[old], cluster.drivers[old]
        held = HeldBack(cluster, old, lambda _, kind: kind is MessageType.HEARTBEAT_RESP)
        first = asyncio.ensure_future(driver.read_barrier(group))
        await asyncio.sleep(0.05)
        assert held.messages
        await overtake(cluster, old)
        second = asyncio.ensure_future(driver.read_barrier(group))
        await asyncio.sleep(0.01)
        held.release()
        await asyncio.sleep(SOON_S / 3)
        assert first.done(), "a read may return the state from before the new leader"
        assert not second.done()
        await assert_read_sees_new_entry(cluster, old, second)

    run_virtual(main)


def test_coalesced_heartbeat_response_does_not_confirm_a_read() -> None:
    """A response to a coalesced heartbeat does not confirm the leadership for a read.

    The response may have been in flight while the others elected a leader and committed a write.
    """

    async def main() -> None:
        cluster, old = await start_cluster(15)
        group, driver = cluster.groups[old], cluster.drivers[old]
        while len(group.quiesced_on) < 2:  # noqa: ASYNC110 - the group has to become quiet first
            await asyncio.sleep(0.05)
        await asyncio.sleep(0.5)
        held = HeldBack(cluster, old, lambda data, _: isinstance(data, HeartbeatResponse))
        while len(held.messages) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await overtake(cluster, old)
        read = asyncio.ensure_future(driver.read_barrier(group))
        await asyncio.sleep(0.01)
        held.release()
        await asyncio.sleep(SOON_S / 3)
        assert not read.done()
        await assert_read_sees_new_entry(cluster, old, read)

    run_virtual(main)


def test_snapshot_is_installed_only_after_its_log_record_is_durable() -> None:
    async def main() -> None:
        cluster, leader = await start_cluster(16)
        lagging = next(node for node in cluster.groups if node != leader)
        cluster.isolate(lagging)
        for number in range(20):
            await asyncio.gather(*cluster.drivers[leader].propose(cluster.groups[leader], [b"%d" % number]))
        group = cluster.groups[leader]
        cluster.logs[leader].submit([CompactRecord(group.replica, 15, group.log.term(15))], lambda: None)
        await asyncio.sleep(SOON_S)
        before = list(cluster.machines[lagging].applied)
        release = hold_the_disk(cluster, lagging)
        cluster.heal()
        while not cluster.groups[lagging].raw.restoring:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await asyncio.sleep(SOON_S)
        assert cluster.machines[lagging].applied == before
        assert cluster.groups[lagging].raw.status().applied < 15
        release()
        await cluster.settle()
        assert cluster.machines[lagging].applied == cluster.machines[leader].applied
        await cluster.close()

    run_virtual(main)


def test_applying_undurable_or_repeated_entries_violates_an_invariant() -> None:
    async def main() -> None:
        cluster = RaftCluster(17, count=1)
        await cluster.start()
        node = await cluster.leader()
        group = cluster.groups[node]
        ahead = group.log.last_index() + 1
        with pytest.raises(InvariantViolation, match=f"applies entry {ahead}, its log is durable to {ahead - 1}"):
            group.apply(Entries(group.applied + 1, [1] * (ahead - group.applied), [0] * 1, [b""]))
        with pytest.raises(InvariantViolation, match="after entry"):
            group.apply(Entries(group.applied, [1], [0], [b""]))
        await cluster.close()

    run_virtual(main)


class Listener:
    """A fake driver that records the messages it receives."""

    def __init__(self, group: RaftGroup) -> None:
        self.groups = {group.id: group}
        self.ignored_nodes: frozenset[int] = frozenset()
        self.taken: list[Message] = []

    def step(self, _: RaftGroup, message: Message) -> None:
        self.taken.append(message)


def test_messages_of_a_wiped_node_and_of_other_replicas_are_dropped() -> None:
    """A node that lost its disks has lost its votes, so messages under its old id must be ignored."""

    async def main() -> None:
        cluster = RaftCluster(18)
        await cluster.start()
        group = cluster.groups[1]
        listener = Listener(group)
        unused = cast(Any, None)
        replicas = Replicas(
            world_of(18), unused, unused, cast(RaftDriver, listener), {}, {2: 77}, lambda: None, unused, unused
        )

        def delivered(node: int, incarnation: int, message: Message, generation: int = group.generation) -> int:
            batches: list[bytes] = []
            outbox = PeerOutbox(node, incarnation, lambda *parts: bool(batches.append(parts[2])), lambda: (0, 0))
            outbox.post(1, replace(group, generation=generation), message, False)
            outbox.flush()
            before = len(listener.taken)
            replicas.receive(PeerIdentity(node, b"", "raft"), memoryview(batches[0]))
            return len(listener.taken) - before

        vote = Message(MessageType.VOTE_RESP, 101, 102, 3)
        assert delivered(2, 77, vote) == 1
        assert delivered(2, 78, vote) == 0  # wiped
        assert delivered(2, 77, vote, generation=2) == 0
        assert delivered(2, 77, Message(MessageType.VOTE_RESP, 109, 102, 3)) == 0
        assert delivered(2, 77, Message(MessageType.VOTE_RESP, 101, 103, 3)) == 0  # wrong sender
        assert delivered(3, 5, Message(MessageType.VOTE_RESP, 101, 103, 3)) == 1  # the first incarnation is recorded
        assert delivered(3, 6, Message(MessageType.VOTE_RESP, 101, 103, 3)) == 0
        await cluster.close()

    run_virtual(main)
