"""Determines and checks the paths that a user must be permitted to read for a query."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.grouped_privileges import no_grouped_permission
from iotdb_cluster.auth.privileges import no_permission
from iotdb_cluster.coordinator.read.statement_reads import StatementReads
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.query.devices.sets import DeviceSelection
from iotdb_cluster.query.planner.choice import dialect_for
from iotdb_cluster.query.requests import (
    IsTag,
    ListQueries,
    ListStatements,
    MatchSeries,
    MatchSets,
    OpenScan,
    PointRequest,
    Request,
    SeriesInfo,
)
from iotdb_cluster.runtime.turns import paced
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import ROOT, SeriesFilter, split_path
from iotdb_cluster.sql.ast.queries import Explain, Query
from iotdb_cluster.sql.ast.statements import Statement


class VisibleSchema:
    """Runs the requests of one statement for a user who may read only the series that `readable` matches.

    The statement is SHOW TIMESERIES of the 0.12 dialect. Other listings send the readable patterns to the data groups.
    The reads of this statement do not apply them.
    """

    def __init__(self, reads: StatementReads, readable: tuple[str, ...]) -> None:
        self._reads = reads
        self._choice = SeriesFilter(readable=readable)

    async def execute(self, request: Request) -> Any:
        """Run a schema request as if only the readable series existed."""
        match request:
            case MatchSeries(exact=False):
                return [(await self._visible_series(pattern))[: request.limit] for pattern in request.patterns]
            case IsTag():
                return any(key == request.key for series in await self._visible_series(ROOT) for key, _ in series.tags)
        return await self._reads.execute(request)

    async def _visible_series(self, pattern: str) -> list[SeriesInfo]:
        (matches,) = await self._reads.execute(MatchSeries((pattern,)))
        readable = (series for series in matches if self._choice.is_readable(split_path(series.path)))
        return await self._reads.node.world.workers.run(lambda: list(readable), pool=Pool.LONG)


class QueryPrivileges:
    """Checks the read requests of one statement against the privileges in force when the statement started."""

    def __init__(self, auth: AuthState, user: str, dialect: Dialect, statement: Statement) -> None:
        statement = statement.query if isinstance(statement, Explain) else statement
        self._auth = auth
        self._user = user
        self._operation = "LAST" if statement.operation == "LAST" else "QUERY"
        self._restricted = user != auth.administrator and isinstance(statement, Query)
        self._readable_schema = None if isinstance(statement, Query) else auth.readable(user, schema=True)
        if self._restricted and isinstance(statement, Query):
            dialect = dialect_for(statement, dialect)
        self._checks_matches = self._restricted and dialect.query.denies_unreadable
        # ALIGN BY DEVICE tries each measurement on every device, so some of its patterns may well match nothing.
        self._checks_patterns = isinstance(statement, Query) and not statement.by_device

    async def execute(self, reads: StatementReads, request: Request) -> Any:
        """Run a request. Listings leave out what the user may not read."""
        if isinstance(request, ListQueries | ListStatements) and not self._auth.permits(self._user, "SHOW_NODES"):
            return []
        if self._restricted and isinstance(request, MatchSeries) and request.are_targets:
            async for path in paced(request.patterns):
                if not self._auth.permits(self._user, "INSERT", path):
                    raise no_grouped_permission("INSERT", path)
        if self._readable_schema is not None:
            return await VisibleSchema(reads, self._readable_schema).execute(request)
        return await reads.execute(request)

    def request_paths(self, request: Request) -> Sequence[str]:
        """Return the paths that the user must be permitted to read before the request runs."""
        if self._restricted and isinstance(request, OpenScan):
            return [
                f"{device}.{measurement.name}"
                for part in request.parts
                for device in part.devices
                for measurement in part.measurements
            ]
        if self._restricted and isinstance(request, PointRequest):
            # Matching has left out or denied what the user may not read; this checks the operation once for each set.
            return [
                f"{part.devices[0]}.{measurement.name}" for part in request.parts for measurement in part.measurements
            ]
        return ()

    def result_paths(self, request: Request, result: Any) -> Iterable[str]:
        """Return the paths that the user must be permitted to read before the request's result is used.

        Unmatched patterns are included, so that users without the privilege cannot learn whether a path exists.
        """
        if self._checks_matches and isinstance(request, MatchSets):
            return self._paths_of_selection(request.patterns, result)
        if not self._checks_matches or not isinstance(request, MatchSeries):
            return ()
        unmatched = [pattern for pattern, series in zip(request.patterns, result, strict=True) if not series]
        return [*(info.path for series in result for info in series), *(unmatched if self._checks_patterns else ())]

    def _paths_of_selection(self, patterns: Sequence[str], selection: DeviceSelection) -> Iterator[str]:
        """Yield the unmatched patterns, and the matched series that no grant on a whole subtree covers."""
        for pattern in patterns if self._checks_patterns else ():
            path = pattern.removesuffix(".**")  # a prefix is matched as itself and as everything below it
            if selection.matched.isdisjoint((path, f"{path}.**")):
                yield path if path in patterns else pattern
        readable = self._auth.readable(self._user, schema=False)
        subtrees = tuple(grant[:-2] for grant in readable or () if grant.endswith(".**"))
        for number, positions in selection.by_set() if readable is not None else ():
            members = selection.sets[number]
            for device in () if f"{members.database}.".startswith(subtrees) else selection.names(positions):
                if not f"{device}.".startswith(subtrees):
                    yield from (f"{device}.{measurement.name}" for measurement in members.measurements)

    def require(self, path: str) -> None:
        """Raise CallerError unless the user may read the path."""
        if not self._auth.permits(self._user, self._operation, path):
            raise no_permission(self._operation)
