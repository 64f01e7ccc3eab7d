"""The state of a query in the process list."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.read.into_loads import IntoLoad
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.coordinator.read.statement_statistics import RowsRead
from iotdb_cluster.coordinator.read.tracing import QueryTrace
from iotdb_cluster.query.budget import NODE_KEY, MemoryAccount
from iotdb_cluster.query.requests import RunningQuery
from iotdb_cluster.rpc.handler import Session


class Requeue(CallerError):
    """Signals that a query must release its memory and queue for `needed_bytes`.

    The client sees this error only if the query cannot be restarted.
    """

    def __init__(self, needed_bytes: int) -> None:
        super().__init__(
            Status.WRITE_PROCESS_REJECT,
            f"other queries use the memory that this one needs: retry later, or raise {NODE_KEY}",
        )
        self.needed_bytes = needed_bytes


class QueryKilled(CallerError):
    """The error of a query that KILL QUERY or its client has cancelled."""

    def __init__(self, query_id: int) -> None:
        super().__init__(Status.QUERY_PROCESS_ERROR, f"query {query_id} was killed")


@dataclass(eq=False, slots=True)
class ActiveQuery:
    """A query that is queued, is running or has an open result."""

    info: RunningQuery
    session: Session
    timeout_ms: int = 0  # applies to each execute or fetch call
    worked_ms: float = 0.0
    worked_ms_max: float = math.inf  # the account's limit for all calls together
    rows: int = 0
    fetches: int = 0  # number of fetch calls after the first rows
    killed: bool = False
    failure: CallerError | None = None  # raised by the query's next step
    scope: asyncio.Timeout | None = None  # the timeout scope of the current step
    close_result: Callable[[], None] | None = None
    around_write: Callable[[str], Awaitable[None]] | None = None  # see `StatementCall`
    load: IntoLoad | None = None
    trace: QueryTrace | None = None
    account: MemoryAccount | None = None
    indexes: ReadIndexes | None = None  # of the next attempt, if the query only reads points
    is_restartable: bool = True  # true until the query returns or writes rows
    has_written: bool = False  # SELECT INTO has stored some rows
    needed_bytes: int = 0  # memory to queue for, estimated from earlier attempts
    preemptions: int = 0
    arrived_ms: float = 0.0  # when its client began to wait for the first rows
    started_ms: float = 0.0  # when its latest attempt began, or left the queue
    cost_key: Hashable = None  # equal for the queries that are expected to cost the same
    expected_ms: float = 0.0  # how long it probably runs until its first rows; 0 if that is unknown
    is_costly: bool = False  # whether that is long, also in comparison with the other queries of its client
    is_brief: bool = False  # whether its next attempt runs on the event loop as far as it can
    rows_read: RowsRead | None = None  # None if the statistics of statements leave the query out
    idle_since_ms: float | None = None  # None during a call
    client: tuple[str, str] = field(init=False)  # the user and the host, which have one share of the query memory

    def __post_init__(self) -> None:
        self.client = self.session.user, self.session.client.rpartition(":")[0]

    @property
    def is_long(self) -> bool:
        """Whether the query is known or expected to outlast a time slice in the queue's reserve."""
        return self.is_costly or self.preemptions > 0

    @property
    def used_bytes(self) -> int:
        return 0 if self.account is None else self.account.used_bytes

    def forbid_restart(self) -> None:
        self.is_restartable = False
        if self.account is not None:
            self.account.is_tentative = False

    def cancel(self, failure: CallerError) -> None:
        """Fail the query's current and future steps, or close its result if the query is idle."""
        self.failure = self.failure or failure
        if self.scope is None:
            if self.close_result is not None:
                self.close_result()
        elif not self.scope.expired():
            self.scope.reschedule(asyncio.get_running_loop().time())

    def kill(self) -> None:
        self.killed, self.failure = True, None
        self.cancel(QueryKilled(self.info.id))

    def expire(self, idle_ms: float) -> None:
        text = f"was closed to free its memory after {idle_ms / 1000:.0f} s without a fetch: run it again"
        self.cancel(CallerError(Status.QUERY_PROCESS_ERROR, f"query {self.info.id} {text}"))

    def resume(self) -> None:
        """Withdraw a cancellation, unless it was a KILL QUERY."""
        if not self.killed:
            self.failure = None

    def check(self) -> None:
        """Raise the query's failure if it was cancelled."""
        if self.failure is not None:
            raise self.failure
