"""The simulated line between the edge and its center, which loses requests and responses, or delivers them late."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

from iotdb_cluster.runtime.channels import LINK_CONTENT_TYPE, ChannelError, Endpoint
from iotdb_cluster.runtime.world import World
from tests.installation.cluster import Cluster
from tests.installation.wire import Login, RequestFailed, post
from tests.simulator.world import Simulation
from tests.support.simulated_wan import FAILURE_S, NEW_NODE_SHARE, Fate


class Line:
    """Passes the requests of links to a node of the center, as a load balancer does."""

    def __init__(self, simulation: Simulation, center: Cluster, round_trip_ms: float) -> None:
        self.fates: list[Fate] = []  # of the next requests
        self._simulation = simulation
        self._center = center
        self._round_trip_ms = round_trip_ms
        self._random = Random(f"line:{simulation.seed}")
        self._node = 0
        self._cuts = 0
        self._held: list[tuple[Endpoint, bytes]] = []

    @contextmanager
    def cut(self) -> Iterator[None]:
        self._cuts += 1
        yield
        self._cuts -= 1

    async def deliver_held(self) -> None:
        while self._held:
            await self._deliver(self._center.world, *self._held.pop(0))

    async def _deliver(self, world: World, endpoint: Endpoint, body: bytes) -> tuple[int, bytes] | None:
        """Return the status and the body of the center's response, if there is one."""
        if self._node not in self._center.members or self._random.random() < NEW_NODE_SHARE:
            self._node = self._random.choice(self._center.members)
        login = Login(world, self._center.address(self._node, "web"), endpoint.user, endpoint.password)
        try:
            return await post(login, "/link", body, LINK_CONTENT_TYPE)
        except RequestFailed:
            self._node = 0
            return None

    async def carry(self, world: World, endpoint: Endpoint, body: bytes) -> bytes:
        """Return the response to a request, if its fate allows. Raises ChannelError."""
        fate = Fate.LOST if self._cuts else self.fates.pop(0) if self.fates else Fate.DELIVERED
        await asyncio.sleep(self._round_trip_ms / 2_000)
        if fate is Fate.ABANDONED:
            self._simulation.spawn(self._deliver(self._center.world, endpoint, body))
            raise ChannelError("the connection was reset")
        if fate is Fate.HELD:
            self._held.append((endpoint, body))
        response = await self._deliver(world, endpoint, body) if fate in (Fate.DELIVERED, Fate.UNANSWERED) else None

        await asyncio.sleep(self._round_trip_ms / 2_000)
        if response is None or fate is Fate.UNANSWERED or self._cuts:
            await asyncio.sleep(self._random.uniform(*FAILURE_S))
            raise ChannelError("the center cannot be reached")
        status, content = response
        if status != 200:
            raise ChannelError(content.decode(), is_lasting=status < 500)
        return content


class LineChannel:
    """Takes the place of a link's HTTP client."""

    def __init__(self, line: Line, world: World, endpoint: Endpoint) -> None:
        self._line = line
        self._world = world
        self._endpoint = endpoint

    async def post(self, body: bytes, timeout_ms: float) -> bytes:
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await self._line.carry(self._world, self._endpoint, body)
        except TimeoutError:
            raise ChannelError("the center has not responded in time") from None

    async def close(self) -> None:
        """Do nothing, since each request has its own connection."""
