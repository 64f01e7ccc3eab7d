"""Coalesced heartbeats: idle groups send no messages of their own, and otherwise behave as with plain heartbeats."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Iterable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.cluster.multiraft import group as group_module
from iotdb_cluster.cluster.multiraft.group import RaftGroup
from iotdb_cluster.cluster.multiraft.heartbeats import (
    CoalescedHeartbeat,
    GroupHeartbeat,
    HeartbeatReceiver,
    HeartbeatResponse,
    HeartbeatSender,
)
from iotdb_cluster.common.errors import CorruptData, NotLeader, OutcomeUnknown
from iotdb_cluster.raft import MessageType, Role
from tests.support.raft_drivers import TICK_MS, RaftCluster, run_virtual

TICK_S = TICK_MS / 1000
ELECTION_TICKS = 5  # as in the test cluster; Raft randomizes it up to twice this
HEARTBEATS = ("HEARTBEAT", "HEARTBEAT_RESP")


class LeaderWatch:
    """Counts leader changes and asserts that no term of a group has two leaders."""

    def __init__(self, cluster: RaftCluster) -> None:
        self.cluster = cluster
        self.leaders: dict[tuple[int, int], int] = {}
        self.changes = 0
        cluster.leader_changed = self.changed

    def changed(self, node: int, group: RaftGroup) -> None:
        self.changes += 1
        if group.leads:
            assert self.leaders.setdefault((group.id, group.raw.term), node) == node

    def leader_of(self, group: int) -> int:
        """Return the node that leads a group in the highest term, or 0 if there is none."""
        leading = [(g[group].raw.term, node) for node, g in self.cluster.every.items() if g[group].leads]
        return max(leading)[1] if leading else 0


async def wait_for_leaders(cluster: RaftCluster, nodes: Iterable[int] = (1, 2, 3), limit_s: float = 30) -> None:
    """Wait until these nodes agree on one leader among them for every group."""
    async with asyncio.timeout(limit_s):
        while True:
            await asyncio.sleep(TICK_S / 4)
            for number in cluster.every[min(nodes)]:
                leads = [node for node in nodes if cluster.every[node][number].leads]
                followed = {cluster.every[node][number].leader_node for node in nodes}
                if len(leads) != 1 or followed != {leads[0]}:
                    break
            else:
                return


async def quiet_cluster(seed: int, group_count: int, *, plain: bool = False) -> tuple[RaftCluster, LeaderWatch]:
    """Start a cluster, and wait until its groups have leaders and are idle."""
    cluster = RaftCluster(seed, group_count=group_count, plain=plain)
    watch = LeaderWatch(cluster)
    await cluster.start()
    await wait_for_leaders(cluster)
    await asyncio.sleep(3)
    return cluster, watch


def active_timers(cluster: RaftCluster) -> int:
    """Return the number of replicas with a running timer."""
    return sum(bool(group.deadline) for groups in cluster.every.values() for group in groups.values())


@pytest.mark.slow
@pytest.mark.parametrize("plain", [False, True])
def test_idle_groups_keep_their_leaders_with_plain_or_coalesced_heartbeats(plain: bool) -> None:
    async def main() -> None:
        cluster, watch = await quiet_cluster(1, group_count=20, plain=plain)
        cluster.delivered.clear()
        watch.changes = 0
        await asyncio.sleep(60)
        assert not watch.changes
        if plain:
            assert sum(cluster.delivered[kind] for kind in HEARTBEATS) >= 20 * 2 * 2 * 590
        else:
            assert active_timers(cluster) == 0
            assert set(cluster.delivered) == {HeartbeatResponse.__name__, CoalescedHeartbeat.__name__}
            assert cluster.delivered[CoalescedHeartbeat.__name__] <= 6 * 601
        # Quiesced groups still commit, and all members soon apply the entry.
        for number in cluster.every[1]:
            node = watch.leader_of(number)
            (future,) = cluster.drivers[node].propose(cluster.every[node][number], [b"%d" % number])
            assert (await future).value == str(number)
            assert await cluster.drivers[node].read_barrier(cluster.every[node][number]) >= 2
        await asyncio.sleep(1)
        assert not watch.changes
        for groups in cluster.every.values():
            for number, group in groups.items():
                assert group.machine.applied == [b"%d" % number]  # type: ignore[attr-defined]
        await asyncio.sleep(3)
        assert plain or active_timers(cluster) == 0
        await cluster.close()

    run_virtual(main, debug=False)


@pytest.mark.parametrize("jitter_s", [0, TICK_S / 2])
def test_idle_nodes_send_responses_with_their_own_heartbeats(jitter_s: float) -> None:
    """Each node sends once per tick and peer. If delays vary, it sends more, and groups still stay quiesced."""

    async def main() -> None:
        cluster, watch = await quiet_cluster(1, group_count=12)
        assert len({watch.leader_of(number) for number in cluster.every[1]}) == 3
        loop, frames = asyncio.get_running_loop(), set()

        def carry(source: int, target: int, group: int, data: Any, _: MessageType) -> None:
            frames.add((loop.time(), source, target))
            delay_s = 0.001 + random.Random(f"{loop.time()} {source} {target}").uniform(0, jitter_s)
            loop.call_later(delay_s, cluster.deliver, source, target, group, data)

        cluster.carry = carry  # type: ignore[method-assign,assignment]
        cluster.delivered.clear()
        await asyncio.sleep(100 * TICK_S)
        assert set(cluster.delivered) == {HeartbeatResponse.__name__, CoalescedHeartbeat.__name__}
        assert jitter_s or len(frames) <= 6 * 101
        assert all(driver.idle.covers(TICK_MS) for driver in cluster.drivers.values())

        node = watch.leader_of(7)
        await cluster.drivers[node].propose(cluster.groups[node], [b"entry"])[0]
        await asyncio.sleep(2 * TICK_S)
        assert not any(driver.idle.covers(TICK_MS) for driver in cluster.drivers.values())
        await cluster.close()

    run_virtual(main, debug=False)


@pytest.mark.parametrize("seed", range(2))
def test_steady_reads_at_followers_cause_no_election(seed: int) -> None:
    """Continuous reads at followers do not cause an election.

    Reads use a group in every tick, also before that tick's coalesced heartbeat arrives.
    """

    async def main() -> None:
        cluster, watch = await quiet_cluster(seed, group_count=2)
        for node in (2, 3):  # so that the nodes tick at different times
            await cluster.crash(node)
            await asyncio.sleep(TICK_S / 3)
            await cluster.start_node(node)
        await wait_for_leaders(cluster)
        await asyncio.sleep(3)
        followers = [(d, group) for d in cluster.drivers.values() for group in d.groups.values() if not group.leads]
        cluster.delivered.clear()
        watch.changes = 0
        for _ in range(4 * 4 * ELECTION_TICKS):
            async with asyncio.timeout(2 * TICK_S):  # a lost read is repeated only after three ticks
                await asyncio.gather(*(driver.read_barrier(group) for driver, group in followers))
            await asyncio.sleep(TICK_S / 4)
        assert not watch.changes
        assert not cluster.delivered["PRE_VOTE"]
        await cluster.close()

    run_virtual(main)


@pytest.mark.slow
@pytest.mark.parametrize("plain", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_isolated_node_loses_leadership_of_idle_groups_after_the_election_timeout(seed: int, plain: bool) -> None:
    """An isolated node loses the leadership of idle groups after the election timeout.

    Raft's usual bounds apply: followers elect a leader after their timeout, and the old leader steps down.
    """

    async def main() -> None:
        cluster, watch = await quiet_cluster(seed, group_count=8, plain=plain)
        victim = watch.leader_of(7)
        others = [node for node in cluster.every if node != victim]
        before = {node: {n: g.raw.term for n, g in cluster.every[node].items()} for node in others}
        elsewhere = [n for n in cluster.every[victim] if watch.leader_of(n) != victim]
        cluster.isolate(victim)
        # No timer of a follower runs out before its time.
        await asyncio.sleep((ELECTION_TICKS - 1.5) * TICK_S)
        assert all(cluster.every[victim][n].leads for n in cluster.every[victim] if n not in elsewhere)
        await asyncio.sleep(7 * TICK_S)
        assert not any(group.leads for group in cluster.every[victim].values())
        await wait_for_leaders(cluster, others, limit_s=3)
        for number in elsewhere:  # their leaders still reach a majority
            assert all(cluster.every[node][number].raw.term == before[node][number] for node in others)
        cluster.heal()
        await wait_for_leaders(cluster, limit_s=3)
        await asyncio.sleep(3)
        assert plain or active_timers(cluster) == 0
        await cluster.close()

    run_virtual(main, debug=False)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_restarted_follower_resumes_coalesced_heartbeats_without_an_election(seed: int) -> None:
    async def main() -> None:
        cluster, watch = await quiet_cluster(seed, group_count=8)
        node = random.Random(seed).choice([1, 2, 3])
        led = [number for number in cluster.every[node] if watch.leader_of(number) == node]
        terms = {number: group.raw.term for number, group in cluster.every[node].items()}
        await cluster.crash(node)
        await cluster.start_node(node)  # before anybody's timer has run out
        await wait_for_leaders(cluster)
        for number, term in terms.items():
            assert (cluster.every[node][number].raw.term == term) == (number not in led)
        await asyncio.sleep(3)
        assert active_timers(cluster) == 0
        await cluster.close()

    run_virtual(main, debug=False)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_matching_heartbeat_hash_implies_same_term_and_leader_under_faults(seed: int) -> None:
    """A matching heartbeat hash implies that both nodes agree on the terms and leaders.

    Under message loss, reordering, partitions and restarts, every matching hash is checked against both nodes.
    """

    async def main() -> None:
        cluster = RaftCluster(seed, group_count=5)
        watch = LeaderWatch(cluster)
        await cluster.start()
        rng = cluster.random
        equal = 0

        def watched(node: int) -> None:
            driver = cluster.drivers[node]
            heard_heartbeat = driver.timers.on_heartbeat

            def look(source: int, heartbeat: CoalescedHeartbeat) -> HeartbeatResponse | None:
                nonlocal equal
                response = heard_heartbeat(source, heartbeat)
                peer = driver.timers._peers[source]
                if peer.held_response is not None or (response is not None and response.equal):
                    equal += 1
                    receiver = peer.receiver
                    for number in receiver.accepted_groups():
                        pair, group = receiver.quiesced[number], cluster.every[node][number]
                        assert (group.raw.term, group.raw.leader) == (pair.term, pair.leader)
                        assert group.raw.role is Role.FOLLOWER
                        assert group.raw.commit >= pair.commit
                        assert group.quiesced_by == source
                        assert watch.leaders[number, pair.term] == source
                return response

            driver.timers.on_heartbeat = look  # type: ignore[method-assign]

        for node in cluster.every:
            watched(node)
        cluster.loss, cluster.reorder = 0.05, True
        futures = []
        for number in range(250):
            group = 7 + rng.randrange(5)
            node = watch.leader_of(group)
            if node and rng.random() < 0.4:
                with contextlib.suppress(NotLeader):
                    futures += cluster.drivers[node].propose(cluster.every[node][group], [b"%d" % number])
            await asyncio.sleep(rng.uniform(0, 0.3))
            fault = rng.randrange(40)
            if fault == 0:
                cluster.isolate(rng.choice([1, 2, 3]))
            elif fault == 1:
                cluster.cut = {frozenset(rng.sample([1, 2, 3], 2))}
            elif fault in (2, 3, 4):
                cluster.heal()
            elif fault == 5 and len(cluster.every) == 3:
                node = rng.choice([1, 2, 3])
                await cluster.crash(node)
                await asyncio.sleep(rng.choice([0.0, 0.5, 2.0]))
                await cluster.start_node(node)
                watched(node)
            elif fault == 6:
                cluster.drop = lambda kind: kind is MessageType.HEARTBEAT
            elif fault == 7:
                cluster.drop = lambda _: False
        await cluster.settle()
        await wait_for_leaders(cluster)
        await asyncio.sleep(3)
        assert active_timers(cluster) == 0
        assert equal > 100
        for number in cluster.every[1]:
            applied = [groups[number].machine.applied for groups in cluster.every.values()]  # type: ignore[attr-defined]
            assert applied[0] == applied[1] == applied[2]
        for future in futures:
            if future.done() and future.exception() is not None:
                assert isinstance(future.exception(), OutcomeUnknown | NotLeader)
        await cluster.close()

    run_virtual(main, debug=False)


# --- the two ends by themselves ---------------------------------------------------------------------------------------


def pair_of(group: int, term: int = 1, commit: int = 1) -> GroupHeartbeat:
    return GroupHeartbeat(group, 1, 100 + group, 200 + group, term, commit)


@settings(max_examples=200, deadline=None)
@given(st.integers(0, 1 << 32))
def test_heartbeat_sender_and_receiver_converge_after_loss_and_reordering(seed: int) -> None:
    """The sender and receiver of coalesced heartbeats converge after message loss and reordering.

    The receiver never accepts a stale term, and both sides agree once messages arrive in order.
    """
    rng = random.Random(seed)
    sender, receiver = HeartbeatSender(1), HeartbeatReceiver(10)
    terms: dict[int, int] = {}  # the term in which each replica at the receiver follows
    in_flight: list[CoalescedHeartbeat | HeartbeatResponse] = []

    def follows(pair: GroupHeartbeat) -> bool:
        terms.setdefault(pair.group, pair.term)
        return terms[pair.group] == pair.term

    def deliver(message: CoalescedHeartbeat | HeartbeatResponse) -> None:
        if isinstance(message, CoalescedHeartbeat):
            response = receiver.receive(message, follows, lambda _: None)
            if response is not None:
                in_flight.append(response)
        else:
            counts, rejected = sender.on_response(message)
            assert counts or not rejected

    lives = 10
    for _ in range(120):
        action = rng.randrange(9)
        group = rng.randrange(6)
        if action <= 1:
            sender.quiesce(pair_of(group, term=terms.get(group, 1), commit=rng.randrange(5)))
        elif action == 2:
            sender.drop(group)
        elif action == 3 and rng.random() < 0.3:
            terms[group] = terms.get(group, 1) + 1
            receiver.reject(group)
        elif action == 4 and rng.random() < 0.1:
            lives += 1
            receiver = HeartbeatReceiver(lives)
            terms = {number: term + rng.randrange(2) for number, term in terms.items()}
        elif action == 5 and rng.random() < 0.1:
            sender.reset()
        elif action == 6 and in_flight and rng.random() < 0.2:
            in_flight.pop(rng.randrange(len(in_flight)))
        elif action >= 6 and in_flight:
            index = rng.randrange(min(3, len(in_flight)))
            deliver(in_flight[index] if rng.random() < 0.1 else in_flight.pop(index))
        else:
            heartbeat = sender.heartbeat()
            if heartbeat is not None:
                in_flight.append(heartbeat)
        for number in receiver.accepted_groups():
            assert terms[number] == receiver.quiesced[number].term
    in_flight.clear()
    sender.quiesce(pair_of(9))  # a sender that was reset is silent until a group quiesces
    for _ in range(6):
        heartbeat = sender.heartbeat()
        while heartbeat is not None or in_flight:
            deliver(heartbeat if heartbeat is not None else in_flight.pop(0))
            heartbeat = None
    assert receiver.quiesced == sender.quiesced
    assert receiver.accepted_groups() == list(receiver.quiesced)
    assert all(sender.is_confirmed(number) for number in sender.quiesced)


def test_response_to_an_older_heartbeat_does_not_confirm_a_newer_term() -> None:
    sender, receiver = HeartbeatSender(1), HeartbeatReceiver(2)
    sender.quiesce(pair_of(1))
    first = sender.heartbeat()
    assert first is not None
    sender.quiesce(pair_of(1, term=2))
    response = receiver.receive(first, lambda _: True, lambda _: None)
    assert response is not None
    assert response.equal
    assert sender.on_response(response) == (True, ())
    assert not sender.is_confirmed(1)


def test_heartbeat_messages_round_trip_and_reject_truncation() -> None:
    heartbeat = CoalescedHeartbeat(1 << 63, 7, True, (1 << 64) - 1, (pair_of(1), pair_of(2, 1 << 60, 5)), (3, 4))
    assert CoalescedHeartbeat.decode(memoryview(heartbeat.encode())) == heartbeat
    response = HeartbeatResponse(5, 6, 7, False, (1, 9))
    assert HeartbeatResponse.decode(memoryview(response.encode())) == response
    for data, kind in ((heartbeat.encode(), CoalescedHeartbeat), (response.encode(), HeartbeatResponse)):
        for cut in range(len(data)):
            with pytest.raises(CorruptData):
                kind.decode(memoryview(data[:cut]))  # type: ignore[attr-defined]


def test_deposed_leader_steps_down_when_a_follower_rejects_its_heartbeat() -> None:
    """A deposed leader steps down when a follower rejects its heartbeat.

    The old leader is cut off from the new one, so only the third node can reject its heartbeats.
    """

    async def main() -> None:
        cluster, watch = await quiet_cluster(3, group_count=4)
        old = watch.leader_of(7)
        new, third = (node for node in (1, 2, 3) if node != old)
        group = cluster.every[old][7]
        others = {number: watch.leader_of(number) for number in (8, 9, 10)}
        votes = []

        def lost(kind: MessageType) -> bool:
            if kind is MessageType.TIMEOUT_NOW:  # on its way before the cut
                cluster.cut = {frozenset((old, new))}
            if kind is MessageType.VOTE_RESP:
                votes.append(kind)
            return False

        cluster.drop = lost
        cluster.drivers[old].transfer_leader(group, 100 + new)
        term = group.raw.term
        await asyncio.sleep(20 * TICK_S)
        assert votes
        assert cluster.every[third][7].leader_node == watch.leader_of(7) != old
        assert group.raw.term > term
        # The third node's responses still count for the other groups.
        assert all(cluster.every[third][number].leader_node == node for number, node in others.items() if node != new)
        await cluster.settle()
        await cluster.close()

    run_virtual(main)


@pytest.mark.slow
@pytest.mark.parametrize("quiet", [False, True], ids=["at work", "covered by beats"])
def test_node_down_notification_speeds_up_the_election(quiet: bool) -> None:
    """Notifying followers that their leader's node is down speeds up the election.

    Notifying both followers shortens the outage. Notifying only one does not lengthen it much.
    """

    async def outage_s(seed: int, notified: tuple[int, ...]) -> float:
        cluster = RaftCluster(seed)
        await cluster.start()
        loop = asyncio.get_running_loop()
        node = await cluster.leader()
        await wait_for_leaders(cluster)
        if quiet:
            await asyncio.sleep(3)
        began = loop.time()
        await cluster.crash(node)
        await asyncio.sleep(0.005)  # what it had sent has arrived
        left = list(cluster.drivers)
        for position in notified:
            cluster.drivers[left[position]].on_node_down(node)
            cluster.drivers[left[position]].on_node_down(node)  # by another connection
        await wait_for_leaders(cluster, left)
        await cluster.close()
        return loop.time() - began

    def outages(*notified: int) -> list[float]:
        durations = []
        for seed in range(12):
            run_virtual(lambda seed=seed: _append(durations, outage_s(seed, notified)))  # type: ignore[misc]
        return durations

    patient, notified = outages(), outages(0, 1)
    assert min(patient) > 3 * TICK_S
    assert max(notified) < 3 * TICK_S
    assert max(outages(0)) <= max(4 * ELECTION_TICKS * TICK_S, max(patient))


def test_replica_with_an_apply_backlog_does_not_campaign_early() -> None:
    """A replica with many unapplied entries does not campaign early when its leader goes down.

    Such a replica, typically just restarted, could not serve until it has applied its backlog.
    """

    async def main() -> None:
        for seed in range(12):
            cluster = RaftCluster(seed)
            await cluster.start()
            node = await cluster.leader()
            await wait_for_leaders(cluster)
            led = [number for number, group in cluster.every[node].items() if group.leads]
            await cluster.crash(node)
            late, other = list(cluster.drivers)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(group_module, "APPLY_LAG_MAX", -1)
                cluster.drivers[late].on_node_down(node)
            cluster.drivers[other].on_node_down(node)
            await wait_for_leaders(cluster, [late, other])
            assert all(cluster.every[late][number].leader_node == other for number in led)
            await cluster.close()

    run_virtual(main)


async def _append(durations: list[float], outage: Awaitable[float]) -> None:
    durations.append(await outage)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_follower_finds_its_leader_again_after_a_false_node_down_notification(seed: int) -> None:
    """A follower finds its leader again after a false notification that the leader's node is down.

    The leader's coalesced heartbeats continue, and must not count as accepted by a node that has campaigned.
    """

    async def main() -> None:
        cluster, watch = await quiet_cluster(seed, group_count=8)
        node = watch.leader_of(7)
        doubter = next(other for other in cluster.every if other != node)
        cluster.drivers[doubter].on_node_down(node)
        await asyncio.sleep(3)
        for every in cluster.every.values():
            assert all(group.raw.leader for group in every.values())
        assert active_timers(cluster) == 0
        await cluster.close()

    run_virtual(main, debug=False)
