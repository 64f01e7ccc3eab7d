"""Paired reads need one request and response per peer, and are never stale."""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections import Counter, defaultdict

import pytest

from iotdb_cluster.cluster.multiraft.heartbeats import GroupHeartbeat
from iotdb_cluster.cluster.multiraft.outbox import read_batch
from iotdb_cluster.cluster.multiraft.paired_reads import PairedRead
from iotdb_cluster.common.errors import CorruptData, NotLeader, OutcomeUnknown
from iotdb_cluster.raft import MessageType
from tests.cluster.multiraft.test_heartbeats import wait_for_leaders
from tests.cluster.multiraft.test_safety import SOON_S, HeldBack, assert_read_sees_new_entry, overtake
from tests.support.raft_drivers import RaftCluster, run_virtual

ROUND_TRIP_S = 0.0025  # a little more than two messages take
CORE_MESSAGES = {"READ_INDEX", "READ_INDEX_RESP", "HEARTBEAT", "HEARTBEAT_RESP"}


async def started(seed: int, count: int = 3, group_count: int = 1) -> tuple[RaftCluster, int]:
    """Return an idle cluster, and the leader of its first group."""
    cluster = RaftCluster(seed, count, group_count=group_count, paired=True)
    await cluster.start()
    await wait_for_leaders(cluster, range(1, count + 1))
    await asyncio.sleep(2)
    return cluster, await cluster.leader()


async def messages_of_a_read(cluster: RaftCluster, node: int, group_ids: list[int]) -> Counter[str]:
    """Read some groups within one round trip, and count the messages."""
    cluster.delivered.clear()
    async with asyncio.timeout(ROUND_TRIP_S):
        await cluster.drivers[node].read_barriers([cluster.every[node][group_id] for group_id in group_ids])
    await asyncio.sleep(ROUND_TRIP_S)
    return cluster.delivered


def test_a_read_asks_each_node_once_and_no_more_nodes_than_it_must_wait_for() -> None:
    async def main() -> None:
        cluster, _ = await started(1, group_count=12)
        for node, groups in cluster.every.items():
            led_by = defaultdict(list)
            for group in groups.values():
                led_by[group.leader_node].append(group.id)
            own, other = led_by[node], led_by[node % 3 + 1]
            assert len(led_by) == 3
            for group_ids, peers in (list(groups), 2), (own, 2), (other, 1), (own + other, 1):
                messages = await messages_of_a_read(cluster, node, group_ids)
                assert messages["PairedRead"] == 2 * peers
                assert CORE_MESSAGES.isdisjoint(messages)
        await cluster.close()

    run_virtual(main)


def test_a_read_of_led_groups_does_not_wait_for_the_silent_node_of_another_read() -> None:
    async def main() -> None:
        cluster, node = await started(1, group_count=12)
        driver, groups = cluster.drivers[node], cluster.every[node]
        followed = next(group for group in groups.values() if not group.leads)
        cluster.isolate(followed.leader_node)
        stuck = asyncio.ensure_future(driver.read_barriers([followed, groups[7]]))
        async with asyncio.timeout(ROUND_TRIP_S):
            await asyncio.ensure_future(driver.read_barriers([groups[7]]))
        assert not stuck.done()
        async with asyncio.timeout(3):
            await stuck  # the group elects another leader
        await cluster.close()

    run_virtual(main)


@pytest.mark.parametrize(("count", "is_enabled"), [(5, True), (3, False)], ids=["five voters", "older release"])
def test_other_clusters_read_through_the_core(count: int, is_enabled: bool) -> None:
    async def main() -> None:
        cluster, _ = await started(2, count)
        for node, driver in cluster.drivers.items():
            driver.paired_reads.is_enabled = lambda: is_enabled
            async with asyncio.timeout(2 * ROUND_TRIP_S):
                await driver.read_barrier(cluster.groups[node])
        assert not cluster.delivered["PairedRead"]
        await cluster.close()

    run_virtual(main)


def test_a_follower_in_a_later_term_does_not_confirm_a_deposed_leader() -> None:
    async def main() -> None:
        cluster, old = await started(3)
        await overtake(cluster, old)
        cluster.heal()
        held = HeldBack(cluster, old, lambda data, _: not isinstance(data, PairedRead))
        read = asyncio.ensure_future(cluster.drivers[old].read_barrier(cluster.groups[old]))
        await asyncio.sleep(SOON_S / 3)
        assert cluster.delivered["PairedRead"] == 4
        assert not read.done()
        held.release()
        await assert_read_sees_new_entry(cluster, old, read)

    run_virtual(main)


