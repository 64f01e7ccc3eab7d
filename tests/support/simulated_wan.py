"""The network between a simulated edge and its center, which loses requests and responses, or delivers them late."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.channels import Channel, ChannelError, Endpoint, RequestTooLarge
from tests.support.link_ends import SimulatedCluster

FAILURE_S: Final = (0.01, 1.0)  # the time after which a sender notices a loss
NEW_NODE_SHARE: Final = 0.02  # of the requests; a load balancer gives a new TCP connection to another node
HEADER_BYTES: Final = 300  # of HTTP and TCP, in each direction
_LASTING: Final = (Status.WRONG_LOGIN_PASSWORD, Status.NO_PERMISSION)


class Fate(Enum):
    """What happens to a request. Unless it is DELIVERED, its sender gets an error."""

    DELIVERED = auto()
    LOST = auto()
    UNANSWERED = auto()  # handled, but the response is lost
    ABANDONED = auto()  # handled while its sender goes on
    HELD = auto()  # handled only by `deliver_held`


@dataclass(frozen=True, slots=True)
class SentRequest:
    """A request with its login, and the node of the center to which it is addressed."""

    endpoint: Endpoint
    node: str
    body: bytes


class SimulatedWan:
    """Carries the requests of links to one center, whatever their URL.

    While it `is_cut`, all requests are lost; otherwise `fate_of(body)` decides. `requests` has all that were sent.
    """

    def __init__(self, center: SimulatedCluster) -> None:
        self.center = center
        self.random = random.Random(f"wan:{center.simulation.seed}")
        self.round_trip_ms = 20.0
        self.bytes_per_s = math.inf
        self.connection_ms = math.inf  # after this, a connection is cut
        self.body_bytes_max = math.inf  # a proxy refuses larger requests
        self.is_cut = False
        self.fate_of: Callable[[bytes], Fate] = lambda _: Fate.DELIVERED
        self.requests: list[SentRequest] = []
        self.held: list[SentRequest] = []

    def open_channel(self, endpoint: Endpoint) -> Channel:
        return _SimulatedChannel(self, endpoint)

    async def deliver(self, request: SentRequest) -> bytes | CallerError:
        """Log in at the center, and return its response to a request."""

        async def receive(node: ClusterNode) -> bytes:
            user, address = request.endpoint.user, "edge:1"
            credential = await node.coordinator.port.service.handler.login(
                user, request.endpoint.password, address, "HTTP"
            )
            session = Session(0, user, "Z", address, CURRENT_DIALECT, credential=credential)
            return await node.coordinator.sites.receive(session, request.body)

        try:
            return await self.center.run_on(request.node, receive)
        except CallerError as error:
            return error

    async def deliver_held(self) -> list[bytes | CallerError]:
        """Deliver the held requests in their order, and return the responses, which no sender gets."""
        held, self.held = self.held, []
        return [await self.deliver(request) for request in held]

    async def carry(self, request: SentRequest) -> bytes:
        """Return the response to a request, if its fate allows. Raises ChannelError."""
        simulation = self.center.simulation
        fate = Fate.LOST if self.is_cut else self.fate_of(request.body)
        simulation.trace("wan", request.node, len(request.body), fate.name)
        self.requests.append(request)
        await self._transmit(request.body)
        if len(request.body) > self.body_bytes_max:
            raise RequestTooLarge("a proxy has refused the request with HTTP status 413", is_lasting=True)
        if fate is Fate.HELD:
            self.held.append(request)
        elif fate is not Fate.LOST:
            delivery = simulation.spawn(self.deliver(request))
            if fate is Fate.ABANDONED:
                raise ChannelError("the connection was reset")
            await asyncio.wait([delivery])
            response = delivery.result()
            await self._transmit(response if isinstance(response, bytes) else b"")
            if fate is Fate.DELIVERED and not self.is_cut:
                if isinstance(response, CallerError):
                    raise ChannelError(response.message, is_lasting=response.code in _LASTING)
                return response
        await asyncio.sleep(self.random.uniform(*FAILURE_S))
        raise ChannelError("the center cannot be reached")

    async def _transmit(self, body: bytes) -> None:
        await asyncio.sleep(self.round_trip_ms / 2_000 + (HEADER_BYTES + len(body)) / self.bytes_per_s)


class _SimulatedChannel:
    def __init__(self, wan: SimulatedWan, endpoint: Endpoint) -> None:
        self._wan = wan
        self._endpoint = endpoint
        self._node = ""
        self._opened_ms = 0.0

    async def post(self, body: bytes, timeout_ms: float) -> bytes:
        wan = self._wan
        now_ms = 1000 * asyncio.get_running_loop().time()
        if not self._node or now_ms >= self._opened_ms + wan.connection_ms:  # HTTP replaces an idle one unnoticed
            self._opened_ms = now_ms
        if self._node not in wan.center.members or wan.random.random() < NEW_NODE_SHARE:
            self._node = wan.random.choice(wan.center.members)
        try:
            async with asyncio.timeout(min(timeout_ms, self._opened_ms + wan.connection_ms - now_ms) / 1000):
                return await wan.carry(SentRequest(self._endpoint, self._node, body))
        except TimeoutError:
            raise ChannelError("the center has not responded in time") from None

    async def close(self) -> None:
        self._node = ""
