"""The nodetool port: a request and its response are one line of JSON each.

`common/nodetool.py` declares the commands, and `dispatch` executes them.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import TypeAlias, TypedDict

import msgspec

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError, InvariantViolation, Status
from iotdb_cluster.runtime.world import ListeningServer, World

logger = logging.getLogger("iotdb_cluster.cluster.operations.admin")

REQUEST_BYTES_MAX = 64 * 1024
Arguments: TypeAlias = Mapping[str, object]  # the keys of a request that some command has, in the order received
_Handler: TypeAlias = Callable[[Arguments], Awaitable[nodetool.Response]]
_ARGUMENT_TYPES = {
    field.name: field.type for kind in nodetool.Request.kinds() for field in msgspec.structs.fields(kind)
}
# An argument of the wrong type is an error even if this command does not use it.
_REQUESTS = msgspec.json.Decoder(
    TypedDict("_Arguments", {"command": str, **_ARGUMENT_TYPES}, total=False),  # type: ignore[operator]
    strict=False,
)


def read_request(line: bytes | bytearray) -> Arguments:
    """Parse a line of JSON into a command and its arguments, and validate their types. Raises CallerError."""
    try:
        return dict(_REQUESTS.decode(line))
    except RecursionError:
        reason = "it is nested too deeply"
    except (msgspec.MsgspecError, ValueError) as error:
        reason = str(error)
    raise CallerError(Status.ILLEGAL_PARAMETER, f"expected a line of JSON with a command and its arguments: {reason}")


class AdminPort:
    """The nodetool port. Until `handler` is set, it reports only what the node's startup is waiting for."""

    def __init__(
        self, world: World, settings: Settings, facts: nodetool.ProcessFacts, fault: Callable[[BaseException], None]
    ) -> None:
        self._world = world
        self._settings = settings
        self._facts = facts
        self._fault = fault
        self.waits_for = ""
        self.handler: _Handler = self._handle_during_startup

    def wait_for(self, reason: str) -> None:
        """Record what the node's startup is waiting for, to report it to nodetool."""
        self.waits_for = reason

    async def open(self) -> ListeningServer | None:
        """Listen on the nodetool port. If that fails, log a warning and return None; the node runs without it."""
        port = self._settings.nodetool_port
        try:
            return await self._world.network.listen(
                "127.0.0.1",
                port,
                lambda: AdminConnection(self.handler, self._fault),
                self._settings.credentials.client_tls,
            )
        except OSError as error:
            logger.warning("cannot open nodetool port %d, nodetool will not work on this node: %s", port, error)
            return None

    def health(self, serving: bool = False, node: int = 0, state: str = "") -> nodetool.Health:
        """Return the response to `health`, by default that of a node that is starting."""
        facts, client_port = self._facts, self._settings.address.client_port
        return nodetool.Health(facts.pid, facts.version, facts.supervisor_pid, serving, node, state, client_port)

    async def _handle_during_startup(self, arguments: Arguments) -> nodetool.Response:
        if arguments.get("command") == nodetool.GetHealth.command():
            return self.health()
        return nodetool.Forming(waits_for=self.waits_for)


class AdminConnection(asyncio.Protocol):
    """A nodetool connection, which serves one request. `fault(error)` is called if that violates an invariant."""

    def __init__(self, handler: _Handler, fault: Callable[[BaseException], None]) -> None:
        self._handler = handler
        self._fault = fault
        self._received = bytearray()
        self._transport: asyncio.Transport | None = None
        self._task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]

    def connection_lost(self, _error: Exception | None) -> None:
        if self._task is not None:
            self._task.cancel()

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._task is None and b"\n" in self._received:
            self._task = asyncio.get_running_loop().create_task(self._respond())
        elif len(self._received) > REQUEST_BYTES_MAX and self._transport is not None:
            self._transport.close()

    async def _respond(self) -> None:
        try:
            response = await self._handler(read_request(self._received))
        except CallerError as error:
            response = nodetool.Failure(f"{int(error.code)}: {error.message}", int(error.code))
        except Exception as error:
            response = nodetool.Failure(f"internal error: {error!r}; see the node's log for details")
            logger.exception("a request on the nodetool port failed unexpectedly: %r", bytes(self._received[:200]))
            if isinstance(error, InvariantViolation):
                self._fault(error)
        if self._transport is not None:
            self._transport.write(json.dumps(msgspec.to_builtins(response)).encode() + b"\n")
            self._transport.close()
