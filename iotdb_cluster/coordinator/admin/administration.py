"""Administrative statements: configuration, read-only mode, tracing, killing queries, snapshots of the schema.

They apply to the whole cluster, whichever node receives them; only LOAD CONFIGURATION has a local form.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, PeerMethod, messages
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.admin.activity import ClusterActivity
from iotdb_cluster.coordinator.admin.cluster_wide import call_members
from iotdb_cluster.coordinator.admin.reloading import ConfigReloader
from iotdb_cluster.coordinator.read.queries import QueryExecutor
from iotdb_cluster.meta import commands
from iotdb_cluster.query.functions.registry import FUNCTIONS
from iotdb_cluster.rpc.handler import Completion
from iotdb_cluster.sql.ast import statements as st

logger = logging.getLogger(__name__)

_NO_JAVA = "functions and triggers are Java classes, which this server cannot run"
_NO_TSFILES = "this server does not store TsFiles; use inserts"
# Statements that are refused with 703, and the reason.
NOT_SUPPORTED: dict[type[st.Statement], str] = {
    st.CreateFunction: _NO_JAVA,
    st.DropFunction: _NO_JAVA,
    st.CreateTrigger: _NO_JAVA,
    st.DropTrigger: _NO_JAVA,
    st.StartTrigger: _NO_JAVA,
    st.StopTrigger: _NO_JAVA,
    st.LoadFiles: "the server does not load TsFiles; run `iotdb import FILE` or `iotdb import DIRECTORY` instead",
    st.RemoveFile: _NO_TSFILES,
    st.MoveFile: _NO_TSFILES,
    st.LoadTimeseries: "the server cannot read files on the client; import the CSV file with `iotdb import`",
}


class Administration:
    """Executes administrative statements. The caller checks the session's privileges."""

    def __init__(
        self,
        node: NodeContext,
        queries: QueryExecutor,
        activity: ClusterActivity,
        reloader: ConfigReloader,
        snapshot: Callable[[Deadline], Awaitable[None]],
    ) -> None:
        """Register the handlers. `snapshot` checkpoints all groups of this node."""
        self._node = node
        self._queries = queries
        self._activity = activity
        self._reloader = reloader
        self._snapshot = snapshot
        self.handlers: dict[type[st.Statement], Callable[[Any, Deadline], Awaitable[Completion | None]]] = {
            st.LoadConfiguration: self._load_configuration,
            st.SetSystemMode: self._set_mode,
            st.Kill: self._kill,
            st.Tracing: self._trace,
            st.CreateSnapshot: self._create_snapshot,
            **dict.fromkeys(NOT_SUPPORTED, _refuse),
        }
        node.calls.serve(messages.TRACING, self._serve_tracing)
        node.calls.serve(messages.SCHEMA_SNAPSHOT, self._serve_snapshot)

    async def _call_all_nodes[RequestT](
        self, method: PeerMethod[RequestT, None], request: RequestT, deadline: Deadline
    ) -> None:
        """Call all registered nodes."""
        await self._node.meta.barrier(deadline)
        members = [node for node in self._node.meta.state.nodes if node.registered]
        await call_members(self._node, members, method, request, deadline)

    async def _load_configuration(self, statement: st.LoadConfiguration, deadline: Deadline) -> Completion:
        return Completion(await self._reloader.load(statement, deadline))

    async def _set_mode(self, statement: st.SetSystemMode, deadline: Deadline) -> None:
        await self._node.meta.propose(commands.SetSystemMode(statement.read_only), deadline)
        await self._node.meta.settle(deadline)

    async def _kill(self, statement: st.Kill, deadline: Deadline) -> None:
        await self._activity.kill(statement.query_id, deadline)

    async def _trace(self, statement: st.Tracing, deadline: Deadline) -> None:
        await self._call_all_nodes(messages.TRACING, messages.TracingRequest(statement.on), deadline)

    async def _serve_tracing(self, request: messages.TracingRequest, _: Deadline) -> None:
        self._queries.tracing = request.on
        logger.info("tracing of queries is %s", "on" if request.on else "off")

    async def _create_snapshot(self, _: st.CreateSnapshot, deadline: Deadline) -> None:
        await self._call_all_nodes(messages.SCHEMA_SNAPSHOT, None, deadline)

    async def _serve_snapshot(self, _: None, deadline: Deadline) -> None:
        await self._snapshot(deadline)


async def _refuse(statement: st.Statement, deadline: Deadline) -> None:
    """Reject an unsupported statement with 703 and the reason, or with 411 if it drops a built-in function."""
    del deadline
    name = statement.operation.replace("_", " ")
    if isinstance(statement, st.DropFunction) and statement.name.upper() in FUNCTIONS:
        raise CallerError(
            Status.QUERY_PROCESS_ERROR, f"Built-in function {statement.name.upper()} can not be deregistered."
        )
    raise CallerError(Status.UNSUPPORTED_OPERATION, f"{name} is not supported: {NOT_SUPPORTED[type(statement)]}")
