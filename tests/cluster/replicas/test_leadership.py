"""Leader balancing, stalled peers and paused processes."""

from __future__ import annotations

import asyncio

import pytest

from iotdb_cluster.cluster.multiraft.fast_path import Appends
from iotdb_cluster.cluster.multiraft.group import RaftGroup
from iotdb_cluster.cluster.multiraft.outbox import Channel, PeerOutbox, read_batch
from iotdb_cluster.cluster.replicas import leadership
from iotdb_cluster.cluster.replicas.leadership import Leadership, Probation
from iotdb_cluster.raft import Entries, Message, MessageType, ProgressState
from tests.simulator.loop import NODE_RUN, NodeRun, VirtualLoop
from tests.support.raft_drivers import RaftCluster, run_virtual, world_of

STEADY_S = leadership.STEADY_MS / 1000


class Healthy:
    """The health of a cluster without sick nodes."""

    def __init__(self) -> None:
        self.probation = Probation()

    def penalty_ms(self, _: int) -> float:
        return 0.0

    def is_suspect(self, _: int) -> bool:
        return False

    def had_slow_cpu(self, _: int) -> bool:
        return False

    def is_only_busy(self) -> bool:
        return False


class Balancers:
    """Runs leader balancing on a test cluster in which node k is the header of the k-th group."""

    def __init__(self, cluster: RaftCluster) -> None:
        self.cluster = cluster
        self.moves: list[tuple[int, int]] = []
        self.tasks: dict[int, asyncio.Task[None]] = {}
        self.behind: set[tuple[int, int]] = set()  # (node, group) pairs with an apply backlog
        self.moving: set[int] = set()  # groups with a slot move
        cluster.leader_changed = self.changed

    def changed(self, node: int, group: RaftGroup) -> None:
        if group.leads:
            self.moves.append((group.id, node))

    def watch(self, node: int) -> None:
        balancer = Leadership(
            world_of(node),
            self.cluster.drivers[node],
            node,
            Healthy(),
            lambda _: False,
            lambda *replica: replica not in self.behind,
            is_moving=self.moving.__contains__,
        )
        balancer.header_of = lambda group: group.id - 6  # type: ignore[method-assign]
        self.tasks[node] = asyncio.create_task(balancer.run())

    def leaders(self) -> dict[int, int]:
        return {number: node for node, groups in self.cluster.every.items() for number, g in groups.items() if g.leads}

    async def end(self) -> None:
        for task in self.tasks.values():
            task.cancel()
        await asyncio.wait(self.tasks.values())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_leadership_balances_across_nodes_and_stays_stable(seed: int) -> None:
    async def main() -> None:
        cluster = RaftCluster(seed, group_count=3)
        balancers = Balancers(cluster)
        await cluster.start()
        for node in (1, 2, 3):
            balancers.watch(node)
        await asyncio.sleep(STEADY_S - 2)
        wrong = sum(number - 6 != node for number, node in balancers.leaders().items())
        moves = len(balancers.moves)
        await asyncio.sleep(10)
        assert balancers.leaders() == {7: 1, 8: 2, 9: 3}
        assert len(balancers.moves) == moves + wrong
        # A restarted header regains its group once, after it has been up for a while.
        balancers.tasks.pop(1).cancel()
        await cluster.crash(1)
        await asyncio.sleep(3)
        assert balancers.leaders()[7] != 1
        await cluster.start_node(1)
        balancers.watch(1)
        await asyncio.sleep(STEADY_S - 2)
        assert balancers.leaders()[7] != 1
        await asyncio.sleep(6)
        assert balancers.leaders() == {7: 1, 8: 2, 9: 3}
        moves = len(balancers.moves)
        await asyncio.sleep(60)
        assert len(balancers.moves) == moves
        await balancers.end()
        await cluster.close()

    run_virtual(main, debug=False)


