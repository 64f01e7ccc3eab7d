"""Statements that apply to the files and caches of all nodes: FLUSH, MERGE, CLEAR CACHE."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, PeerMethod, messages
from iotdb_cluster.common.cache import clear_caches
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.meta import NodeRecord, commands

WAKE_UP_MS = 1_000


async def call_members[RequestT](
    node: NodeContext,
    members: Sequence[NodeRecord],
    method: PeerMethod[RequestT, object],
    request: RequestT,
    deadline: Deadline,
) -> None:
    """Call the members concurrently. If any call fails, raise 706 with the names of the failed members."""
    responses = await node.calls.call_each([member.id for member in members], method, request, deadline)
    failed = [
        f"{member.address.name} ({response.message})"
        for member, response in zip(members, responses, strict=True)
        if isinstance(response, CallerError)
    ]
    if failed:
        raise CallerError(
            Status.NO_CONNECTION, f"failed on {', '.join(failed)}; succeeded on all other nodes, try again later"
        )


class ClusterMaintenance:
    """Runs FLUSH, MERGE and CLEAR CACHE on all registered nodes concurrently.

    The first error is raised only after all nodes have responded.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.calls.serve(messages.CLEAR_CACHE, self._serve_clear_caches)

    async def flush(self, paths: Sequence[str], deadline: Deadline) -> None:
        """Flush these databases, or all if `paths` is empty. Raises 303 if a path is not a database."""
        await self._node.meta.barrier(deadline)
        ids_by_path = {database.path: database.id for database in self._node.meta.state.databases()}
        missing = [path for path in paths if path not in ids_by_path]
        if missing:
            raise CallerError(
                Status.METADATA_ERROR, f"Storage group is not set for current seriesPath: [{','.join(missing)}]"
            )
        database_ids = sorted({ids_by_path[path] for path in paths}) if paths else None
        await self._call_all_nodes(messages.FLUSH, messages.FlushRequest(database_ids), deadline)

    async def merge(self, full: bool, deadline: Deadline) -> None:
        """Start merging files in the background. A node that is down does its part of a full merge later."""
        node = self._node
        if full and node.meta.state.features.complete_erasure:
            await node.meta.propose(commands.BeginErasure(), deadline)
            await node.meta.barrier(deadline)
            await node.poll(node.registered, messages.ERASURE_STATUS, WAKE_UP_MS)
        else:
            await self._call_all_nodes(messages.MERGE, messages.CompactionRequest(full), deadline)

    async def clear_caches(self, deadline: Deadline) -> None:
        await self._call_all_nodes(messages.CLEAR_CACHE, None, deadline)

    async def _call_all_nodes[RequestT](
        self, method: PeerMethod[RequestT, None], request: RequestT, deadline: Deadline
    ) -> None:
        calls, nodes = self._node.calls, self._node.registered
        responses = dict(zip(nodes, await calls.call_each(nodes, method, request, deadline), strict=True))
        # The first request after a node has lost power goes to its old connection. These requests can be repeated.
        lost = [node for node in nodes if isinstance(responses[node], OutcomeUnknown) and deadline.left_ms > 0]
        responses.update(zip(lost, await calls.call_each(lost, method, request, deadline), strict=True))
        for response in responses.values():
            if response is not None:
                raise response

    async def _serve_clear_caches(self, _: None, __: Deadline) -> None:
        clear_caches()
