"""The nodetool port: a request and its response are one line of JSON each.

`common/nodetool.py` declares the commands, and `dispatch` authorizes and executes them.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple, TypedDict, cast

import msgspec

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.addresses import format_host_ports
from iotdb_cluster.common.errors import CallerError, InvariantViolation, Status
from iotdb_cluster.runtime.world import ListeningServer, Network, World

logger = logging.getLogger(__name__)

REQUEST_BYTES_MAX = 64 * 1024
type Arguments = Mapping[str, object]  # the keys of a request that some command has, in the order received
_ARGUMENT_TYPES = {
    field.name: field.type for kind in nodetool.Request.kinds() for field in msgspec.structs.fields(kind)
}
# An argument of the wrong type is an error even if this command does not use it.
_REQUESTS = msgspec.json.Decoder(
    TypedDict("_Arguments", {"command": str, "user": str, "password": str, **_ARGUMENT_TYPES}, total=False),  # type: ignore[operator]
    strict=False,
)


class Sender(NamedTuple):
    """Who has sent a request. `login` is the user and password in the request, which have not been checked."""

    address: str
    is_own_user: bool  # the process runs as the node's user or as root
    login: tuple[str, str] | None


type _Handler = Callable[[Arguments, Sender], Awaitable[nodetool.Response]]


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
                lambda: AdminConnection(self._world.network, self.handler, self._fault),
                self._settings.credentials.client_tls,
            )
        except OSError as error:
            logger.warning("cannot open nodetool port %d, nodetool will not work on this node: %s", port, error)
            return None

    def health(self, serving: bool = False, node: int = 0, state: str = "") -> nodetool.Health:
        """Return the response to `health`, by default that of a node that is starting."""
        facts, client_port = self._facts, self._settings.address.client_port
        return nodetool.Health(facts.pid, facts.version, facts.supervisor_pid, serving, node, state, client_port)

    async def _handle_during_startup(self, arguments: Arguments, _: Sender) -> nodetool.Response:
        if arguments.get("command") == nodetool.GetHealth.command():
            return self.health()
        return nodetool.Forming(waits_for=self.waits_for)


class AdminConnection(asyncio.Protocol):
    """A nodetool connection, which serves one request. `fault(error)` is called if that violates an invariant."""

    def __init__(self, network: Network, handler: _Handler, fault: Callable[[BaseException], None]) -> None:
        self._network = network
        self._handler = handler
        self._fault = fault
        self._received = bytearray()
        self._task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, _error: Exception | None) -> None:
        if self._task is not None:
            self._task.cancel()

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._task is None and b"\n" in self._received:
            self._task = asyncio.get_running_loop().create_task(self._respond())
        elif len(self._received) > REQUEST_BYTES_MAX:
            self._transport.close()

    async def _respond(self) -> None:
        arguments: dict[str, object] = {}
        try:
            arguments = dict(read_request(self._received))
            user, password = arguments.pop("user", ""), arguments.pop("password", None)
            address = format_host_ports(*(self._transport.get_extra_info("peername") or ("", 0))[:2])
            login = None if password is None else (str(user), str(password))
            response = await self._handler(
                arguments, Sender(address, self._network.is_own_user(self._transport), login)
            )
        except CallerError as error:
            response = nodetool.Failure(f"{int(error.code)}: {error.message}", int(error.code))
        except Exception as error:
            response = nodetool.Failure(f"internal error: {error!r}; see the node's log for details")
            logger.exception("a request on the nodetool port failed unexpectedly: %.200r", arguments)
            if isinstance(error, InvariantViolation):
                self._fault(error)
        self._transport.write(json.dumps(msgspec.to_builtins(response)).encode() + b"\n")
        self._transport.close()
