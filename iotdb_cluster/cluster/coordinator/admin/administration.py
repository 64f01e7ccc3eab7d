"""Administrative statements: configuration, read-only mode, tracing, killing queries, snapshots of the schema.

They apply to the whole cluster, whichever node receives them; LOAD CONFIGURATION without -GLOBAL is the exception.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any

from iotdb_cluster.cluster.coordinator.admin.activity import Activity
from iotdb_cluster.cluster.coordinator.admin.cluster_wide import call_members
from iotdb_cluster.cluster.coordinator.admin.reloading import Reloading
from iotdb_cluster.cluster.coordinator.read.queries import Queries
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, Method, Question, messages
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import commands
from iotdb_cluster.query.functions.registry import FUNCTIONS
from iotdb_cluster.rpc.handler import Done
from iotdb_cluster.sql.ast.statements import (
    CreateFunction,
    CreateSnapshot,
    CreateTrigger,
    DropFunction,
    DropTrigger,
    Kill,
    LoadConfiguration,
    LoadFiles,
    LoadTimeseries,
    MoveFile,
    RemoveFile,
    SetSystemMode,
    StartTrigger,
    Statement,
    StopTrigger,
    Tracing,
)

logger = logging.getLogger(__name__)

_JAVA = "functions and triggers are Java classes, which this server cannot run"
_FILES = "this server does not store TsFiles; use inserts"
# Statements that are refused with 703, and the reason.
NOT_SUPPORTED: dict[type[Statement], str] = {
    CreateFunction: _JAVA,
    DropFunction: _JAVA,
    CreateTrigger: _JAVA,
    DropTrigger: _JAVA,
    StartTrigger: _JAVA,
    StopTrigger: _JAVA,
    LoadFiles: "the server does not load TsFiles; run `iotdb import FILE` or `iotdb import DIRECTORY` instead",
    RemoveFile: _FILES,
    MoveFile: _FILES,
    LoadTimeseries: "the server cannot read files on the client; import the CSV file with `iotdb import`",
}


class Administration:
    """Executes administrative statements. The caller checks the session's privileges."""

    def __init__(
        self,
        node: NodeContext,
        queries: Queries,
        activity: Activity,
        reloading: Reloading,
        snapshot: Callable[[Deadline], Awaitable[None]],
    ) -> None:
        """Register the handlers. `snapshot` checkpoints all groups of this node."""
        self._node = node
        self._queries = queries
        self._activity = activity
        self._reloading = reloading
        self._snapshot = snapshot
        self.handlers: dict[type[Statement], Callable[[Any, Deadline], Awaitable[Done | None]]] = {
            LoadConfiguration: self._load_configuration,
            SetSystemMode: self._set_mode,
            Kill: self._kill,
            Tracing: self._trace,
            CreateSnapshot: self._create_snapshot,
            **dict.fromkeys(NOT_SUPPORTED, _refuse),
        }
        node.calls.serve(messages.TRACING, self._trace_here)
        node.calls.serve(messages.SCHEMA_SNAPSHOT, self._snapshot_here)

    async def _everywhere(self, method: Method[Question, None], question: Question, deadline: Deadline) -> None:
        """Call all registered nodes."""
        await self._node.meta.barrier(deadline)
        members = [node for node in self._node.meta.state.nodes if node.registered]
        await call_members(self._node, members, method, question, deadline)

    async def _load_configuration(self, statement: LoadConfiguration, deadline: Deadline) -> Done:
        return Done(await self._reloading.load(statement.cluster_wide, deadline))

    async def _set_mode(self, statement: SetSystemMode, deadline: Deadline) -> None:
        await self._node.meta.propose(lambda request: commands.set_system_mode(request, statement.read_only), deadline)
        await self._node.meta.settle(deadline)

    async def _kill(self, statement: Kill, deadline: Deadline) -> None:
        await self._activity.kill(statement.query_id, deadline)

    async def _trace(self, statement: Tracing, deadline: Deadline) -> None:
        await self._everywhere(messages.TRACING, messages.Tracing(statement.on), deadline)

    async def _trace_here(self, asked: messages.Tracing, _: Deadline) -> None:
        self._queries.tracing = asked.on
        logger.info("tracing of queries is %s", "on" if asked.on else "off")

    async def _create_snapshot(self, _: CreateSnapshot, deadline: Deadline) -> None:
        await self._everywhere(messages.SCHEMA_SNAPSHOT, None, deadline)

    async def _snapshot_here(self, _: None, deadline: Deadline) -> None:
        await self._snapshot(deadline)


async def _refuse(statement: Statement, deadline: Deadline) -> None:
    """Reject an unsupported statement with 703 and the reason, or with 411 if it drops a built-in function."""
    del deadline
    name = statement.operation.replace("_", " ")
    if isinstance(statement, DropFunction) and statement.name.upper() in FUNCTIONS:
        raise CallerError(
            Status.QUERY_PROCESS_ERROR, f"Built-in function {statement.name.upper()} can not be deregistered."
        )
    raise CallerError(Status.UNSUPPORTED_OPERATION, f"{name} is not supported: {NOT_SUPPORTED[type(statement)]}")
