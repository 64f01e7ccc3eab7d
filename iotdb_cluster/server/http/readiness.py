"""The routes `/ready`, for load balancers, and `/caught-up`, for rolling restarts."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from aiohttp import web

from iotdb_cluster.operations.readiness import READY_MS_MAX

logger = logging.getLogger(__name__)

RESPONSE_MS_MAX = READY_MS_MAX + 1_000
TIMER_MARGIN_S = 0.05  # on a local network, a request sees its check time out
REUSE_S = 0.25  # the route needs no password, so requests must not cause unbounded traffic between nodes


class ReadinessProbe:
    """Serves a probe with one check at a time. `unready_reason` returns "" if the node is ready.

    `patience_ms` extends a timeout if the cluster is slow. A check may then outlast a request, which gets the result of
    the previous check. A load balancer would otherwise remove busy nodes, and overload the others.
    """

    def __init__(
        self, unready_reason: Callable[[], Awaitable[str]], patience_ms: Callable[[float], float], path: str = "/ready"
    ) -> None:
        self._path = path
        self._unready_reason = unready_reason
        self._patience_ms = patience_ms
        self._check: asyncio.Task[None] | None = None
        self._checked_s = 0.0
        self._reason: str | None = None  # before the first check has ended

    async def respond(self, _: web.Request) -> web.Response:
        loop = asyncio.get_running_loop()
        if self._check is None or (self._check.done() and loop.time() - self._checked_s > REUSE_S):
            self._check = loop.create_task(self._run_check())
        await asyncio.wait([self._check], timeout=RESPONSE_MS_MAX / 1000 + TIMER_MARGIN_S)
        if self._check.done():
            self._check.result()
        return probe_response(_late(RESPONSE_MS_MAX) if self._reason is None else self._reason)

    async def _run_check(self) -> None:
        try:
            reason = await self._reason_or_timeout()
        except RuntimeError:  # its loop is closed
            reason = "the node has stopped"
        if reason != (self._reason or ""):
            logger.info("%s %s", self._path, f"fails: {reason}" if reason else "succeeds again")
        self._reason = reason
        self._checked_s = asyncio.get_running_loop().time()

    async def _reason_or_timeout(self) -> str:
        check = asyncio.ensure_future(self._unready_reason())
        waited_ms = 0.0
        try:
            # A sudden load shows in the round trips only after the check has begun.
            while (timeout_ms := self._patience_ms(RESPONSE_MS_MAX)) > waited_ms:
                await asyncio.wait([check], timeout=(timeout_ms - waited_ms) / 1000)
                if check.done():
                    return check.result()
                waited_ms = timeout_ms
        finally:
            check.cancel()
        return _late(waited_ms)


def probe_response(reason: str) -> web.Response:
    """Return the response of a probe that fails for a reason, or succeeds if that is empty."""
    if reason:
        return web.json_response({"ready": False, "reason": reason}, status=503)
    return web.json_response({"ready": True})


def _late(timeout_ms: float) -> str:
    return f"the node did not respond within {timeout_ms:.0f} ms"