def test_a_response_from_before_a_read_does_not_confirm_it() -> None:
    async def main() -> None:
        cluster, old = await started(4)
        group, driver = cluster.groups[old], cluster.drivers[old]
        held = HeldBack(cluster, old, lambda data, _: isinstance(data, PairedRead))
        first = asyncio.ensure_future(driver.read_barrier(group))
        await asyncio.sleep(0.01)
        await overtake(cluster, old)
        second = asyncio.ensure_future(driver.read_barrier(group))
        await asyncio.sleep(0.01)
        held.release()
        await asyncio.sleep(SOON_S / 3)
        assert (first.done(), second.done()) == (True, False)
        await assert_read_sees_new_entry(cluster, old, second)

    run_virtual(main)


def test_a_new_leader_gives_no_read_index_before_it_has_committed_in_its_term() -> None:
    async def main() -> None:
        cluster, old = await started(5)
        cluster.drop = lambda kind: kind is MessageType.HEARTBEAT
        (written,) = cluster.drivers[old].propose(cluster.groups[old], [b"acknowledged"])
        await asyncio.sleep(0)  # the entry is sent, but its commit notice and later entries are not
        cluster.drop = lambda kind: kind is MessageType.APP
        await written
        await cluster.crash(old)
        await wait_for_leaders(cluster, list(cluster.groups))
        assert not any(machine.applied for machine in cluster.machines.values())
        reads = [asyncio.ensure_future(cluster.drivers[n].read_barrier(group)) for n, group in cluster.groups.items()]
        await asyncio.sleep(SOON_S / 3)
        assert not any(read.done() for read in reads)
        await cluster.settle()
        await asyncio.gather(*reads)
        assert [machine.applied for machine in cluster.machines.values()] == [[b"acknowledged"]] * 2
        await cluster.close()

    run_virtual(main)


@pytest.mark.parametrize("seed", range(2))
def test_reads_of_several_groups_see_all_acknowledged_writes_under_faults(seed: int) -> None:
    async def main() -> None:
        cluster, _ = await started(seed, group_count=3)
        rng, acknowledged, completed = cluster.random, defaultdict(set), []

        async def write(node: int, group_id: int, payload: bytes) -> None:
            with contextlib.suppress(NotLeader, OutcomeUnknown):
                await cluster.drivers[node].propose(cluster.every[node][group_id], [payload])[0]
                acknowledged[group_id].add(payload)

        async def read(node: int, group_ids: list[int]) -> None:
            required = {group_id: set(acknowledged[group_id]) for group_id in group_ids}
            groups = [cluster.every[node][group_id] for group_id in group_ids]
            await cluster.drivers[node].read_barriers(groups)
            completed.append(all(required[group.id] <= set(group.machine.applied) for group in groups))  # type: ignore[attr-defined]

        cluster.loss, cluster.reorder = 0.03, True
        tasks = []
        for step in range(200):
            tasks += [asyncio.create_task(write(node, 7 + step % 3, b"%d" % step)) for node in cluster.every]
            tasks.append(asyncio.create_task(read(rng.choice([1, 2, 3]), rng.sample([7, 8, 9], rng.randint(1, 3)))))
            await asyncio.sleep(rng.uniform(0, 0.1))
            if step % 50 == 10:
                cluster.isolate(rng.choice([1, 2, 3]))
            elif step % 50 == 40:
                cluster.heal()
        await cluster.settle()
        await asyncio.gather(*tasks)
        assert completed == [True] * 200
        assert min(map(len, acknowledged.values())) > 20
        assert cluster.delivered["PairedRead"] > 200
        await cluster.close()

    run_virtual(main, debug=False)


def test_wire_format() -> None:
    body = struct.pack(">QBIIQQQQ", 99, 1, 7, 1, 101, 102, 3, 9)
    message = PairedRead(99, True, (GroupHeartbeat(7, 1, 101, 102, 3, 9),))
    batch = struct.pack(">BIQQQIIQI", 4, 2, 77, 0, 0, 5, 0, 0, len(body)) + body
    assert message.encode() == body
    assert [envelope.message for envelope in read_batch(batch)[2]] == [message]
    for end in (0, 8, 10, len(body) - 1):
        with pytest.raises(CorruptData):
            PairedRead.decode(memoryview(body[:end]))
