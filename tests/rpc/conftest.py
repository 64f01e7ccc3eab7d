"""Fixtures that run the client service on a fake node."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from iotdb_cluster.rpc.clients.service import ClientService
from iotdb_cluster.rpc.codec.wire import BINARY, COMPACT, Wire
from iotdb_cluster.runtime.world import World, real_world
from tests.rpc.fake_service import FakeHandler, RunningService


@pytest.fixture
def world() -> World:
    return real_world()


@pytest_asyncio.fixture
async def served(world: World) -> AsyncIterator[RunningService]:
    handler, faults = FakeHandler(), []
    service = ClientService(world, handler, faults.append)  # type: ignore[arg-type]
    running = RunningService(service, handler, await service.start("127.0.0.1", 0), faults)
    yield running
    for client in running.clients:
        await client.close()
    await service.close()
    world.workers.close()


@pytest.fixture(params=[BINARY, COMPACT], ids=["binary", "compact"])
def wire(request: pytest.FixtureRequest) -> Wire:
    return request.param  # type: ignore[no-any-return]
