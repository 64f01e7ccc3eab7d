"""Finds the series that match a pattern, testing devices page by page and each measurement set only once."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import compress
from operator import attrgetter

from iotdb_cluster.common.cache import Memo
from iotdb_cluster.schema.device_index import ALL_DEVICES, DeviceIndex, DeviceIndexPage, Span
from iotdb_cluster.schema.device_patterns import ANY_NAME, DevicePattern, NamePattern, group_by_ancestor
from iotdb_cluster.schema.measurement_sets import LabelSet, MeasurementSet
from iotdb_cluster.schema.series_declaration import SeriesDeclaration
from iotdb_cluster.schema.series_filter import NO_FILTER, AliasMatching, SeriesFilter, granted_series

type Measurements = tuple[tuple[str, SeriesDeclaration], ...]  # sorted by name
type SelectedSet = tuple[list[str], Measurements]  # sorted devices, and the measurements that each of them has
# path, declaration with labels, whether it matched by alias
type MatchedSeries = tuple[str, SeriesDeclaration, bool]

_ITEMS = attrgetter("items")


class MatchedMeasurements:
    """The matching measurements of a device. Within a scan, equal content is one object, hashed by identity."""

    __slots__ = ("items",)

    def __init__(self, items: Measurements) -> None:
        self.items = items


class SchemaSeriesScan:
    """Finds the series that match a device pattern, a measurement pattern and a filter.

    The device index must not change during the scan.
    """

    def __init__(
        self,
        index: DeviceIndex,
        devices: DevicePattern,
        names: NamePattern,
        series_filter: SeriesFilter = NO_FILTER,
        *,
        nodes_hide_aliases: bool = False,
    ) -> None:
        """Prepare a scan of the device index.

        With `nodes_hide_aliases`, as in 0.12, an alias does not match if the device has an inner node of that name.
        """
        self._index = index
        self._devices = devices
        self._names = names
        self._series_filter = series_filter
        self._nodes_hide_aliases = nodes_hide_aliases
        needed = AliasMatching.ALL if names.literal is None else AliasMatching.WRITTEN
        self._by_alias = series_filter.aliases >= needed
        self._interned: Memo[Measurements, MatchedMeasurements] = Memo(MatchedMeasurements)

    def pages(self, span: Span = ALL_DEVICES) -> Iterator[tuple[DeviceIndexPage, list[MatchedMeasurements]]]:
        """Yield the devices that have matching series, in order, with those series."""
        series_filter, by_set = self._series_filter, Memo(self._match)
        containing, permitted = Memo(self._filter_by_name), Memo(self._filter_granted)
        predicate = None if self._names == ANY_NAME else lambda shared: by_set[shared].items
        tests_devices = self._nodes_hide_aliases or series_filter.named
        by_set_only = not tests_devices and series_filter.readable is None and series_filter.tag is None
        for page in self._index.scan(self._devices, span, predicate):
            if by_set_only and page.sets.count(page.sets[0]) == len(page.sets):  # devices of one model
                if by_set[page.sets[0]].items:
                    yield page, [by_set[page.sets[0]]] * len(page.sets)
                continue
            matched = list(map(by_set.__getitem__, page.sets))
            if self._nodes_hide_aliases and any(measurements.aliases for measurements in set(page.sets)):
                matched = list(map(self._drop_hidden_alias, page.paths, matched))
            if series_filter.readable is not None:
                matched = self._filter_readable(page.paths, matched, permitted)
            if series_filter.tag is not None:
                matched = list(map(self._filter_by_tag, matched, page.labels))
            if series_filter.named:
                matched = self._filter_by_path(page.paths, matched, containing)
            items = list(map(_ITEMS, matched))
            if all(items):
                yield page, matched
            elif any(items):
                yield page.where(items), list(compress(matched, items))

    def has_rejected(self, series_filter: SeriesFilter) -> bool:
        """Return whether any matching series has a type or template that the given filter rejects."""
        accepts = Memo(series_filter.accepts_declaration).__getitem__

        def rejects(shared: MeasurementSet) -> bool:
            if all(map(accepts, shared.items.values())):
                return False
            return not all(accepts(declaration) for _, declaration in self._match(shared).items)

        rejected = Memo(rejects)
        pages = self._index.scan(self._devices, predicate=rejected.__getitem__)
        return any(any(map(rejected.__getitem__, page.sets)) for page in pages)

    def _match(self, measurements: MeasurementSet) -> MatchedMeasurements:
        names, literal = self._names, self._names.literal
        if literal is not None:
            name = measurements.real_name(literal) if self._by_alias else literal
            items = [(name, measurements.items[name])] if name is not None and name in measurements.items else []
        elif names == ANY_NAME:
            items = sorted(measurements.items.items())
        else:
            items = sorted(
                (name, declaration)
                for name, declaration in measurements.items.items()
                if names.matches(name)
                or (self._by_alias and declaration.alias is not None and names.matches(declaration.alias))
            )
        if self._series_filter.type or self._series_filter.template is not None:
            items = [item for item in items if self._series_filter.accepts_declaration(item[1])]
        return self._interned[tuple(items)]

    def _narrow(self, matched: MatchedMeasurements, keep: Callable[[str], bool]) -> MatchedMeasurements:
        return self._interned[tuple([item for item in matched.items if keep(item[0])])]

    def _drop_hidden_alias(self, device: str, matched: MatchedMeasurements) -> MatchedMeasurements:
        literal = self._names.literal
        by_alias = literal is not None and matched.items and matched.items[0][0] != literal
        return self._interned[()] if by_alias and self._index.has_children(f"{device}.{literal}") else matched

    def _filter_readable(
        self,
        paths: list[str],
        matched: list[MatchedMeasurements],
        permitted: Memo[tuple[MatchedMeasurements, tuple[NamePattern, ...]], MatchedMeasurements],
    ) -> list[MatchedMeasurements]:
        granted: list[tuple[NamePattern, ...]] = [()] * len(paths)
        for devices, names in map(granted_series, self._series_filter.readable or ()):
            positions = devices.positions(paths)
            if names == ANY_NAME and len(positions) == len(paths):
                return matched
            for position in positions:
                granted[position] += (names,)
        return list(map(permitted.__getitem__, zip(matched, granted, strict=True)))

    def _filter_granted(self, key: tuple[MatchedMeasurements, tuple[NamePattern, ...]]) -> MatchedMeasurements:
        matched, granted = key
        if ANY_NAME in granted:
            return matched
        return self._narrow(matched, lambda name: any(names.matches(name) for names in granted))

    def _filter_by_tag(self, matched: MatchedMeasurements, labels: LabelSet) -> MatchedMeasurements:
        accepted = {pair for pair in set(labels.items.values()) if self._series_filter.accepts_tags(pair[0])}
        if not accepted:
            return self._interned[()]
        return self._narrow(matched, lambda name: labels.items.get(name) in accepted)

    def _filter_by_path(
        self,
        paths: list[str],
        matched: list[MatchedMeasurements],
        containing: Memo[MatchedMeasurements, MatchedMeasurements],
    ) -> list[MatchedMeasurements]:
        text = self._series_filter.named
        heads = tuple(text[:index] for index, character in enumerate(text) if character == ".")

        def narrow(device: str, measurements: MatchedMeasurements) -> MatchedMeasurements:
            if text in device:
                return measurements
            if device.endswith(heads):  # the text may span the dot before the measurement
                return self._narrow(measurements, lambda name: text in f"{device}.{name}")
            return containing[measurements]

        return list(map(narrow, paths, matched))

    def _filter_by_name(self, matched: MatchedMeasurements) -> MatchedMeasurements:
        return self._narrow(matched, lambda name: self._series_filter.named in name)

    def series(self) -> Iterator[MatchedSeries]:
        """Yield the matching series in the order of their paths."""
        # The series of a device and of the devices below it interleave; each sorts after its device's own path.
        heap: list[tuple[MatchedSeries, Iterator[MatchedSeries]]] = []
        for page, matched in self.pages():
            for device, labels, measurements in zip(page.paths, page.labels, matched, strict=True):
                yield from _drain(heap, device)
                remaining = self._series_of(device, labels, measurements)
                heapq.heappush(heap, (next(remaining), remaining))
        yield from _drain(heap, None)

    def _series_of(self, device: str, labels: LabelSet, matched: MatchedMeasurements) -> Iterator[MatchedSeries]:
        for name, declaration in matched.items:
            by_alias = declaration.alias is not None and not self._names.matches(name)
            yield f"{device}.{name}", declaration.with_labels(labels.items.get(name)), by_alias

    def sets(self) -> list[SelectedSet]:
        """Return the matching series as (devices, their common measurements), ordered by each group's first device."""
        devices: Memo[MatchedMeasurements, list[str]] = Memo(lambda _: [])
        for page, matched in self.pages():
            if matched.count(matched[0]) == len(matched):
                devices[matched[0]] += page.paths
            else:
                for path, measurements in zip(page.paths, matched, strict=True):
                    devices[measurements].append(path)
        return [(paths, measurements.items) for measurements, paths in devices.items()]

    def count(self) -> int:
        if self._names == ANY_NAME and self._series_filter == SeriesFilter(aliases=self._series_filter.aliases):
            return sum(_count_series(page.sets) for page in self._index.scan(self._devices))
        return sum(_count_series(matched) for _, matched in self.pages())

    def count_by_level(self, level: int) -> Counter[str]:
        """Return for each path of `level` + 1 nodes the number of series at and below it."""
        counts: Counter[str] = Counter()
        for page, matched in self.pages():
            for ancestor, length, span in group_by_ancestor(page.paths, level + 1):
                if length > level:
                    counts[ancestor] += _count_series(matched[span])
                elif length == level:
                    counts.update([f"{ancestor}.{name}" for name, _ in matched[span.start].items])
        return counts


def _count_series(devices: Iterable[MatchedMeasurements | MeasurementSet]) -> int:
    return sum(map(len, map(_ITEMS, devices)))


def _drain(heap: list[tuple[MatchedSeries, Iterator[MatchedSeries]]], before: str | None) -> Iterator[MatchedSeries]:
    """Pop and yield the heap's series whose paths sort before `before`, or all of them if it is None."""
    while heap and (before is None or heap[0][0][0] < before):
        series, remaining = heap[0]
        yield series
        following = next(remaining, None)
        if following is None:
            heapq.heappop(heap)
        else:
            heapq.heapreplace(heap, (following, remaining))
