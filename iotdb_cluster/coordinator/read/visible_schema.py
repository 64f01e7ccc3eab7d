"""Filters the results of the 0.12 dialect's SHOW TIMESERIES to the series that the user may read.

Other listings send the readable patterns to the data groups. The reads of this statement do not apply them.
"""

from __future__ import annotations

from typing import Any

from iotdb_cluster.coordinator.read.statement_reads import StatementReads
from iotdb_cluster.query.requests import IsTag, MatchSeries, Request, SeriesInfo
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import ROOT, SeriesFilter, split_path


class VisibleSchema:
    """Runs the requests of one statement for a user who may read only the series that `readable` matches."""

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
