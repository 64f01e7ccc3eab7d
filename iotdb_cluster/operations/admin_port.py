"""The protocol of the nodetool port: a request and its response are one line of JSON each.

Each package registers the commands that it serves; the membership commands are in `membership/admin_api.py`.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated, Any, TypeAlias, TypedDict

import msgspec

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.errors import CallerError, InvariantViolation, Status
from iotdb_cluster.runtime.world import ListeningServer, World

logger = logging.getLogger("iotdb_cluster.cluster.operations.admin")

REQUEST_BYTES_MAX = 64 * 1024
_Number: TypeAlias = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=(1 << 63) - 1)]


class _Request(TypedDict, total=False):
    """A nodetool request. It has the arguments of all commands, since a name has the same type in each."""

    command: str
    accept_loss: bool | None
    all: bool | None
    by: str
    database: str
    directory: str
    dry_run: bool | None
    end: _Number
    from_now: bool
    group: _Number | None
    job: _Count
    keep_daily: _Count
    keep_last: _Count
    keep_monthly: _Count
    keep_weekly: _Count
    keep_yearly: _Count
    metadata: bool | None
    new_database: str
    path: str
    replication: _Number
    repository: str
    salvage: bool
    snapshot: str
    snapshots: list[str]
    start: _Number
    table: str
    target: _Number | str
    to_now: bool
    without_ttl: bool
    local_replicas: bool


_REQUESTS = msgspec.json.Decoder(_Request, strict=False)


def read_request(line: bytes | bytearray) -> dict[str, Any]:
    """Parse a line of JSON into a nodetool request, and validate its argument types. Raises CallerError."""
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
        self, world: World, settings: Settings, facts: Mapping[str, Any], fault: Callable[[BaseException], None]
    ) -> None:
        self._world = world
        self._settings = settings
        self._facts = facts
        self._fault = fault
        self.waits_for = ""
        self.handler: Callable[[dict[str, Any]], Awaitable[dict[str, Any]]] = self._handle_during_startup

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

    async def _handle_during_startup(self, request: dict[str, Any]) -> dict[str, Any]:
        if request.get("command") != "health":
            return {"forming": True, "waits_for": self.waits_for}
        client_port = self._settings.address.client_port
        return {**self._facts, "serving": False, "node": 0, "state": "", "client_port": client_port}


class AdminConnection(asyncio.Protocol):
    """A nodetool connection, which serves one request. `fault(error)` is called if that violates an invariant."""

    def __init__(
        self, handler: Callable[[dict[str, Any]], Awaitable[dict[str, Any]]], fault: Callable[[BaseException], None]
    ) -> None:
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
            response = {"error": f"{int(error.code)}: {error.message}", "code": int(error.code)}
        except Exception as error:
            response = {"error": f"internal error: {error!r}; see the node's log for details"}
            logger.exception("a request on the nodetool port failed unexpectedly: %r", bytes(self._received[:200]))
            if isinstance(error, InvariantViolation):
                self._fault(error)
        if self._transport is not None:
            self._transport.write(json.dumps(response).encode() + b"\n")
            self._transport.close()