@pytest.mark.parametrize("seed", range(3))
def test_leadership_is_not_transferred_during_an_apply_backlog_or_a_slot_move(seed: int) -> None:
    async def main() -> None:
        cluster = RaftCluster(seed, group_count=3)
        balancers = Balancers(cluster)
        balancers.behind = {(1, 7)}
        await cluster.start()
        while (leader := await cluster.leader()) == 1:
            cluster.drivers[1].transfer_leader(cluster.groups[1], 102)
            await asyncio.sleep(1)
        for node in (1, 2, 3):
            balancers.watch(node)
        await asyncio.sleep(2 * STEADY_S)
        assert balancers.leaders() == {7: leader, 8: 2, 9: 3}
        balancers.behind.clear()
        balancers.moving.add(7)
        await asyncio.sleep(2)
        assert balancers.leaders()[7] == leader
        balancers.moving.clear()
        await asyncio.sleep(2)
        assert balancers.leaders() == {7: 1, 8: 2, 9: 3}
        await balancers.end()
        await cluster.close()

    run_virtual(main)


def test_header_that_keeps_losing_its_group_waits_longer_each_time() -> None:
    async def main() -> None:
        cluster = RaftCluster(1)
        balancers = Balancers(cluster)
        await cluster.start()
        for node in (1, 2, 3):
            balancers.watch(node)
        loop, waits_s = asyncio.get_running_loop(), []
        for _ in range(4):
            began = loop.time()
            while balancers.leaders() != {7: 1}:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            waits_s.append(loop.time() - began)
            await asyncio.sleep(2)
            cluster.isolate(1)
            await asyncio.sleep(3)
            cluster.heal()
        assert waits_s[1] < 1.5 * STEADY_S < waits_s[2] < 3 * STEADY_S < waits_s[3]
        await balancers.end()
        await cluster.close()

    run_virtual(main, debug=False)


def test_leader_with_a_full_disk_prefers_a_successor_without_apply_backlog() -> None:
    async def main() -> None:
        for behind in ({(2, 7)}, {(3, 7)}, {(2, 7), (3, 7)}):
            cluster = RaftCluster(5)
            await cluster.start()
            while await cluster.leader() != 1:
                cluster.drivers[await cluster.leader()].transfer_leader(cluster.groups[await cluster.leader()], 101)
                await asyncio.sleep(1)
            full = Leadership(
                world_of(1),
                cluster.drivers[1],
                1,
                Healthy(),
                lambda node: node == 1,
                lambda *replica, b=behind: replica not in b,
            )
            task = asyncio.create_task(full.run())
            await asyncio.sleep(leadership.LOW_DISK_MS / 1000)
            assert await cluster.leader() == 1, "others may be as full, and not have said so yet"
            await asyncio.sleep(3)
            led = await cluster.leader()
            assert led != 1
            assert (led, 7) not in behind or len(behind) == 2
            task.cancel()
            await cluster.close()

    run_virtual(main)


def test_failed_leadership_transfer_is_retried_only_after_a_delay() -> None:
    async def main() -> None:
        cluster = RaftCluster(2, group_count=3)
        balancers = Balancers(cluster)
        await cluster.start()
        dropped = 0

        def lost(kind: MessageType) -> bool:
            nonlocal dropped
            dropped += kind is MessageType.TIMEOUT_NOW
            return kind is MessageType.TIMEOUT_NOW

        cluster.drop = lost
        for node in (1, 2, 3):
            balancers.watch(node)
        await asyncio.sleep(STEADY_S + 5)
        wrong = sum(number - 6 != node for number, node in balancers.leaders().items())
        assert dropped == wrong > 0
        await asyncio.sleep(leadership.RETRY_MS / 2000)
        assert dropped == wrong
        # The groups keep working under their current leaders.
        for number, node in balancers.leaders().items():
            (future,) = cluster.drivers[node].propose(cluster.every[node][number], [b"x"])
            assert (await future).value == "x"
        await balancers.end()
        await cluster.close()

    run_virtual(main)


