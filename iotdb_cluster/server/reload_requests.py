"""Reloads a node's configuration on SIGHUP or at its supervisor's request, without contacting any other node."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.node import ClusterNode

logger = logging.getLogger("iotdb_cluster.node")

START_CHECK_S = 0.25


class ReloadRequests:
    """Runs one reload at a time. Requests that arrive meanwhile are combined into one more."""

    def __init__(self, node: ClusterNode) -> None:
        self._node = node
        self._requested = asyncio.Event()

    def request(self, reason: str) -> None:
        logger.info("reloading the configuration%s: %s", "" if self._node.built else " after the start", reason)
        self._requested.set()

    async def run(self) -> None:
        """Serve requests until cancelled."""
        while await self._requested.wait():
            if not self._node.built:
                await asyncio.sleep(START_CHECK_S)
                continue
            self._requested.clear()
            with suppress(CallerError):  # the reloader has logged it, and the node keeps its settings
                await self._node.coordinator.reloader.reload()
