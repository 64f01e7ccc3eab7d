"""Tells other nodes how much room this node has for copies, and which of its transfers are stalled."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import COPY_ROOM, STALLED_COPIES, Deadline
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.runtime.maintenance import MaintenanceJob

SWEEP_MS = 1_000


class CopyReports:
    """Serves the reports on one node's copies, and keeps them current."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.runner.add(MaintenanceJob("transfer_reports", self._forget_unneeded, SWEEP_MS, share=0.1))
        node.calls.serve(COPY_ROOM, self._handle_room)
        node.calls.serve(STALLED_COPIES, self._handle_stalled)

    async def _forget_unneeded(self) -> None:
        """Forget the failures of transfers that are no longer needed."""
        self._node.copy_failures.forget_unneeded()

    async def _handle_room(self, _: None, __: Deadline) -> int:
        try:
            return await self._node.world.workers.run(self._node.copy_space.room_bytes)
        except OSError as error:
            raise CallerError(Status.INTERNAL_SERVER_ERROR, f"the free disk space is unknown: {error}") from None

    async def _handle_stalled(self, _: None, __: Deadline) -> list[str]:
        return [finding.what for finding in self._node.copy_failures.findings()]
