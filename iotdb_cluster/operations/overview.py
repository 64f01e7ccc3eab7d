"""Serves the console's cluster overview by combining the responses of several read-only nodetool commands."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, check
from iotdb_cluster.coordinator import Coordinator
from iotdb_cluster.rpc.handler import Session

READ_ONLY_COMMANDS = frozenset(
    ("checkup", "groups", "host", "hottest", "load", "migration", "placement", "snapshots", "status")
)
PRIVILEGE_TIMEOUT_MS = 1_000


class Overview:
    """Runs read-only nodetool commands for the console. `handler` executes one nodetool request."""

    def __init__(
        self,
        node: NodeContext,
        coordinator: Coordinator,
        handler: Callable[[dict[str, Any]], Awaitable[dict[str, Any]]],
    ) -> None:
        self._node = node
        self._privileges = coordinator.privileges
        self._handler = handler

    async def collect(self, session: Session, commands: Sequence[str]) -> dict[str, Any]:
        """Run the commands and return their responses by name; a failed one has an `error`.

        Raises 602 unless the user may maintain the cluster.
        """
        check(READ_ONLY_COMMANDS.issuperset(commands), "the console is read-only, but it requested %s", commands)
        await self._privileges.require(
            session, "SHOW_NODES", deadline=self._node.patient_deadline(PRIVILEGE_TIMEOUT_MS)
        )
        return dict(zip(commands, await asyncio.gather(*map(self._run_command, commands)), strict=True))

    async def _run_command(self, command: str) -> dict[str, Any]:
        try:
            return await self._handler({"command": command, "all": True})
        except CallerError as error:
            return {"error": error.message}
