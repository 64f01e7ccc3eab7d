"""Lists and counts the series, devices and nodes that match a glob in the schema of one database."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import chain, groupby, islice, repeat
from operator import itemgetter

from iotdb_cluster.common.cache import Memo
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.schema.device_index import PAGE_DEVICES_MAX, DeviceIndex, DeviceIndexPage
from iotdb_cluster.schema.device_patterns import DevicePattern, Nodes, group_by_ancestor, split_series_pattern
from iotdb_cluster.schema.measurement_sets import MeasurementSet
from iotdb_cluster.schema.paths import split_device, split_path
from iotdb_cluster.schema.series_filter import NO_FILTER, SeriesFilter
from iotdb_cluster.schema.series_scan import MatchedSeries, SchemaSeriesScan, SelectedSet


class SchemaSelection:
    """The series, devices and nodes of a database that match a pattern and a filter. Lists are sorted by path."""

    def __init__(
        self, database: str, index: DeviceIndex, nodes: Nodes, series_filter: SeriesFilter = NO_FILTER
    ) -> None:
        self._database = database
        self._index = index
        self._nodes = nodes
        self._series_filter = series_filter

    def _scan(self, series_filter: SeriesFilter) -> SchemaSeriesScan:
        return SchemaSeriesScan(self._index, *split_series_pattern(self._nodes), series_filter)

    # --- series -------------------------------------------------------------------------------------------------------

    def series(self, limit: int | None = None) -> Iterator[MatchedSeries]:
        """Yield (path, declaration, whether it matched by alias) for each matching series."""
        return islice(self._scan(self._series_filter).series(), limit)

    def sets(self) -> list[SelectedSet]:
        """Return the matching series, grouped by measurement set."""
        return self._scan(self._series_filter).sets()

    def count(self) -> int:
        """Return the number of matching series."""
        return self._scan(self._series_filter).count()

    def count_by_level(self, level: int) -> dict[str, int]:
        """Return for each path of `level` + 1 nodes (root is level 0) the number of series at and below it."""
        return dict(self._scan(self._series_filter).count_by_level(level))

    # --- devices ------------------------------------------------------------------------------------------------------

    def _device_pages(self) -> Iterator[DeviceIndexPage]:
        substring = self._series_filter.named
        for page in self._index.scan(DevicePattern.of(self._nodes)):
            visible = page.take(self._series_filter.visible_indexes(page.paths))
            yield visible.where([substring in path for path in visible.paths]) if substring else visible

    def devices(self, limit: int | None = None) -> list[tuple[str, bool, str | None]]:
        """Return (path, whether it is aligned, its template) of the matching devices."""
        templates = Memo(MeasurementSet.template)
        devices = chain.from_iterable(zip(page.paths, page.sets, strict=True) for page in self._device_pages())
        return [
            (path, bool(measurements.aligned), templates[measurements]) for path, measurements in islice(devices, limit)
        ]

    def count_devices(self) -> int:
        return sum(len(page.paths) for page in self._device_pages())

    # --- nodes --------------------------------------------------------------------------------------------------------

    def nodes(self, limit: int | None = None) -> list[tuple[str, str]]:
        """Return (path, TIMESERIES, DEVICE or INTERNAL) of the matching nodes below the database."""
        return list(islice(self._visible_nodes(), limit))

    def _visible_nodes(self) -> Iterator[tuple[str, str]]:
        series = (
            (path, False) for path, _, _ in self._scan(SeriesFilter(aliases=self._series_filter.aliases)).series()
        )
        merged = heapq.merge(series, zip(self._inner_nodes(), repeat(True)))
        nodes = (next(same) for _, same in groupby(merged, itemgetter(0)))  # an inner node can also be a series
        while batch := list(islice(nodes, PAGE_DEVICES_MAX)):
            for path, is_inner in map(
                batch.__getitem__, self._series_filter.visible_indexes([path for path, _ in batch])
            ):
                if self._series_filter.named in path:
                    kind = "TIMESERIES" if not is_inner else "DEVICE" if self._index.get(path)[0].items else "INTERNAL"
                    yield path, kind

    def _inner_nodes(self) -> list[str]:
        """Return the matching nodes below the database that have children."""
        nodes: dict[str, None] = {}
        for page in self._index.scan(DevicePattern.of(self._nodes, below=True)):
            if None not in self._nodes:
                nodes.update((path, None) for path, _, _ in group_by_ancestor(page.paths, len(self._nodes)))
                continue
            for path in page.paths:
                ancestor = path
                while ancestor not in nodes and len(ancestor) > len(self._database):
                    nodes[ancestor] = None
                    ancestor = split_device(ancestor)[0]
        paths = sorted(path for path in nodes if len(path) > len(self._database))
        if None not in self._nodes:
            return paths
        return [paths[position] for position in DevicePattern.of(self._nodes).positions(paths)]

    def count_nodes(self, level: int) -> int:
        """Count the nodes at a level that match or have a matching descendant. Only matches below the database count.

        For a level within the database's own path, the result is therefore 1 or 0.
        """
        if self._series_filter.readable is not None:
            return len(_ancestors([path for path, _ in self.nodes()], level))
        ancestors = _ancestors(self._inner_nodes(), level)
        leaves: dict[str, tuple[tuple[str, object], ...]] = {}  # series of this level, by device
        for page, matched in self._scan(SeriesFilter(aliases=self._series_filter.aliases)).pages():
            for path, length, span in group_by_ancestor(page.paths, level + 1):
                if length > level:
                    ancestors.add(path)
                elif length == level:
                    leaves[path] = matched[span.start].items
        duplicates = 0  # series that are also inner nodes
        for path in ancestors if leaves else ():
            interruption_point()
            device = ".".join(split_path(path)[:-1])
            duplicates += any(f"{device}.{name}" == path for name, _ in leaves.get(device, ()))
        return len(ancestors) + sum(map(len, leaves.values())) - duplicates


def _ancestors(paths: list[str], level: int) -> set[str]:
    return {path for path, length, _ in group_by_ancestor(paths, level + 1) if length > level}
