"""The route `/ready`, for load balancers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from aiohttp import web

from iotdb_cluster.cluster.operations.readiness import READY_MS_MAX
from iotdb_cluster.runtime.tasks import shielded

logger = logging.getLogger(__name__)

RESPONSE_MS_MAX = READY_MS_MAX + 1_000
REUSE_S = 0.25  # the route needs no password, so requests must not cause unbounded traffic between nodes


class ReadinessProbe:
    """Serves `/ready` with one check at a time. `unready_reason` returns "" if the node is ready."""

    def __init__(self, unready_reason: Callable[[], Awaitable[str]]) -> None:
        self._unready_reason = unready_reason
        self._check: asyncio.Task[None] | None = None
        self._checked_s = 0.0
        self._reason = ""

    async def respond(self, _: web.Request) -> web.Response:
        loop = asyncio.get_running_loop()
        if self._check is None or (self._check.done() and loop.time() - self._checked_s > REUSE_S):
            self._check = loop.create_task(self._run_check())
        await shielded(self._check)
        if self._reason:
            return web.json_response({"ready": False, "reason": self._reason}, status=503)
        return web.json_response({"ready": True})

    async def _run_check(self) -> None:
        try:
            async with asyncio.timeout(RESPONSE_MS_MAX / 1000):
                reason = await self._unready_reason()
        except TimeoutError:
            reason = f"the node did not respond within {RESPONSE_MS_MAX} ms"
        except RuntimeError:  # its loop is closed
            reason = "the node has stopped"
        if reason != self._reason:
            logger.info("/ready %s", f"fails: {reason}" if reason else "succeeds again")
        self._reason, self._checked_s = reason, asyncio.get_running_loop().time()
