"""Calls between nodes, each with the deadline of the statement that it serves.

A call to another node uses a peer connection, and a call to this node goes straight to the handler. Both carry the same
bytes. If the link to a node is cut, a third node relays the call.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Protocol

from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.transport.messages import RELAY, RelayedCall
from iotdb_cluster.cluster.transport.methods import PeerMethod, encode_body
from iotdb_cluster.common.errors import CallerError, CorruptData, OutcomeUnknown, Status
from iotdb_cluster.common.packing import Buffer
from iotdb_cluster.meta import ALL_FEATURES, Features
from iotdb_cluster.runtime.offload import INLINE_MESSAGE_BYTES_MAX, NO_WORKERS, Offloader, run_by_cost
from iotdb_cluster.runtime.world import World

logger = logging.getLogger(__name__)

SLOW_MS = 1_000  # statements that take longer are logged with their waits
REASONS_MAX = 8
REASON_CHARS_MAX = 120
WAIT_MS_MIN = 20.0  # shorter waits are not recorded


PATIENCE_ROUND_TRIPS = 5  # enough to open a connection with TLS and a secret, and to make a call
_RELAYED_CHANNELS = (Channel.DATA, Channel.SNAPSHOT)  # the others carry the calls that test a link
_NOT_UNDERSTOOD = (Status.UNSUPPORTED_OPERATION, Status.INTERNAL_SERVER_ERROR)  # codes for an unknown request
type Handler = Callable[[memoryview, "Deadline"], Awaitable[Buffer]]


class Waits:
    """The time that a statement has waited, in ms by reason. Concurrent waits are each counted in full.

    For a traced statement, `calls` has the count and total ms of its calls, by (node, method).
    """

    __slots__ = ("_ms", "calls")

    def __init__(self) -> None:
        self._ms: dict[str, float] = {}
        self.calls: dict[tuple[int, str], tuple[int, float]] | None = None

    def record_call(self, node: int, method: str, ms: float) -> None:
        if self.calls is not None:
            count, before = self.calls.get((node, method), (0, 0.0))
            self.calls[node, method] = count + 1, before + ms

    def add(self, reason: str, ms: float) -> None:
        """Record a wait, unless it is short or would add a reason beyond `REASONS_MAX`."""
        if ms < WAIT_MS_MIN:
            return
        reason = reason[:REASON_CHARS_MAX]
        if reason in self._ms or len(self._ms) < REASONS_MAX:
            self._ms[reason] = self._ms.get(reason, 0.0) + ms

    def __str__(self) -> str:
        """Format the waits, longest first."""
        parts = sorted(self._ms.items(), key=lambda item: (-item[1], item[0]))
        return "; ".join(f"{ms:.0f} ms: {reason}" for reason, ms in parts) or "no recorded waits"


class Deadline:
    """The time limit of a request, with a record (`waits`) of what the request has waited for."""

    __slots__ = ("_began_ms", "_world", "at_ms", "waits")

    def __init__(self, world: World, timeout_ms: float, waits: Waits | None = None) -> None:
        self._world = world
        self._began_ms = world.clock.monotonic_ms()
        self.at_ms = self._began_ms + timeout_ms
        self.waits = Waits() if waits is None else waits

    @property
    def left_ms(self) -> float:
        return self.at_ms - self._world.clock.monotonic_ms()

    @property
    def elapsed_ms(self) -> float:
        return self._world.clock.monotonic_ms() - self._began_ms

    @property
    def passed(self) -> bool:
        return self.left_ms <= 0

    def check(self, step: str) -> None:
        """Raise CallerError 701 if the deadline has passed. `step` names the next step, for the message."""
        if self.passed:
            raise CallerError(Status.TIME_OUT, f"timed out before {step}")

    def timeout(self) -> asyncio.Timeout:
        """Return a context manager that raises TimeoutError at the deadline."""
        return asyncio.timeout(max(0.0, self.left_ms) / 1000)

    def within(self, limit_ms: float) -> Deadline:
        """Return this deadline or one `limit_ms` from now, whichever is earlier."""
        return Deadline(self._world, min(self.left_ms, limit_ms), self.waits)

    def log_if_slow(self, description: str) -> float:
        """Log what a request has waited for if it was slow, and return its duration in ms."""
        took_ms = self.elapsed_ms
        if took_ms >= SLOW_MS:
            logger.info("%s took %.0f ms: %s", description, took_ms, self.waits)
        return took_ms


def _upgrade_incomplete(node: int, code: Status, reason: str) -> CallerError:
    return CallerError(
        code, f"node {node} runs an older release ({reason}): finish the upgrade of all nodes, then retry"
    )


class Peers(Protocol):
    """The connections to the other nodes."""

    async def call(self, node: int, channel: Channel, method: str, body: Buffer, timeout_ms: float) -> memoryview:
        """Call a method on another node and return the response's bytes.

        Raises CallerError: the other node's own error, 706 if it was not reached, or OutcomeUnknown.
        """
        ...


class Calls:
    """Typed calls to any node by id, and the registry of this node's handlers. `node` is this node's id."""

    def __init__(self, node: int, peers: Peers, workers: Offloader = NO_WORKERS) -> None:
        self.node = node
        self._workers = workers
        self._peers = peers
        self.handlers: dict[str, Handler] = {}
        self.features_of: Callable[[int], Features] = lambda _: ALL_FEATURES  # the features of a node's release
        self.runs_older_release: Callable[[int], bool] = lambda _: False
        self.relays: Mapping[int, int] = {}  # by node that cannot be reached directly: the node that passes calls on
        self.round_trip_ms = 0.0  # to the most distant peer
        self.serve(RELAY, self._relay)

    def patience_ms(self, timeout_ms: float) -> float:
        """Return a short timeout, extended by the time that a few round trips currently take."""
        return timeout_ms + PATIENCE_ROUND_TRIPS * self.round_trip_ms

    def serve[RequestT, ResponseT](
        self,
        method: PeerMethod[RequestT, ResponseT],
        handler: Callable[[RequestT, Deadline], Awaitable[ResponseT | Buffer]],
    ) -> None:
        """Register a method's handler. It may return encoded bytes, or raise a CallerError for the caller."""

        async def handle(body: memoryview, deadline: Deadline) -> Buffer:
            return encode_body(await handler(method.decode_request(body), deadline))

        self.handlers[method.name] = handle

    async def dispatch(self, name: str, body: memoryview, deadline: Deadline) -> Buffer:
        """Run this node's handler for a request. Raises CallerError 700 if the handler is not registered yet."""
        handler = self.handlers.get(name)
        if handler is None:
            raise CallerError(Status.PARTITION_NOT_READY, "the node is still starting, try again")
        return await handler(body, deadline)

    async def call[RequestT, ResponseT](
        self,
        node: int,
        method: PeerMethod[RequestT, ResponseT],
        request: RequestT | bytes,
        deadline: Deadline,
        channel: Channel = Channel.DATA,
    ) -> ResponseT:
        """Send a request, which may already be encoded, to a node and return its response. Raises CallerError."""
        if deadline.waits.calls is None:
            return await self._call(node, method, request, deadline, channel)
        began_ms = deadline.left_ms
        try:
            return await self._call(node, method, request, deadline, channel)
        finally:
            deadline.waits.record_call(node, method.name, began_ms - deadline.left_ms)

    async def _call[RequestT, ResponseT](
        self,
        node: int,
        method: PeerMethod[RequestT, ResponseT],
        request: RequestT | bytes,
        deadline: Deadline,
        channel: Channel,
    ) -> ResponseT:
        if node == self.node:
            response = await self.dispatch(method.name, memoryview(encode_body(request)), deadline)
            return await self._decode_response(method, memoryview(response))
        if method.needs is not None and not method.needs(self.features_of(node)):
            raise _upgrade_incomplete(node, Status.UNSUPPORTED_OPERATION, "it does not support this request")
        deadline.check(f"contacting node {node}")
        try:
            response = await self._send(node, channel, method.name, encode_body(request), deadline.left_ms)
            return await self._decode_response(method, response)
        except CallerError as error:
            if type(error) is CallerError and error.code in _NOT_UNDERSTOOD and self.runs_older_release(node):
                raise _upgrade_incomplete(node, error.code, error.message) from None
            raise
        except CorruptData as error:
            if self.runs_older_release(node):
                raise _upgrade_incomplete(node, Status.INTERNAL_SERVER_ERROR, str(error)) from None
            raise

    def _send(self, node: int, channel: Channel, method: str, body: Buffer, timeout_ms: float) -> Awaitable[memoryview]:
        if node in self.relays and channel in _RELAYED_CHANNELS:
            call = RelayedCall(node=node, channel=channel.value, method=method, buffers=[body])
            return self._send_through(self.relays[node], call, timeout_ms)
        return self._peers.call(node, channel, method, body, timeout_ms)

    async def _send_through(self, relay: int, call: RelayedCall, timeout_ms: float) -> memoryview:
        try:
            return await self._peers.call(relay, Channel(call.channel), RELAY.name, encode_body(call), timeout_ms)
        except CallerError as error:
            if type(error) is CallerError and error.code == Status.TIME_OUT:  # the relay may have passed the call on
                raise OutcomeUnknown(error.message) from None
            raise

    async def _relay(self, call: RelayedCall, deadline: Deadline) -> memoryview:
        return await self._peers.call(call.node, Channel(call.channel), call.method, call.buffers[0], deadline.left_ms)

    def _decode_response[RequestT, ResponseT](
        self, method: PeerMethod[RequestT, ResponseT], response: memoryview
    ) -> Awaitable[ResponseT]:
        return run_by_cost(self._workers, len(response) / INLINE_MESSAGE_BYTES_MAX, method.decode_response, response)

    async def call_each[RequestT, ResponseT](
        self, nodes: Sequence[int], method: PeerMethod[RequestT, ResponseT], request: RequestT, deadline: Deadline
    ) -> list[ResponseT | CallerError]:
        """Call several nodes concurrently, and return the response or the error of each."""

        async def call_node(node: int) -> ResponseT | CallerError:
            try:
                return await self.call(node, method, request, deadline)
            except CallerError as error:
                return error

        return list(await asyncio.gather(*(call_node(node) for node in nodes)))

    async def collect_responses[RequestT, ResponseT](
        self, nodes: Iterable[int], method: PeerMethod[RequestT, ResponseT], request: RequestT, deadline: Deadline
    ) -> dict[int, ResponseT]:
        """Call several nodes concurrently and return their responses by node, omitting those that fail or time out."""
        targets = list(nodes)
        responses: dict[int, ResponseT] = {}
        for node, response in zip(targets, await self.call_each(targets, method, request, deadline), strict=True):
            if isinstance(response, CallerError):
                logger.info("node %d did not respond to %s: %s", node, method, response.message)
            else:
                responses[node] = response
        return responses
