"""Lists the running queries and flushes of the whole cluster, and kills queries, from any node.

A query's id identifies the node that runs it (`limits.QUERY_IDS_PER_NODE`). Activity is not replicated, so the lists
omit nodes that do not respond in time.
"""

from __future__ import annotations

from collections.abc import Callable

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import QUERY_IDS_PER_NODE
from iotdb_cluster.query.requests import FlushTasksInfo, RunningQuery

NO_SUCH_QUERY = 714  # status code for 1.0+ clients
COLLECT_TIMEOUT_MS = 1_000  # a node that does not respond within this time is left out


def first_query_id(node: int) -> int:
    """Return the first query id of the range assigned to a node."""
    return node * QUERY_IDS_PER_NODE


def no_such_query(query_id: int | str) -> CallerError:
    """Return the error for an unknown query id: 411, with the message of IoTDB 0.12."""
    return CallerError(
        Status.QUERY_PROCESS_ERROR, f"Query Id {query_id} is not exist, please check it.", detailed_code=NO_SUCH_QUERY
    )


class ClusterActivity:
    """Collects the activity of all nodes, and reports that of this node."""

    def __init__(
        self,
        node: NodeContext,
        running: Callable[[], list[RunningQuery]],
        kill: Callable[[int | None], int],
        flushing: Callable[[], FlushTasksInfo],
    ) -> None:
        """Register the handlers. `kill` kills one local query, or all for None, and returns the number killed."""
        self._node = node
        self._running = running
        self._kill = kill
        self._flushing = flushing
        node.calls.serve(messages.ACTIVITY, self._serve_activity)
        node.calls.serve(messages.KILL_QUERY, self._serve_kill)

    # --- all nodes ----------------------------------------------------------------------------------------------------

    async def _collect(self, deadline: Deadline) -> list[messages.ActivityReport]:
        node = self._node
        responses = await node.calls.collect_responses(
            node.registered, messages.ACTIVITY, None, deadline.within(node.calls.patience_ms(COLLECT_TIMEOUT_MS))
        )
        return list(responses.values())

    async def queries(self, deadline: Deadline) -> list[RunningQuery]:
        """Return the queries of all nodes that have an open result set, sorted by id."""
        queries = [RunningQuery(*query) for activity in await self._collect(deadline) for query in activity.queries]
        return sorted(queries, key=lambda query: query.id)

    async def flush_tasks(self, deadline: Deadline) -> FlushTasksInfo:
        """Return the numbers of flush tasks, summed over all nodes."""
        counts = [activity.flush for activity in await self._collect(deadline)]
        return FlushTasksInfo(*(sum(column) for column in zip((0, 0, 0), *counts, strict=True)))

    async def kill(self, query_id: int | str | None, deadline: Deadline) -> None:
        """Kill one query or all queries of the cluster; 411 if there is none with that id."""
        if isinstance(query_id, str):
            raise no_such_query(query_id)
        nodes = self._node.registered
        if query_id is not None:
            nodes = [node for node in nodes if node == query_id // QUERY_IDS_PER_NODE]
        request, killed = messages.KillQueryRequest(query_id), 0
        for response in await self._node.calls.call_each(nodes, messages.KILL_QUERY, request, deadline):
            if isinstance(response, CallerError):
                if query_id is None and response.code == Status.NO_CONNECTION:
                    continue  # the queries of a dead node are over
                raise response
            killed += response
        if query_id is not None and not killed:
            raise no_such_query(query_id)

    # --- this node ----------------------------------------------------------------------------------------------------

    async def _serve_activity(self, _: None, __: Deadline) -> messages.ActivityReport:
        queries = [(query.start_ms, query.id, query.statement) for query in self._running()]
        flushing = self._flushing()
        return messages.ActivityReport(queries, (flushing.total, flushing.working, flushing.waiting))

    async def _serve_kill(self, request: messages.KillQueryRequest, _: Deadline) -> int:
        return self._kill(request.id)
