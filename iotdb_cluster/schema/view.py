"""Read access to a database's schema. All paths are absolute, and lists are sorted by path."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice

from iotdb_cluster.common.limits import TABLE_ATTRIBUTE_BYTES_MAX
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.schema.checkpoint import encode_schema
from iotdb_cluster.schema.device_index import PAGE_DEVICES_MAX, DeviceIndex, DeviceIndexPage
from iotdb_cluster.schema.device_patterns import (
    ANY_NODE,
    DevicePattern,
    glob_nodes,
    named_devices,
    split_prefix_pattern,
    split_series_pattern,
)
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.schema.measurement_sets import LabelSet, MeasurementSet
from iotdb_cluster.schema.paths import PathPattern, join_path, split_path
from iotdb_cluster.schema.selection import SchemaSelection
from iotdb_cluster.schema.series import Series
from iotdb_cluster.schema.series_declaration import DeclaredSeries, Pairs
from iotdb_cluster.schema.series_filter import NO_FILTER, SeriesFilter
from iotdb_cluster.schema.series_scan import MatchedMeasurements, SchemaSeriesScan, SelectedSet
from iotdb_cluster.schema.tag_index import TagIndex, TagNodes, with_nodes

CACHED_SELECTIONS_MAX = 16  # results of `select_sets` per version; each takes 8 bytes per device
CACHED_DEVICES_MIN = 32  # smaller results are not worth caching
STEP_PAGES = 4  # index pages per step of a delete, which then takes a few milliseconds
DEVICES_PER_NODE = 8  # devices that are tested against a pattern in the time that returning one series takes
UNINDEXED_DEVICES_MAX = tunable(64, tests=(0,))  # so few devices are tested for their tags without the index
DEVICES_PER_LOOKUP = 4  # devices whose tags are tested in the time that one is found through the index
SUBSTRINGS_MAX = 16  # for so few values of a tag, a page's text is searched before its paths are split
LOOKUPS_PER_PAGE = 64
FEW_LINES_MAX = 256  # of the index of tags, which are read without counting the devices that a scan would test


class SchemaView:
    """Read access to the series of one database.

    A `SchemaTree` may be read only on the thread that changes it, and a snapshot on any thread.
    """

    def __init__(self, database: str) -> None:
        self._path = database
        self._nodes = split_path(database)
        self._index = DeviceIndex()
        self._tag_index = TagIndex(database)
        self._series_count = 0
        self._tag_keys: Counter[str] = Counter()  # number of series with each tag key
        # shared with the snapshot of this version
        self._selection_cache: dict[tuple[Glob, SeriesFilter], list[SelectedSet]] = {}
        self.version = 0  # increases with each change

    @property
    def database(self) -> str:
        return self._path

    def __len__(self) -> int:
        return self._series_count

    def dump(self) -> bytes:
        """Serialize the schema for a checkpoint."""
        return encode_schema(self._path, self._index.pages())

    def all_devices(self) -> DeviceIndexPage:
        """Return all devices, sorted, with their measurements and labels."""
        columns = zip(*(page.sliced(0) for page in self._index.pages()), strict=True)
        return DeviceIndexPage(*(list(chain.from_iterable(column)) for column in columns))

    def device_count(self) -> int:
        return sum([len(page.paths) for page in self._index.pages()])

    def device_pages(self, *, with_labels: bool) -> Iterator[Sequence[str]]:
        """Yield the device paths in one or more pages, omitting those with tags or attributes unless `with_labels`."""
        for stored in self._index.pages():
            page = stored.sliced(0)
            yield page.paths if with_labels else page.where([not labels.items for labels in page.labels]).paths

    # --- named series -------------------------------------------------------------------------------------------------

    def get(self, path: str) -> Series | None:
        """Return the series with this path, or with this alias in place of the last node."""
        nodes = split_path(path)
        device = join_path(nodes[:-1])
        return _series(device, nodes[-1], *self._index.get(device))

    def resolve(self, device: str, measurements: Sequence[str]) -> list[Series | None]:
        """Return the series of these measurements (or aliases) of a device, None for each that does not exist."""
        split_path(device)
        measurement_set, labels = self._index.get(device)
        return [_series(device, name, measurement_set, labels) for name in measurements]

    def measurements(self, device: str) -> MeasurementSet:
        """Return the measurement set of a device; an empty one if there is none. Valid until the next change."""
        return self._index.get(device)[0]

    def has_devices_below(self, path: str) -> bool:
        """Return whether a device lies below this path, not counting the path itself."""
        return self._index.count_candidates(DevicePattern(path, (ANY_NODE,), True)) > 0

    def has_tag(self, key: str) -> bool:
        """Return whether any series has a tag with this key."""
        return key in self._tag_keys

    # --- devices of tables, whose attributes are those of one measurement ---------------------------------------------

    def devices_below_max(self, prefixes: Sequence[str]) -> int:
        """Return an upper bound of the number of devices at or below these paths, without reading them."""
        return sum([self._index.count_candidates(DevicePattern(prefix, (), True)) for prefix in prefixes])

    def pages_below(self, prefix: str, after: str = "") -> Iterator[DeviceIndexPage]:
        """Yield the devices at or below a path that sort after `after`."""
        return (page for _, page in self.search_devices([prefix], {}, after))

    def prepare_search(self, prefixes: Sequence[str], nodes: TagNodes) -> int:
        """Return the cost of `search_devices`, as a number of devices to test.

        If the index of tags would help and is incomplete, this builds a few milliseconds more of it.
        """
        estimate = self._tag_index.estimate_lines(nodes, self.version)
        if estimate is not None and estimate[0] <= FEW_LINES_MAX:
            return DEVICES_PER_LOOKUP * estimate[0]
        count = self.devices_below_max(prefixes)
        if not nodes or count <= UNINDEXED_DEVICES_MAX:
            return count
        if not isinstance(self, TreeSnapshot):
            self._tag_index.extend(sorted(nodes, reverse=True), self._index, self.version)  # later tags select more
        estimate = self._tag_index.estimate_lines(nodes, self.version)
        return count if estimate is None else min(count, DEVICES_PER_LOOKUP * estimate[0])

    def search_devices(
        self, prefixes: Sequence[str], nodes: TagNodes, after: str = ""
    ) -> Iterator[tuple[int, DeviceIndexPage]]:
        """Yield non-empty pages of the devices at or below the paths that have these nodes, with their path's number.

        The devices of the first path start after `after`.
        """
        nodes = {position: frozenset(wanted) for position, wanted in nodes.items()}
        indexed = None
        estimate = self._tag_index.estimate_lines(nodes, self.version)
        if estimate is not None and (
            estimate[0] <= FEW_LINES_MAX or DEVICES_PER_LOOKUP * estimate[0] <= self.devices_below_max(prefixes)
        ):
            indexed = self._tag_index.search(nodes, estimate[1], self.version)
        for number, prefix in enumerate(prefixes):
            pattern = DevicePattern(prefix, (), True)
            low = after + "\0" if after and not number else ""
            if indexed is None:
                pages = self._scan_tags(pattern, low, nodes)
            else:
                paths = [indexed[at] for at in pattern.positions(indexed) if indexed[at] >= low]
                pages = self._look_up(paths, LOOKUPS_PER_PAGE)
            yield from ((number, page) for page in pages if page.paths)

    def _scan_tags(self, pattern: DevicePattern, low: str, nodes: TagNodes) -> Iterator[DeviceIndexPage]:
        fewest = min(nodes.values(), key=len, default=())
        substrings = [f".{node}{end}" for node in fewest for end in ".\n"] if len(fewest) <= SUBSTRINGS_MAX else []
        for page in self._index.scan(pattern, (low, None), substrings=substrings):
            matching = page
            for position, wanted in nodes.items():
                matching = matching.where(with_nodes(matching.paths, len(self._nodes) + position, wanted))
            yield matching

    def _look_up(self, paths: list[str], page_size: int) -> Iterator[DeviceIndexPage]:
        """Yield those of these devices that exist."""
        for start in range(0, len(paths), page_size):
            part = paths[start : start + page_size]
            sets, labels = zip(*map(self._index.get, part), strict=True)
            yield DeviceIndexPage(part, list(sets), list(labels)).where([each.items for each in sets])

    def labels(self, device: str) -> LabelSet:
        """Return the tags and attributes of a device's series."""
        return self._index.get(device)[1]

    def measurement_names(self) -> set[str]:
        """Return the names of the measurements of all devices."""
        distinct = {measurements for page in self._index.pages() for measurements in set(page.sets)}
        return {name for measurements in distinct for name in measurements.items}

    def devices_with_attributes(self, measurement: str, keys: set[str]) -> dict[str, list[str]]:
        """Return, for each of these attribute keys, the devices whose `measurement` has that attribute."""
        devices: dict[str, list[str]] = {}
        for page in self._index.pages():
            matching = {
                labels: [key for key, _ in labels.items.get(measurement, ((), ()))[1] if key in keys]
                for labels in set(page.labels)
            }
            if any(matching.values()):
                for device, labels in zip(page.sliced(0).paths, page.labels, strict=True):
                    for key in matching[labels]:
                        devices.setdefault(key, []).append(device)
        return devices

    def attributes_of(self, device: str, measurement: str) -> dict[str, str] | None:
        """Return the attributes of a series, or None if it does not exist."""
        measurements, labels = self._index.get(device)
        return dict(labels.items.get(measurement, ((), ()))[1]) if measurement in measurements.items else None

    def changed_attributes(
        self, measurement: str, values: Mapping[str, Mapping[str, str | None]]
    ) -> tuple[dict[str, Pairs], list[str]]:
        """Compute the effect of attribute updates without applying them.

        `values` maps key and device to the new value, or to None for a removal. Returns the full new attributes of each
        device that would change, and the devices whose attributes would become too large.
        """
        changed, oversized = {}, []
        for device in dict.fromkeys(chain.from_iterable(values.values())):
            measurements, labels = self._index.get(device)
            old = labels.items.get(measurement, ((), ()))[1]
            merged = dict(old) | {key: by_device[device] for key, by_device in values.items() if device in by_device}
            new = tuple(sorted([(key, value) for key, value in merged.items() if value is not None]))
            if new != old and measurement in measurements.items:
                if len("".join(chain.from_iterable(new)).encode()) > TABLE_ATTRIBUTE_BYTES_MAX:
                    oversized.append(device)
                else:
                    changed[device] = new
        return changed, oversized

    # --- patterns of the tree dialect ---------------------------------------------------------------------------------

    def selection(self, glob: Glob, series_filter: SeriesFilter = NO_FILTER) -> SchemaSelection:
        """Return a lazy view of the matches of a glob. The schema must not change while the view is in use."""
        return SchemaSelection(self._path, self._index, glob_nodes(glob), series_filter)

    def select(self, glob: Glob, series_filter: SeriesFilter = NO_FILTER, limit: int | None = None) -> Iterator[Series]:
        """Yield at most `limit` series that match a glob and a filter."""
        for path, declaration, by_alias in self.selection(glob, series_filter).series(limit):
            yield declaration.to_series(path, by_alias)

    def select_sets(self, glob: Glob, series_filter: SeriesFilter = NO_FILTER) -> list[SelectedSet]:
        """Return the matching series in groups of (sorted devices, their common measurements and declarations).

        The declarations have no tags or attributes. The result is cached until the schema changes: do not modify it.
        """
        cache = self._selection_cache
        selected = cache.get((glob, series_filter))
        if selected is None:
            selected = self.selection(glob, series_filter).sets()
            if self.count_candidates(glob) >= CACHED_DEVICES_MIN:
                for oldest in list(cache)[: 1 - CACHED_SELECTIONS_MAX]:
                    cache.pop(oldest, None)  # another thread may have evicted it
                cache[glob, series_filter] = selected
        return selected

    def count_candidates(self, glob: Glob) -> int:
        """Return how many devices must be tested to evaluate a glob."""
        return self._index.count_candidates(split_series_pattern(glob_nodes(glob))[0])

    # --- patterns of 0.12 ---------------------------------------------------------------------------------------------

    def _scans(self, pattern: PathPattern) -> list[SchemaSeriesScan]:
        return [
            SchemaSeriesScan(self._index, devices, names, NO_FILTER, nodes_hide_aliases=True)
            for devices, names in split_prefix_pattern(pattern)
        ]

    def match(self, pattern: PathPattern, *, limit: int | None = None) -> list[Series]:
        """Return at most `limit` matching series. A literal last node also finds a series by its alias."""
        return list(islice(self.iterate(pattern), limit))

    def iterate(self, pattern: PathPattern) -> Iterator[Series]:
        """Yield the series that match a 0.12 pattern. The schema must not change during the iteration."""
        for path, declaration, by_alias in heapq.merge(*(scan.series() for scan in self._scans(pattern))):
            yield declaration.to_series(path, by_alias)

    def declared_series(self, pattern: PathPattern) -> Iterator[list[DeclaredSeries]]:
        """Yield all that is needed to create the matching series again, for a page of devices at a time."""
        return (_declared(page, matched) for scan in self._scans(pattern) for page, matched in scan.pages())

    def declared_series_of(self, patterns: Sequence[PathPattern]) -> Iterator[list[DeclaredSeries]]:
        """Yield the `declared_series` of several patterns. Named devices share a page."""
        if (devices := named_devices(patterns)) is None:
            return chain.from_iterable(map(self.declared_series, patterns))
        return (_declared(page, page.sets) for page in self._look_up(devices, PAGE_DEVICES_MAX))

    def paths_matched_by_alias(self, pattern: PathPattern) -> list[str]:
        """Return the real paths of the series that match by their alias. The last node must not be a wildcard."""
        (scan,) = self._scans(PathPattern(pattern.nodes, False, pattern.prefix_stars))
        sets = [(devices, name) for devices, ((name, _),) in scan.sets() if name != pattern.nodes[-1]]
        return sorted(f"{device}.{name}" for devices, name in sets for device in devices)

    def has_rejected(self, pattern: PathPattern, series_filter: SeriesFilter) -> bool:
        """Return whether any matching series has a type or template that the filter rejects."""
        return any(scan.has_rejected(series_filter) for scan in self._scans(pattern))

    def is_quick(self, pattern: PathPattern, budget: int) -> bool:
        """Return whether evaluating a pattern costs no more than listing about `budget` series."""
        if self._series_count <= budget:
            return True
        for devices, names in split_prefix_pattern(pattern):
            budget -= self._index.count_candidates(devices) // DEVICES_PER_NODE
            if budget < 0:
                return False
            for page in self._index.scan(devices):
                budget -= len(page.sets) if names.literal else sum([len(each.items) for each in page.sets])
        return budget >= 0

    def step_end(self, patterns: Sequence[PathPattern], low: str) -> str | None:
        """Return the device path at which one bounded step of a series deletion ends, if it starts at `low`.

        None means that the step covers all remaining devices.
        """
        if named_devices(patterns) is not None:
            return None
        scanned = [devices for pattern in patterns for devices, _ in split_prefix_pattern(pattern)]
        if sum(map(self._index.count_candidates, scanned)) <= STEP_PAGES * PAGE_DEVICES_MAX:
            return None
        lows, highs = zip(*(devices.bounds() for devices in scanned), strict=True)
        end = self._index.span_end(max(low, min(lows)), STEP_PAGES)
        return end if end is not None and end < max(highs) else None


class TreeSnapshot(SchemaView):
    """An immutable schema."""


def _declared(page: DeviceIndexPage, matched: Sequence[MatchedMeasurements | MeasurementSet]) -> list[DeclaredSeries]:
    by_set: dict[MatchedMeasurements | MeasurementSet, DeclaredSeries] = {}
    for device, measurements, labels in zip(page.paths, matched, page.labels, strict=True):
        if (series := by_set.get(measurements)) is None:
            series = by_set[measurements] = DeclaredSeries(dict(measurements.items), [], {})
        series.devices.append(device)
        if own := {name: item for name, item in labels.items.items() if name in series.measurements}:
            series.labels[device] = own
    return [series for series in by_set.values() if series.measurements]


def _series(device: str, name: str, measurements: MeasurementSet, labels: LabelSet) -> Series | None:
    real = measurements.real_name(name)
    if real is None:
        return None
    return measurements.items[real].with_labels(labels.items.get(real)).to_series(f"{device}.{real}", real != name)
