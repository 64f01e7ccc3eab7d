"""Misdirected, outdated and truncated messages change no replica, and a failed or closed replica confirms nothing."""

from __future__ import annotations

import asyncio
import struct
from unittest.mock import patch

import pytest

from iotdb_cluster.cluster.multiraft.fast_path import Acks, Appends
from iotdb_cluster.cluster.multiraft.heartbeats import CommitNotices, GroupHeartbeat
from iotdb_cluster.cluster.multiraft.outbox import NodeMessage, read_batch
from iotdb_cluster.common.errors import CorruptData, NotLeader, SystemFault
from tests.cluster.multiraft.test_safety import SOON_S, overtake, start_cluster
from tests.support.raft_drivers import run_virtual


def near_misses(group: int, generation: int, target: int, source: int, term: int) -> list[tuple[int, ...]]:
    """Return the addresses that differ from this one in one field."""
    (third,) = {101, 102, 103} - {target, source}
    return [
        (group + 1, generation, target, source, term),
        (group, generation + 1, target, source, term),
        (group, generation, third, source, term),
        (group, generation, target, third, term),
        (group, generation, target, source, term - 1),
    ]


def test_entry_is_appended_and_committed_only_by_messages_with_the_right_address() -> None:
    async def main() -> None:
        cluster, node = await start_cluster(1)
        await overtake(cluster, node)  # so that there is an earlier term
        await cluster.settle()
        node = await cluster.leader()
        other = node % 3 + 1
        leader, follower = cluster.groups[node], cluster.groups[other]
        term, last = leader.raw.term, leader.raw.last_index
        cluster.drop = lambda _: True
        (written,) = cluster.drivers[node].propose(leader, [b"x"])
        await asyncio.sleep(0.1)
        to_follower = (7, 1, follower.replica, leader.replica, term)
        to_leader = (7, 1, leader.replica, follower.replica, term)

        for address in (*near_misses(*to_follower), to_follower):
            cluster.deliver(node, other, 7, Appends([(*address, term, last, last, 1)], [b"x"]))
            assert follower.raw.last_index == last + (address == to_follower), address
        for address in (*near_misses(*to_leader), to_leader):
            cluster.deliver(other, node, 7, Acks([(*address, last + 1)]))
            assert leader.raw.commit == last + (address == to_leader), address
        for address in (*near_misses(*to_follower), to_follower):
            cluster.deliver(node, other, 7, CommitNotices((GroupHeartbeat(*address, last + 1),)))
            assert follower.raw.commit == last + (address == to_follower), address
        await written
        await cluster.close()

    run_virtual(main)


def test_entry_that_cannot_be_applied_is_neither_acknowledged_nor_skipped() -> None:
    async def main() -> None:
        cluster, node = await start_cluster(2)
        await cluster.settle()
        group = cluster.groups[node]
        applied = group.applied
        fault = SystemFault("planted")
        with patch.object(cluster.machines[node], "apply", side_effect=fault):
            (written,) = cluster.drivers[node].propose(group, [b"x"])
            await asyncio.sleep(SOON_S)
        await asyncio.sleep(5)
        assert cluster.faults.pop() is fault
        assert group.applied == applied
        assert not written.done() or written.exception() is not None
        assert [machine.applied[-1] for other, machine in cluster.machines.items() if other != node] == [b"x", b"x"]
        written.cancel()
        await cluster.close()

    run_virtual(main)


def test_closed_replica_fails_waiting_and_new_reads() -> None:
    async def main() -> None:
        cluster, node = await start_cluster(3)
        await cluster.settle()
        driver, group = cluster.drivers[node], cluster.groups[node]
        cluster.isolate(node)
        future_index = group.applied + 1
        waiting = [driver.request_read_index(group), asyncio.ensure_future(driver.wait_applied(group, future_index))]
        await asyncio.sleep(0.01)
        group.close()
        for read in (*waiting, driver.read_barrier(group), driver.wait_applied(group, future_index)):
            with pytest.raises(NotLeader):
                await read
        await cluster.close()

    run_virtual(main)


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (2, CommitNotices((GroupHeartbeat(7, 1, 101, 102, 3, 9),))),
        (3, Appends([(7, 1, 101, 102, 3, 3, 9, 8, 5)], [b"value"])),
        (4, Acks([(7, 1, 101, 102, 3, 9)])),
    ],
)
def test_truncated_or_unknown_message_is_refused(kind: int, message: NodeMessage) -> None:
    header = struct.pack(">BIQQQ", 4, 2, 77, 0, 0)

    def batch_of(kind: int, body: bytes) -> bytes:
        return header + struct.pack(">IIQI", kind, 0, 0, len(body)) + body

    body = message.encode()
    batch = batch_of(kind, body)
    assert [envelope.message for envelope in read_batch(batch)[2]] == [message]
    short_batches = [batch[:end] for end in range(len(batch)) if end != len(header)]
    short_bodies = [batch_of(kind, body[:end]) for end in range(1, len(body))]
    for invalid in (*short_batches, *short_bodies, batch_of(99, body), b"\xff" + batch[1:]):
        with pytest.raises(CorruptData):
            list(read_batch(invalid)[2])
