"""What a store remembers of its chunk files, which never change: parsed parts, and decoded pages."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, NamedTuple, TypeVar

from iotdb_cluster.columns import Column
from iotdb_cluster.limits import PAGE_CACHE_BYTES

T = TypeVar("T")
SEEN_PAGES_MAX = 8_192  # keys of pages that were decoded once, some 200 bytes each
PAGE_OVERHEAD_BYTES = 400  # of a page's key, its array and their places


class CacheFigures(NamedTuple):
    """Lookups since the cache was made, and what it holds, roughly."""

    hits: int
    misses: int
    bytes: int


class PageCache:
    """Decoded pages, the least recently used leave first. For any thread.

    A page stays from its second decoding on: dashboards ask for the same pages again, a scan or a compaction for each
    once, and must not drive out the others.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.bytes = 0
        self._hits = self._misses = 0
        self._pages: OrderedDict[Hashable, tuple[Column, int]] = OrderedDict()
        self._seen: OrderedDict[Hashable, None] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, key: Hashable) -> Column | None:
        with self._lock:
            found = self._pages.get(key)
            if found is None:
                self._misses += 1
                return None
            self._hits += 1
            self._pages.move_to_end(key)
            return found[0]

    def figures(self) -> CacheFigures:
        return CacheFigures(self._hits, self._misses, self.bytes)

    def is_due(self, key: Hashable) -> bool:
        """Whether a page is worth decoding whole: it would stay. If not, it is from the next time on."""
        with self._lock:
            due = key in self._seen
            self._see(key)
            return due

    def _see(self, key: Hashable) -> None:
        self._seen[key] = None
        self._seen.move_to_end(key)
        if len(self._seen) > SEEN_PAGES_MAX:
            self._seen.popitem(last=False)

    def offer(self, key: Hashable, page: Column) -> None:
        """Cache a page that was decoded whole, if it was decoded before."""
        size = page.values.nbytes + (0 if page.valid is None else len(page.valid)) + PAGE_OVERHEAD_BYTES
        with self._lock:
            if key not in self._seen:
                self._see(key)
            elif key not in self._pages and size <= self._bytes_max:
                self._pages[key] = (page, size)
                self.bytes += size
                while self.bytes > self._bytes_max:
                    _, (_, freed) = self._pages.popitem(last=False)
                    self.bytes -= freed

    def clear(self) -> None:
        with self._lock:
            self._pages.clear()
            self._seen.clear()
            self.bytes = 0


class Cache:
    """Parsed parts of files, the least recently used leave first. For any thread."""

    def __init__(self, bytes_max: int, pages_bytes_max: int = PAGE_CACHE_BYTES) -> None:
        self.pages = PageCache(pages_bytes_max)
        self._bytes_max = bytes_max
        self._bytes = 0
        self._hits = self._misses = 0
        self._entries: OrderedDict[Hashable, tuple[Any, int]] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, key: Hashable, load: Callable[[], tuple[T, int]], *, passing: bool = False) -> T:
        """The cached value, or what `load` gives as (value, bytes); that is the first to leave if it is `passing`."""
        with self._lock:
            entry = self._entries.get(key)
            if entry is not None:
                self._hits += 1
                self._entries.move_to_end(key)
                found: T = entry[0]
                return found
            self._misses += 1
        value, size = load()
        self.put([(key, value)], size, passing=passing)
        return value

    def known(self, keys: Sequence[Hashable]) -> list[Any]:
        """What is cached under each key; None where nothing is."""
        found = []
        with self._lock:
            for key in keys:
                entry = self._entries.get(key)
                if entry is not None:
                    self._entries.move_to_end(key)
                found.append(None if entry is None else entry[0])
            missing = found.count(None)
            self._misses += missing
            self._hits += len(found) - missing
        return found

    def put(self, values: Iterable[tuple[Hashable, Any]], size: int, *, passing: bool = False) -> None:
        """Cache (key, value) pairs of `size` bytes each."""
        with self._lock:
            for key, value in values:
                if key not in self._entries:
                    self._entries[key] = (value, size)
                    self._bytes += size
                    if passing:
                        self._entries.move_to_end(key, last=False)
            while self._bytes > self._bytes_max and len(self._entries) > 1:
                _, (_, freed) = self._entries.popitem(last=False)
                self._bytes -= freed

    def figures(self) -> CacheFigures:
        """Without the pages."""
        return CacheFigures(self._hits, self._misses, self._bytes)

    @property
    def bytes(self) -> int:
        """What it holds, decoded pages included, roughly."""
        return self._bytes + self.pages.bytes

    def clear(self) -> None:
        with self._lock:
            self._entries.clear()
            self._bytes = 0
        self.pages.clear()
