"""How the buffers of client ports share a node's memory, in virtual time."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

from iotdb_cluster.cluster.config import NodeAddress, NodeMemory, Settings
from iotdb_cluster.common.limits import GIB, KIB, MIB
from iotdb_cluster.rpc.port_limits import PROGRESS_BYTES, LimitLog
from iotdb_cluster.rpc.transfer_buffers import TransferBuffers
from iotdb_cluster.server.http.transfers import TransferBudget
from tests.support.raft_drivers import run_virtual

READ_BYTES = 256 * KIB


class Port:
    """A port of a node with 1 GiB that pauses uploads, as the Thrift port does."""

    def __init__(self, limit_bytes: int = GIB, step_bytes: int = PROGRESS_BYTES) -> None:
        self.memory = NodeMemory(Settings(NodeAddress("n", 1, 2, 3), (), ""), GIB)
        self.account = self.memory.buffers.add_port("port", limit_bytes)
        self.buffers = TransferBuffers(LimitLog("test"), self.account, 128 * MIB, step_bytes)
        self.peak_bytes = 0


class Upload:
    """A client that sends a request, or stalls before its end."""

    def __init__(self, port: Port, size: int, *, stalls: bool = False) -> None:
        self.outcome = "open"
        self._port = port
        self.task = asyncio.create_task(self._send(size, stalls))

    def evict(self) -> None:
        self.outcome = "closed"
        self._port.buffers.forget(self)
        self.task.cancel()

    async def _send(self, size: int, stalls: bool) -> None:
        port, buffers = self._port, self._port.buffers
        for received in range(READ_BYTES, size, READ_BYTES):
            buffers.update(self, received, "host:1")
            port.peak_bytes = max(port.peak_bytes, port.account.measure())
            resumed = asyncio.Event()
            if buffers.must_pause(self, size, resumed.set):
                await resumed.wait()
            await asyncio.sleep(0.001)
        if not stalls:
            buffers.add_request(self, size)
            buffers.update(self, 0, "host:1")
            await asyncio.sleep(0.5)
            buffers.end_request(self, size)
            self.outcome = "served"


def test_uploads_beyond_the_budget_wait_and_are_all_served() -> None:
    async def main() -> None:
        port = Port()
        uploads = [Upload(port, 20 * MIB) for _ in range(60)]
        await asyncio.wait([upload.task for upload in uploads], timeout=60)
        assert {upload.outcome for upload in uploads} == {"served"}
        assert port.peak_bytes <= 192 * MIB
        assert port.account.measure() == 0

    run_virtual(main)


def test_stalled_uploads_do_not_starve_valid_ones() -> None:
    async def main() -> None:
        port = Port()
        stalled = [Upload(port, 12 * MIB, stalls=True) for _ in range(20)]
        large = Upload(port, 9 * MIB)
        stalled += [Upload(port, 12 * MIB, stalls=True) for _ in range(40)]
        await asyncio.sleep(1)
        small = Upload(port, MIB)
        await asyncio.sleep(1)
        assert small.outcome == "served"
        await asyncio.sleep(5)
        assert large.outcome == "served"
        await asyncio.sleep(300)
        assert port.peak_bytes <= 192 * MIB
        assert port.account.measure() <= 128 * MIB

    run_virtual(main)


def test_admitted_uploads_are_not_closed_before_they_stall_when_the_process_grows() -> None:
    async def main() -> None:
        port = Port()
        valid = Upload(port, 9 * MIB)
        stalled = [Upload(port, 12 * MIB, stalls=True) for _ in range(12)]
        await asyncio.sleep(0.02)
        port.memory.buffers.ceiling_bytes = -50 * MIB
        port.memory.root.expire_approvals()
        await asyncio.sleep(1)
        assert "closed" not in {upload.outcome for upload in (valid, *stalled)}
        await asyncio.sleep(30)
        assert valid.outcome == "served"
        assert "closed" in {upload.outcome for upload in stalled}

    run_virtual(main)


def test_a_burst_does_not_close_a_tiny_transfer_that_advances() -> None:
    async def main() -> None:
        port, tiny = Port(128 * MIB, 16 * KIB), Mock()
        port.buffers.update(tiny, 32 * KIB, "host:2")
        stalled = [Upload(port, MIB, stalls=True) for _ in range(400)]
        for _ in range(60):
            await asyncio.sleep(0.5)
            port.buffers.record_progress(tiny)
        assert "closed" in {upload.outcome for upload in stalled}
        assert not tiny.evict.called

    run_virtual(main)


def test_a_port_gets_the_memory_of_the_stalled_clients_of_another() -> None:
    async def main() -> None:
        port = Port()
        web = TransferBudget(port.memory.buffers.add_port("web", 128 * MIB), LimitLog("web"))
        stalled = [Upload(port, 12 * MIB, stalls=True) for _ in range(10)]
        await asyncio.sleep(1)

        async def respond(client: str) -> None:
            with web.transfer(client) as transfer:
                await web.reserve(transfer, MIB)
                await asyncio.Event().wait()

        responses = [asyncio.create_task(respond(f"client{number}")) for number in range(100)]
        await asyncio.sleep(1)
        assert 6 * MIB < web.used_bytes < 100 * MIB
        assert {upload.outcome for upload in stalled} == {"open"}
        await asyncio.sleep(5)
        assert web.used_bytes == 100 * MIB
        assert {upload.outcome for upload in stalled} == {"open", "closed"}
        for response in responses:
            response.cancel()

    run_virtual(main)


def test_one_upload_may_exceed_the_port_limit_but_not_the_memory_of_the_node() -> None:
    async def main() -> None:
        port = Port()
        for queries_mb, outcome in ((0, "served"), (384, "closed")):
            port.memory.queries.measure = lambda size=queries_mb * MIB: size
            upload = Upload(port, 300 * MIB)
            await asyncio.wait([upload.task])
            assert upload.outcome == outcome

    run_virtual(main)
