"""Statements that apply to the files and caches of all nodes: FLUSH, MERGE, CLEAR CACHE."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, Method, Question, messages
from iotdb_cluster.common.cache import clear_caches
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import Node


async def call_members(
    node: NodeContext,
    members: Sequence[Node],
    method: Method[Question, object],
    question: Question,
    deadline: Deadline,
) -> None:
    """Call the members concurrently. If any call fails, raise 706 with the names of the failed members."""
    answers = await node.calls.call_each([member.id for member in members], method, question, deadline)
    failed = [
        f"{member.address.name} ({answer.message})"
        for member, answer in zip(members, answers, strict=True)
        if isinstance(answer, CallerError)
    ]
    if failed:
        raise CallerError(
            Status.NO_CONNECTION, f"failed on {', '.join(failed)}; succeeded on all other nodes, try again later"
        )


class ClusterWide:
    """Runs FLUSH, MERGE and CLEAR CACHE on all registered nodes concurrently.

    The first error is raised only after all nodes have responded.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.calls.serve(messages.CLEAR_CACHE, self._clear_caches_here)

    async def flush(self, paths: Sequence[str], deadline: Deadline) -> None:
        """Flush these databases, or all if `paths` is empty. Raises 303 if a path is not a database."""
        await self._node.meta.barrier(deadline)
        known = {group.path: group.id for group in self._node.meta.state.storage_groups()}
        missing = [path for path in paths if path not in known]
        if missing:
            raise CallerError(
                Status.METADATA_ERROR,
                f"Storage group is not set for current seriesPath: [{','.join(missing)}]",
            )
        named = sorted({known[path] for path in paths}) if paths else None
        await self._ask(messages.FLUSH, messages.Flush(named), deadline)

    async def merge(self, full: bool, deadline: Deadline) -> None:
        """Start merging files in the background."""
        await self._ask(messages.MERGE, messages.Merge(full), deadline)

    async def clear_caches(self, deadline: Deadline) -> None:
        await self._ask(messages.CLEAR_CACHE, None, deadline)

    async def _ask(self, method: Method[Question, None], question: Question, deadline: Deadline) -> None:
        for answer in await self._node.calls.call_each(self._node.registered, method, question, deadline):
            if answer is not None:
                raise answer

    async def _clear_caches_here(self, _: None, __: Deadline) -> None:
        clear_caches()
