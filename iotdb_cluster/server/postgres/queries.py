"""Passes the queries of a session to the node's coordinator."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import tzinfo
from typing import TYPE_CHECKING, NamedTuple

from iotdb_cluster.cluster.transport.messages import SignalBackend
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.postgres.queries import BackendActivity, BoundParameter, PostgresSession, QueryDescription
from iotdb_cluster.coordinator.assembly import Coordinator
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.rpc.clients.service import ClientService
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.tasks import Tasks
from iotdb_cluster.server.postgres.channel import ClientChannel
from iotdb_cluster.server.postgres.commands import RunQuery

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.table_queries.arrow_results import ArrowResult


class QueryEnvironment(NamedTuple):
    """The state of a session at the time when a query was submitted."""

    session: PostgresSession
    zone: tzinfo
    timeout_ms: int


class PipelinedIndexes:
    """Passes the read indexes of a Parse on to the next query, if the client had sent that before they were requested.

    Drivers send Parse and Execute together, and would otherwise wait twice for the leaders.
    """

    def __init__(self, channel: ClientChannel) -> None:
        self._channel = channel
        self._indexes: ReadIndexes | None = None
        self._received_bytes = 0

    def keep(self, indexes: ReadIndexes) -> None:
        """Keep new indexes, none of which has been requested yet."""
        self._indexes = indexes
        self._received_bytes = self._channel.received_bytes

    def take(self) -> ReadIndexes | None:
        indexes, self._indexes = self._indexes, None
        return indexes if self._received_bytes == self._channel.received_bytes else None


@dataclass(frozen=True, slots=True)
class SessionQueries:
    """The coordinator as one session uses it. Queries get the privileges, budgets and process list of table queries."""

    coordinator: Coordinator
    session: Session
    activity: BackendActivity
    closing_tasks: Tasks
    server_start_ms: int
    pipelined: PipelinedIndexes
    is_port_read_only: bool

    @property
    def clients(self) -> ClientService:
        return self.coordinator.port.service

    def _call(self, text: str, environment: QueryEnvironment, rows: int) -> StatementCall:
        self.session.require_open()
        query_id = self.clients.next_query_id()
        return StatementCall(
            self.session, text, environment.zone, rows, environment.timeout_ms, query_id, self.pipelined.take()
        )

    async def describe(
        self, query: RunQuery, environment: QueryEnvironment, oids: Sequence[int] = ()
    ) -> QueryDescription:
        indexes = self.coordinator.queries.new_indexes()
        call = replace(self._call(query.text, environment, 1), indexes=indexes)
        self.pipelined.keep(indexes)
        indexes.request_all()
        with _offsets_in_message(query):
            return await self.coordinator.table_queries.describe(call, environment.session, oids)

    async def execute(
        self, query: RunQuery, environment: QueryEnvironment, parameters: Sequence[BoundParameter], batch_rows: int
    ) -> ArrowResult:
        call = self._call(query.text, environment, batch_rows)
        with _offsets_in_message(query):
            return await self.coordinator.table_queries.execute_postgres(call, environment.session, parameters)

    def close(self, result: ArrowResult) -> None:
        """Close a result on a separate task, which a cancel request cannot interrupt."""
        self.closing_tasks.start(result.close())

    async def sleep(self, seconds: float, environment: QueryEnvironment) -> None:
        """Wait as a query, which is listed, can be killed and times out."""
        call = self._call(self.activity.query, environment, 1)
        await self.coordinator.queries.compute(call, lambda _: asyncio.sleep(seconds))

    async def signal(self, function: str, pid: int) -> bool:
        """Run pg_cancel_backend or pg_terminate_backend, and record it in the audit log."""
        session, coordinator = self.session, self.coordinator
        delivery = coordinator.backends.signal(SignalBackend(pid, 0, session.user, function == "pg_terminate_backend"))
        return await coordinator.audit.run_operation(session.user, session.client, function, {"pid": pid}, delivery)


@contextmanager
def _offsets_in_message(query: RunQuery) -> Iterator[None]:
    """Make the offset of an error in a query relative to the message that contains the query."""
    try:
        yield
    except CallerError as error:
        error.offset = None if error.offset is None or query.offset is None else query.offset + error.offset
        raise
