"""Sends a large JSON response, and disconnects a client that stops reading it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress

from aiohttp import web

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import WEB_STALL_MS_MAX
from iotdb_cluster.rpc.port_limits import PROGRESS_BYTES
from iotdb_cluster.runtime.turns import next_turn

JSON_HEADERS = {"Content-Type": "application/json"}
# Time is counted in checks, so that a pause of this process is not blamed on the client.
CHECK_S = 1.0
STALLED_CHECKS = 5
CHECKS_MAX = WEB_STALL_MS_MAX / 1000 / CHECK_S


class Download:
    """The transmission of one large response, which is aborted if the client stalls.

    While `must_yield()` reports that other responses need its buffers, it is aborted after `STALLED_CHECKS` without
    progress or `CHECKS_MAX` in total. Otherwise it is aborted only after `CHECKS_MAX` without progress.
    """

    def __init__(self, request: web.Request, must_yield: Callable[[], bool]) -> None:
        self._request, self._must_yield = request, must_yield
        self._timer: asyncio.TimerHandle | None = None
        self._checks = 0
        self._blocked_since: int | None = None  # the value of `_checks` when the current write began
        self._has_ended = False

    @property
    def has_started(self) -> bool:
        return self._timer is not None

    async def send(self, body: bytes) -> web.StreamResponse:
        """Send a whole response."""
        try:
            await self.start(len(body))
            await self.write(body)
            return await self.finish()
        finally:
            self.close()

    async def start(self, length: int | None) -> None:
        """Send the headers. Without a length, the body is chunked."""
        # By default a socket accepts more only after megabytes have drained, which makes a slow client look stalled.
        if (connection := self._request.get_extra_info("socket")) and hasattr(socket, "TCP_NOTSENT_LOWAT"):
            with suppress(OSError):  # it is closed, or the kernel lacks the option
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 2 * PROGRESS_BYTES)
        self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check)
        self._response = web.StreamResponse(headers=JSON_HEADERS)
        self._response.content_length = length
        await self._await_write(self._response.prepare(self._request))

    async def write(self, data: bytes) -> None:
        """Send a part of the body. Raises CallerError if the client has disconnected."""
        for start in range(0, len(data), PROGRESS_BYTES):
            await self._await_write(self._response.write(data[start : start + PROGRESS_BYTES]))
        await next_turn()  # a fast client never makes a write wait

    async def finish(self) -> web.StreamResponse:
        await self._await_write(self._response.write_eof())
        self._has_ended = True
        return self._response

    async def fail(self, explanation: bytes) -> web.StreamResponse:
        """Abort a streamed response: send the error text, then close without the final HTTP chunk."""
        with suppress(CallerError):  # the client has disconnected
            await self.write(explanation)
        if (transport := self._request.transport) is not None:
            transport.close()
            asyncio.get_running_loop().call_later(STALLED_CHECKS * CHECK_S, transport.abort)
        self._has_ended = True
        return self._response

    def close(self) -> None:
        """Stop watching the client, and disconnect it if the response is incomplete."""
        if self._timer is not None:
            self._timer.cancel()
            if not self._has_ended and self._request.transport is not None:
                self._request.transport.abort()

    async def _await_write(self, write: Awaitable[object]) -> None:
        self._blocked_since = self._checks
        try:
            await write
        except ConnectionError:
            raise CallerError(Status.QUERY_PROCESS_ERROR, "the client disconnected during the response") from None
        finally:
            self._blocked_since = None

    def _check(self) -> None:
        self._checks += 1
        blocked = 0 if self._blocked_since is None else self._checks - self._blocked_since
        if blocked > CHECKS_MAX or ((blocked > STALLED_CHECKS or self._checks > CHECKS_MAX) and self._must_yield()):
            self.close()
        else:
            self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check)
