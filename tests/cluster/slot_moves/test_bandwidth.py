"""File copies share a bandwidth limit without timing out, however low it is and however many run."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace
from typing import Any

import pytest
from crc32c import crc32c

from iotdb_cluster.cluster.multiraft.outbox import Channel
from iotdb_cluster.cluster.replicas import Bandwidth, NodeContext
from iotdb_cluster.cluster.replicas.bandwidth import BUSY_WINDOWS
from iotdb_cluster.cluster.slot_moves.file_copy import CopyServer, FileFetcher, listed_files
from iotdb_cluster.cluster.transport.calls import Calls, Deadline
from iotdb_cluster.cluster.transport.messages import ClientLoad
from iotdb_cluster.common.errors import OutcomeUnknown
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.storage import FileInfo, PinnedShard, ShardId
from tests.simulator.disk import SimulatedDisk
from tests.support.raft_drivers import context_of, run_virtual, world_of

SOURCE_NODE, FILE_BYTES = 1, 10 * MIB


class SourceNode:
    """A fake source node that serves one shard file, and fails calls that exceed their timeout."""

    def __init__(self, megabytes: int, busy: bool) -> None:
        self.world = world_of(1)
        self.data = random.Random(1).randbytes(FILE_BYTES)
        self._settings = SimpleNamespace(
            migration_bytes_per_s=megabytes * MIB, data_paths=["/v"], wal_path="/v", disk_free_min_bytes=0
        )
        self._busy = busy
        self._calls = Calls(SOURCE_NODE, self)
        self.world.files.make_directories("/giver")
        file = self.world.files.open("/giver/f", create=True)
        file.write(0, self.data)
        file.close()
        context = context_of(self.world, calls=self._calls, settings=self._settings)
        self.copies = CopyServer(context, self._bandwidth(context))

    def _bandwidth(self, context: NodeContext) -> Bandwidth:
        bandwidth = Bandwidth(context)
        for _ in range(BUSY_WINDOWS):
            bandwidth.adapt([ClientLoad(writes=(50 * self._busy, 1.0))])
        return bandwidth

    async def call(self, node: int, channel: Channel, method: str, body: bytes, timeout_ms: float) -> memoryview:
        del channel
        assert node == SOURCE_NODE
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return memoryview(
                    await self._calls.dispatch(method, memoryview(body), Deadline(self.world, timeout_ms))
                )
        except TimeoutError:
            raise OutcomeUnknown(f"no answer to {method} within {timeout_ms:.0f} ms") from None

    async def copy_to(self, number: int) -> None:
        """Copy the file to a new node with this number, and verify its content."""
        world = world_of(number, SimulatedDisk(random.Random(number)))
        world.files.make_directories("/v")
        released: list[int] = []
        info = FileInfo("f", "/giver/f", FILE_BYTES, crc32c(self.data), (0, 0), (0, 0), (0, 0), 0, 0)
        pinned = PinnedShard("u", (0, 0), b"", (info,), lambda: released.append(1))
        listing = self.copies.share_shards([(ShardId(1, 0), pinned)])
        context = context_of(world, calls=Calls(number, self), settings=self._settings)
        fetcher = FileFetcher(context, self._bandwidth(context))
        await fetcher.fetch(SOURCE_NODE, listing.copy, [(listed_files(listing)[0], "/v/f")])
        await fetcher.end(SOURCE_NODE, listing.copy)
        assert released
        assert world.files.open("/v/f").read(0, FILE_BYTES) == self.data


@pytest.mark.slow
@pytest.mark.parametrize(("megabytes", "busy"), [(1, False), (1, True), (64, False), (64, True)])
def test_concurrent_copies_share_the_bandwidth_limit_without_timeouts(megabytes: int, busy: bool) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        source = SourceNode(megabytes, busy)
        began = loop.time()
        await asyncio.gather(*(source.copy_to(number) for number in range(2, 12)))
        wanted_s = 10 * FILE_BYTES / MIB / megabytes
        assert loop.time() - began < 1.2 * wanted_s + 1
        assert loop.time() - began > 0.8 * wanted_s - 1
        source.copies.close()

    run_virtual(main, limit_s=1_000)


@pytest.mark.parametrize(("busy", "syncs"), [(False, 1), (True, 10)], ids=["idle", "busy"])
def test_copy_syncs_in_small_pieces_under_client_load(monkeypatch: pytest.MonkeyPatch, busy: bool, syncs: int) -> None:
    """Under client load, a file copy is synced to disk in small pieces.

    A log sync on the same disk waits for other unsynced data, so a whole file at once would stall it.
    """
    synced: list[str] = []
    sync = SimulatedDisk.sync_data

    def counted(disk: SimulatedDisk, inode: Any, path: str) -> None:
        synced.append(path)
        sync(disk, inode, path)

    monkeypatch.setattr(SimulatedDisk, "sync_data", counted)

    async def main() -> None:
        await SourceNode(64, busy).copy_to(2)

    run_virtual(main)
    assert abs(len(synced) - syncs) <= 1
