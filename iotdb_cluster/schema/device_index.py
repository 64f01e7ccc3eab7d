"""The devices of a database, sorted by path, in pages that are copied on write so that snapshots are cheap."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import compress, islice
from typing import NamedTuple

from iotdb_cluster.common.cache import grown
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.schema.device_patterns import DevicePattern
from iotdb_cluster.schema.measurement_sets import NO_LABELS, NO_MEASUREMENTS, LabelSet, MeasurementSet
from iotdb_cluster.schema.packed_paths import PackedPaths

PAGE_DEVICES_MAX = 1_024  # a fuller page is split in half
UNPACKED_PAGES_MAX = 640  # per GiB of the node, for at least 320,000 devices; a larger index packs its paths
PUT_DEVICES_MAX = 32  # for more devices of one page, rebuilding the page is faster

type Span = tuple[str, str | None]  # the paths from low up to, not including, high; None: no limit
ALL_DEVICES: Span = ("", None)


class DeviceIndexPage(NamedTuple):
    """A run of devices sorted by path, as parallel lists of their paths, measurement sets and labels."""

    paths: list[str]
    sets: list[MeasurementSet]
    labels: list[LabelSet]

    def sliced(self, start: int, stop: int | None = None) -> DeviceIndexPage:
        return DeviceIndexPage(self.paths[start:stop], self.sets[start:stop], self.labels[start:stop])

    def take(self, positions: Sequence[int]) -> DeviceIndexPage:
        if isinstance(positions, range):
            return self.sliced(positions.start, positions.stop)
        paths, sets, labels = self
        return DeviceIndexPage(
            [paths[i] for i in positions], [sets[i] for i in positions], [labels[i] for i in positions]
        )

    def where(self, mask: Sequence[object]) -> DeviceIndexPage:
        return DeviceIndexPage(
            list(compress(self.paths, mask)), list(compress(self.sets, mask)), list(compress(self.labels, mask))
        )


class StoredPage(NamedTuple):
    """A page as the index holds it."""

    paths: list[str] | PackedPaths
    sets: list[MeasurementSet]
    labels: list[LabelSet]

    @classmethod
    def of(cls, page: DeviceIndexPage, page_count: int) -> StoredPage:
        """Return a page in the form that suits an index with this many pages."""
        is_packed = page_count > grown(UNPACKED_PAGES_MAX)
        return cls(PackedPaths.of(page.paths) if is_packed else page.paths, page.sets, page.labels)

    def copy(self) -> StoredPage:
        return StoredPage(self.paths.copy(), self.sets.copy(), self.labels.copy())

    def sliced(self, start: int, stop: int | None = None) -> DeviceIndexPage:
        paths = self.paths[start:stop] if isinstance(self.paths, list) else self.paths.unpack(start, stop)
        return DeviceIndexPage(paths, self.sets[start:stop], self.labels[start:stop])

    def between(self, low: str, high: str) -> DeviceIndexPage:
        """Return the devices with low <= path < high."""
        return self.sliced(bisect_left(self.paths, low), bisect_left(self.paths, high))

    def lines(self) -> str:
        """Return the paths, each followed by a line feed."""
        return "\n".join([*self.paths, ""]) if isinstance(self.paths, list) else self.paths.text


class DeviceIndex:
    """Maps the path of each device, a node with a series directly below it, to its measurements and labels."""

    def __init__(
        self, paths: Iterable[str] = (), sets: Sequence[MeasurementSet] = (), labels: Sequence[LabelSet] = ()
    ) -> None:
        """Create an index of devices with these sorted paths."""
        size = PAGE_DEVICES_MAX // 2
        unread = iter(paths)
        ranges = [slice(start, start + size) for start in range(0, len(sets) or 1, size)]
        pages = (DeviceIndexPage(list(islice(unread, size)), list(sets[each]), list(labels[each])) for each in ranges)
        self._pages = [StoredPage.of(page, len(ranges)) for page in pages]
        self._bounds = [page.paths[0] for page in self._pages[1:]]  # page i + 1 has the paths from _bounds[i] on
        self._shared = [False] * len(self._pages)  # whether each page is shared with a snapshot

    def snapshot(self) -> DeviceIndex:
        """Return a copy that later changes do not affect."""
        copy = DeviceIndex()
        self._shared = [True] * len(self._pages)
        copy._pages, copy._bounds, copy._shared = self._pages.copy(), self._bounds.copy(), self._shared.copy()
        return copy

    def get(self, path: str) -> tuple[MeasurementSet, LabelSet]:
        """Return the measurements and labels of a device; empty ones if it does not exist."""
        paths, sets, labels = self._pages[bisect_right(self._bounds, path)]
        index = bisect_left(paths, path)
        if index < len(paths) and paths[index] == path:
            return sets[index], labels[index]
        return NO_MEASUREMENTS, NO_LABELS

    def has_children(self, path: str) -> bool:
        """Return whether there is a device at or below this path."""
        return next(self.scan(DevicePattern(path, (), True)), None) is not None

    def pages(self) -> Sequence[StoredPage]:
        """Return the pages of all devices. The caller must not modify them."""
        return self._pages

    def _pages_in_range(self, low: str, high: str) -> list[StoredPage]:
        return self._pages[bisect_right(self._bounds, low) : bisect_left(self._bounds, high) + 1]

    def count_candidates(self, pattern: DevicePattern) -> int:
        """Return how many devices a scan for this pattern has to test."""
        low, high = pattern.bounds()
        pages = self._pages_in_range(low, high)
        total = sum([len(page.paths) for page in pages[:-1]])
        return total + bisect_left(pages[-1].paths, high) - bisect_left(pages[0].paths, low)

    def scan(
        self,
        pattern: DevicePattern,
        span: Span = ALL_DEVICES,
        predicate: Callable[[MeasurementSet], object] | None = None,
        substrings: Collection[str] = (),
    ) -> Iterator[DeviceIndexPage]:
        """Yield the matching devices in order, as non-empty copies of parts of pages.

        A page may be skipped if `predicate` rejects all its measurement sets, which is faster than matching paths.
        If there are `substrings`, it is also skipped unless one of its paths contains one of them.
        """
        low, high = pattern.bounds()
        low, high = max(low, span[0]), high if span[1] is None else min(high, span[1])
        for stored in self._pages_in_range(low, high):
            interruption_point()
            if predicate is not None and pattern.rest and not any(map(predicate, set(stored.sets))):
                continue
            if substrings and not any(map(stored.lines().__contains__, substrings)):
                continue
            page = stored.between(low, high)
            if positions := pattern.positions(page.paths):
                yield page if len(positions) == len(page.paths) else page.take(positions)

    def span_end(self, low: str, pages: int) -> str | None:
        """Return the exclusive end of a path range that starts at `low` and covers at most `pages` pages.

        None means that the range extends to the last device.
        """
        page_index = bisect_right(self._bounds, low) + pages - 1
        return self._bounds[page_index] if page_index < len(self._bounds) else None

    def put(self, path: str, measurements: MeasurementSet, labels: LabelSet) -> None:
        """Add or replace a device; one without measurements is removed."""
        page_index = bisect_right(self._bounds, path)
        if self._shared[page_index]:
            self._pages[page_index], self._shared[page_index] = self._pages[page_index].copy(), False
        page = self._pages[page_index]
        index = bisect_left(page.paths, path)
        if index == len(page.paths) or page.paths[index] != path:
            page.paths.insert(index, path)
            page.sets.insert(index, measurements)
            page.labels.insert(index, labels)
        else:
            page.sets[index], page.labels[index] = measurements, labels
        if measurements is NO_MEASUREMENTS:
            del page.paths[index], page.sets[index], page.labels[index]
        if not 0 < len(page.paths) <= PAGE_DEVICES_MAX:
            self._store(page_index, page.sliced(0))

    def put_scanned(self, devices: DeviceIndexPage) -> None:
        """Replace the devices of one page that `scan` has yielded, removing those without measurements."""
        if len(devices.paths) <= PUT_DEVICES_MAX:
            for device in zip(*devices, strict=True):
                self.put(*device)
            return
        page_index = bisect_right(self._bounds, devices.paths[0])
        page = self._pages[page_index].sliced(0)
        if len(page.paths) == len(devices.paths):
            page = devices
        else:
            for path, measurements, labels in zip(*devices, strict=True):
                index = bisect_left(page.paths, path)
                page.sets[index], page.labels[index] = measurements, labels
        self._store(page_index, page.where([measurements is not NO_MEASUREMENTS for measurements in page.sets]))

    def _store(self, page_index: int, page: DeviceIndexPage) -> None:
        """Replace a page; split it if it is too large and drop it if it is empty."""
        count = len(self._pages)
        self._shared[page_index] = False
        if len(page.paths) > PAGE_DEVICES_MAX:
            half = len(page.paths) // 2
            halves = page.sliced(0, half), page.sliced(half)
            self._pages[page_index : page_index + 1] = [StoredPage.of(part, count) for part in halves]
            self._shared.insert(page_index, False)
            self._bounds.insert(page_index, page.paths[half])
        elif not page.paths and self._bounds:
            del self._pages[page_index], self._shared[page_index], self._bounds[max(page_index - 1, 0)]
        else:
            self._pages[page_index] = StoredPage.of(page, count)
