"""Scans resume after cursors are lost and slots move at random, and return every row once and in order."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from typing import Any

import pytest

from iotdb_cluster.cluster.transport import Calls, Deadline, messages
from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError, Moved, Status
from iotdb_cluster.common.packing import pack
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.read.group_reader import InlineSteps, OwnedShards
from iotdb_cluster.coordinator.read.remote_cursors import (
    QueryInterrupted,
    RemoteCursor,
    ScanContext,
    close_scans,
)
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, SlotLocation
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.query import codec, requests
from iotdb_cluster.query.requests import Pull
from tests.support.raft_drivers import context_of, run_virtual, world_of

LOST = (Status.NO_CONNECTION, Status.NO_LEADER, Status.QUERY_ID_NOT_EXIST)
GROUP = DatabaseRef(1, "root.sg", None)
PARTITION = 100  # the length of a time partition


class Cluster(SchemaCatalog):
    """A fake catalog, group reader and transport for data groups 1 to 3, each on the node with its number."""

    node = 9  # the id of the coordinator

    def __init__(self, seed: int, partitions: int, losses: float) -> None:
        self.random = random.Random(seed)
        self.owner = {partition: self.random.randint(1, 3) for partition in range(partitions)}
        self.times = {partition: self._some_times(partition) for partition in self.owner}
        self.losses = losses
        self.inline_steps = InlineSteps()
        self.cursors: dict[int, list[list[int]]] = {}
        self.deadline = Deadline(world_of(1), 60_000)

    def _some_times(self, partition: int) -> list[int]:
        first = partition * PARTITION
        return sorted(self.random.sample(range(first, first + PARTITION), self.random.randint(0, 20)))

    def location_of(self, slot: int) -> SlotLocation:
        return SlotLocation(slot, 1, self.owner[slot])

    @property
    def slots_version(self) -> int:
        return 1

    async def wait_for_newer_slots(self, *_: object) -> None:
        await asyncio.sleep(0.01)

    async def read_points(self, share: OwnedShards, _: Any, wanted: requests.OpenScan) -> tuple[int, messages.CursorId]:
        if any(self.owner[partition] != share.owner for partition, _, _ in share.shards):
            raise Moved("slots have moved")
        times = [time for partition, _, _ in share.shards for time in self.times[partition]]
        rows = sorted(
            (time for time in times if wanted.span[0] <= time <= wanted.span[1]), reverse=not wanted.ascending
        )
        number = len(self.cursors) + 1
        self.cursors[number] = [rows[at : at + 3] for at in range(0, len(rows), 3)]
        return share.owner, messages.CursorId(number)

    async def call(self, _: int, __: Any, request: messages.CursorId, ___: Deadline) -> bytes:
        if self.random.random() < self.losses:
            self.owner[self.random.choice(list(self.owner))] = self.random.randint(1, 3)
            raise CallerError(self.random.choice(LOST), "lost")
        left = self.cursors[request.cursor]
        rows = None
        if left:
            times = left.pop(0)
            rows = RowBatch(Column.of(DataType.INT64, times).values, [Column.of(DataType.INT64, times)])
        return codec.encode_response(Pull((0,)), [rows])

    def scan(self, ascending: bool, low: int, high: int) -> RemoteCursor:
        """Create a cursor over the shards that group 1 owns."""
        shards = tuple((partition, partition, 1) for partition, owner in self.owner.items() if owner == 1)
        context = ScanContext(context_of(world_of(1), calls=self), self, self, Counter())  # type: ignore[arg-type]
        return RemoteCursor(
            context,
            OwnedShards(GROUP, 1, 1, shards),
            requests.OpenScan((), ((low, high),), batch_rows=3, ascending=ascending),
        )


async def rows_of(scan: RemoteCursor) -> list[int]:
    times: list[int] = []
    while (rows := await scan.pull()) is not None:
        times += rows.times.tolist()
    return times


@pytest.mark.parametrize("ascending", [True, False])
@pytest.mark.parametrize("seed", range(20))
def test_scan_returns_each_row_once_in_order_despite_lost_cursors(seed: int, ascending: bool) -> None:
    async def main() -> None:
        cluster = Cluster(seed, partitions=12, losses=0.3)
        low, high = PARTITION // 2, 11 * PARTITION
        expected = [
            time
            for partition, owner in cluster.owner.items()
            if owner == 1
            for time in cluster.times[partition]
            if low <= time <= high
        ]
        assert await rows_of(cluster.scan(ascending, low, high)) == sorted(expected, reverse=not ascending)

    run_virtual(main)


def test_scan_fails_after_repeatedly_losing_its_cursor() -> None:
    async def main() -> None:
        with pytest.raises(QueryInterrupted, match="run the query again"):
            await Cluster(1, partitions=5, losses=1.0).scan(True, 0, 500).pull()

    run_virtual(main)


def test_scan_propagates_errors_that_are_not_retryable() -> None:
    async def main() -> None:
        cluster = Cluster(1, partitions=5, losses=0.0)
        cluster.cursors = {number: [] for number in range(10)}
        scan = cluster.scan(True, 0, 500)

        async def fail(*_: object) -> bytes:
            raise CallerError(Status.INTERNAL_SERVER_ERROR, "bug")

        cluster.call = fail  # type: ignore[method-assign]
        with pytest.raises(CallerError, match="bug") as caught:
            await scan.pull()
        assert not isinstance(caught.value, QueryInterrupted)

    run_virtual(main)


def test_a_node_that_is_down_does_not_keep_others_from_closing_their_cursors() -> None:
    class Peers:
        calls: list[tuple[int, str]] = []  # noqa: RUF012

        async def call(self, node: int, _channel: Any, method: str, *_: object) -> memoryview:
            self.calls.append((node, method))
            if node == 1:
                raise CallerError(Status.NO_CONNECTION, "down")
            return memoryview(pack(None))

    async def main() -> None:
        peers, cluster = Peers(), Cluster(1, partitions=5, losses=0.0)
        scans = [cluster.scan(True, 0, 500) for _ in range(4)]
        for scan, cursor in zip(scans, ((1, 10), (2, 20), (2, 30), None), strict=True):
            scan.cursor = cursor
        await close_scans(context_of(world_of(1), calls=Calls(9, peers)), scans)  # type: ignore[arg-type]
        assert peers.calls == [(1, "scan close"), (2, "scan close")]

    run_virtual(main)
