"""The commands of the nodetool port for backups, restores, their progress, and digests of the content."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from iotdb_cluster.cluster.maintenance import ContentDigests
from iotdb_cluster.cluster.operations.backup import Backup
from iotdb_cluster.cluster.operations.jobs import Job, JobRunner
from iotdb_cluster.cluster.operations.restore import Restore
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status


class BackupCommands:
    """The commands `backup`, `restore`, `job` and `content` of the nodetool port."""

    def __init__(self, node: NodeContext, backup: Backup, restore: Restore, contents: ContentDigests) -> None:
        self._node = node
        self._contents = contents
        self._jobs = JobRunner(node)
        self.commands: dict[str, Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]] = {
            "backup": lambda request: self._start("backup", backup.run, request),
            "restore": lambda request: self._start("restore", restore.run, request),
            "job": self._job,
            "content": self._content,
        }

    async def _start(
        self, name: str, work: Callable[[str, Job], Awaitable[dict[str, Any]]], request: dict[str, Any]
    ) -> dict[str, Any]:
        directory = str(request.get("directory", "")).rstrip("/")
        if not directory.startswith("/"):
            raise CallerError(
                Status.ILLEGAL_PARAMETER,
                f"expected the absolute path of a directory on this node, not {directory!r}",
            )
        return self._jobs.start(name, lambda job: work(directory, job)).dump(self._node.world.clock.monotonic_ms())

    async def _job(self, request: dict[str, Any]) -> dict[str, Any]:
        del request
        return self._jobs.progress()

    async def _content(self, request: dict[str, Any]) -> dict[str, Any]:
        del request
        return {"storage_groups": await self._contents.digests()}

    async def close(self) -> None:
        await self._jobs.close()