def test_leader_drops_appends_to_a_stalled_peer_and_probes_it() -> None:
    async def main() -> None:
        cluster = RaftCluster(1)
        await cluster.start()
        node = await cluster.leader()
        follower = next(other for other in cluster.groups if other != node)
        driver, group = cluster.drivers[node], cluster.groups[node]
        outbox = cluster.outboxes[node]
        flush, stalled = outbox.flush, True

        def one_takes_nothing() -> list[tuple[RaftGroup, int]]:
            lost = []
            if stalled:
                kept = []
                for part in outbox.parts:
                    if part[0] != follower:
                        kept.append(part)
                    elif part[3] is MessageType.APP and isinstance(part[2], bytes | Appends):
                        lost.append((group, 100 + follower))
                outbox.parts = kept
            flush()
            return lost

        outbox.flush = one_takes_nothing  # type: ignore[method-assign]
        sent = 0
        for number in range(300):
            (future,) = driver.propose(group, [b"%d" % number * 20])
            await future  # the other follower and this node are the majority
            progress = group.raw.status().progress[100 + follower]
            sent = max(sent, progress.inflight)
        assert progress.state is ProgressState.PROBE
        assert progress.paused
        assert sent <= 2
        stalled = False
        await cluster.settle()
        assert cluster.machines[follower].applied == cluster.machines[node].applied
        await cluster.close()

    run_virtual(main)


def test_outbox_flush_reports_members_whose_appends_were_not_sent() -> None:
    taken: list[tuple[int, Channel]] = []

    def send(node: int, channel: Channel, batch: bytes) -> bool:
        taken.append((node, channel))
        read_batch(batch)
        return node == 2

    outbox = PeerOutbox(1, 5, send, lambda: (0, 0))
    group = RaftGroup(7, 1, 701, None, None, None, {})  # type: ignore[arg-type]
    append = Message(MessageType.APP, 702, 701, 3, 3, 4, 4, entries=Entries(5, [3], [0], [b"x"]))
    for node, member in ((2, 702), (3, 703)):
        append.to = member
        outbox.post(node, group, append, False)
        outbox.post(node, group, Message(MessageType.HEARTBEAT, member, 701, 3), True)
    assert outbox.flush() == [(group, 703)]
    assert len(taken) == 4
    assert outbox.flush() == []


def test_paused_follower_resumes_without_starting_an_election() -> None:
    """A paused follower resumes without starting an election.

    The follower is repeatedly paused for longer than its election timeout, and must not catch up on missed ticks.
    """

    async def main() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        cluster = RaftCluster(4, group_count=3)
        run = NodeRun("node1", 1)

        async def start() -> None:
            NODE_RUN.set(run)
            cluster.disks[1] = cluster.disk_of(1)
            await cluster.start_node(1)

        for node in (2, 3):
            cluster.disks[node] = cluster.disk_of(node)
            await cluster.start_node(node)
        for group in cluster.every[2].values():
            await cluster.drivers[2].read_barrier(group)
        await asyncio.create_task(start())
        cluster.delivered_in = {1: run}
        await asyncio.sleep(3)
        votes = 0
        terms = {number: group.raw.term for number, group in cluster.every[2].items()}

        def noted(kind: MessageType) -> bool:
            nonlocal votes
            votes += kind in (MessageType.PRE_VOTE, MessageType.VOTE)
            return False

        cluster.drop = noted
        for _ in range(10):
            run.paused = True
            await asyncio.sleep(2)
            ticks = cluster.drivers[1].timers.ticks
            loop.resume(run)
            await asyncio.sleep(0.01)
            assert cluster.drivers[1].timers.ticks - ticks <= 1
            await asyncio.sleep(0.5)
        assert not votes
        assert terms == {number: group.raw.term for number, group in cluster.every[2].items()}
        await cluster.close()

    run_virtual(main)
