"""Which paths a user must be permitted to read for a query."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from iotdb_cluster.auth import AuthState, no_permission
from iotdb_cluster.cluster.coordinator.reads import StatementReads
from iotdb_cluster.cluster.coordinator.visible_schema import VisibleSchema
from iotdb_cluster.query.requests import (
    Aggregate,
    AggregateDevices,
    Last,
    ListQueries,
    MatchSeries,
    Nearest,
    OpenScan,
    Request,
    ScanDevices,
)
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.statements import Select, Statement


class QueryPrivileges:
    """Checks the requests of one statement; `auth` is that of its beginning."""

    def __init__(self, auth: AuthState, user: str, statement: Statement) -> None:
        self._auth = auth
        self._user = user
        self._operation = "LAST" if statement.operation == "LAST" else "QUERY"
        self._restricted = user != auth.administrator and isinstance(statement, Select | Query)
        self._readable_schema = None if isinstance(statement, Select | Query) else auth.readable(user, schema=True)
        # ALIGN BY DEVICE matches all series of its devices, but reads only the selected ones.
        self._matched = self._restricted and isinstance(statement, Select) and not statement.align_by_device

    async def answer(self, reads: StatementReads, request: Request) -> Any:
        """Run a request. Listings leave out what the user may not read."""
        if isinstance(request, ListQueries) and not self._auth.permits(self._user, "SHOW_NODES"):
            return []
        if self._readable_schema is not None:
            return await VisibleSchema(reads, self._readable_schema).answer(request)
        return await reads.answer(request)

    def asked(self, request: Request) -> Sequence[str]:
        """The paths to `require` before the request is answered."""
        if self._restricted and isinstance(request, OpenScan | Aggregate | Last | Nearest):
            return [one.path for one in request.series]
        if self._restricted and isinstance(request, ScanDevices | AggregateDevices):
            # `MatchSets` has left out what the user may not read; this checks the operation on one device of each set.
            return [f"{part.devices[0]}.{one.name}" for part in request.parts for one in part.measurements]
        return ()

    def answered(self, request: Request, answer: Any) -> Sequence[str]:
        """... and before its answer is used: without the privilege, users must not learn whether a path exists."""
        if not self._matched or not isinstance(request, MatchSeries):
            return ()
        matches = zip(request.patterns, answer, strict=True)
        return [path for pattern, found in matches for path in ([one.path for one in found] or [pattern])]

    def require(self, path: str) -> None:
        """Raise CallerError unless the user may read the path."""
        if not self._auth.permits(self._user, self._operation, path):
            raise no_permission(self._operation)
