"""Filters the results of the 0.12 dialect's SHOW and COUNT statements to the schema that the user may read.

The current dialect sends the readable patterns to the data groups; the requests of 0.12 have no field
for them, so their results are filtered here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from iotdb_cluster.cluster.coordinator.read.statement_reads import StatementReads
from iotdb_cluster.query.requests import (
    CountNodes,
    CountSeries,
    CountSeriesByLevel,
    IsTag,
    ListStorageGroups,
    MatchChildren,
    MatchDevices,
    MatchSeries,
    Request,
    SeriesInfo,
)
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import ROOT, PathPattern, SeriesFilter, join_path, split_path

T = TypeVar("T")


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
            case MatchDevices():
                devices = await self._reads.execute(MatchDevices(request.pattern))
                return (await self._filter(devices, lambda device: self._is_visible(device.path)))[: request.limit]
            case MatchChildren():
                return await self._filter(await self._reads.execute(request), self._is_visible)
            case ListStorageGroups():
                return await self._filter(
                    await self._reads.execute(request), lambda database: self._is_visible(database.path)
                )
            case IsTag():
                return any(key == request.key for series in await self._visible_series(ROOT) for key, _ in series.tags)
            case CountSeries() | CountSeriesByLevel() | CountNodes():
                return await self._run_on_worker(_count, request, await self._visible_series(request.pattern))
        return await self._reads.execute(request)

    async def _visible_series(self, pattern: str) -> list[SeriesInfo]:
        (matches,) = await self._reads.execute(MatchSeries((pattern,)))
        return await self._filter(matches, lambda series: self._choice.is_readable(split_path(series.path)))

    def _is_visible(self, path: str) -> bool:
        return self._choice.is_visible(split_path(path))

    async def _filter(self, items: Sequence[T], keep: Callable[[T], bool]) -> list[T]:
        return await self._run_on_worker(lambda: list(filter(keep, items)))

    async def _run_on_worker(self, work: Callable[..., T], *arguments: Any) -> T:
        return await self._reads.node.world.workers.run(work, *arguments, pool=Pool.LONG)


def _count(request: CountSeries | CountSeriesByLevel | CountNodes, visible: Sequence[SeriesInfo]) -> Any:
    pattern = PathPattern.parse(request.pattern, prefix_stars=isinstance(request, CountNodes))
    paths = [nodes for series in visible if pattern.matches(nodes := split_path(series.path))]
    if isinstance(request, CountSeries):
        return len(paths)
    length = request.level + 1
    counts = Counter(join_path(nodes[:length]) for nodes in paths if len(nodes) >= length)
    if isinstance(request, CountSeriesByLevel):
        return sorted(counts.items())
    return len(counts) if length >= len(pattern.nodes) else 0
