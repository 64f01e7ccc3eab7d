"""A store's caches of its chunk files, which never change: parsed sections and decoded pages."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from typing import Any

from iotdb_cluster.common import cache
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.limits import MIB, PAGE_CACHE_BYTES
from iotdb_cluster.common.sparse_columns import SparseColumn

SEEN_PAGES_MAX = 8_192  # keys of pages that were decoded once, some 200 bytes each
PAGE_OVERHEAD_BYTES = 400  # memory of a cache entry besides its values
NAME_BLOCKS_BYTES_MAX = 16 * MIB  # decoded blocks of device names, about 200,000 names
SUMMARIES_BYTES_MAX = 16 * MIB  # apart from the indexes, which one large aggregation must not evict
EXTENTS_BYTES_MAX = 8 * MIB  # where the rows of single devices are; see `extents`
SECTIONS_CACHE = "file_indexes"

cache.keep_longer(SECTIONS_CACHE, 8)  # a scan needs each index again for every chunk of its devices


class PageCache(cache.Cache[Hashable, Column]):
    """A cache of the decoded pages of chunk files.

    A page is cached when it is decoded for the second time. Dashboards read the same pages again, whereas a scan or a
    compaction reads each once and must not evict the others.
    """

    def __init__(self, bytes_max: int) -> None:
        super().__init__("pages", bytes_max=bytes_max, grows=True)
        self._seen = cache.Cache[Hashable, bool]("pages_seen", entries_max=SEEN_PAGES_MAX)

    def record_use(self, key: Hashable) -> bool:
        """Record a use of a page. Return True if it was used before, and is therefore worth caching."""
        if self._seen.get(key):
            return True
        self._seen.put(key, True)
        return False

    def offer(self, key: Hashable, page: Column) -> None:
        """Cache a fully decoded page, unless this is its first use."""
        if self.record_use(key):
            mask_bytes = 0 if isinstance(page, SparseColumn) or page.valid is None else len(page)
            self.put(key, page, page.nbytes + mask_bytes + PAGE_OVERHEAD_BYTES)


class FileCache:
    """A thread-safe cache of the parsed sections and decoded pages of chunk files."""

    def __init__(self, bytes_max: int, pages_bytes_max: int = PAGE_CACHE_BYTES) -> None:
        self.pages = PageCache(pages_bytes_max)
        self._sections = cache.Cache[Hashable, Any](SECTIONS_CACHE, bytes_max=bytes_max, grows=True, scanned=True)
        self.names = cache.Cache[Hashable, list[str]](
            "file_names", bytes_max=NAME_BLOCKS_BYTES_MAX, grows=True, scanned=True
        )
        self.summaries = cache.Cache[Hashable, Any](
            "file_summaries", bytes_max=SUMMARIES_BYTES_MAX, grows=True, scanned=True
        )
        self.extents = cache.Cache[Hashable, Any]("device_extents", bytes_max=EXTENTS_BYTES_MAX, grows=True)
        self.open_files: set[int] = set()  # the id() of each reader that keeps its file open
        self.identity = object()  # stands for this cache in the keys of others, without keeping it alive
        self._size_max = max(1, bytes_max)

    def get[T](self, key: Hashable, load: Callable[[], tuple[T, int]]) -> T:
        """Return a cached value, calling `load` for (value, size in bytes) on a miss."""
        value: T | None = self._sections.get(key)
        if value is None:
            value, size = load()
            self.put([(key, value)], size)
        return value

    def find(self, key: Hashable) -> Any:
        """Return a cached value, or None."""
        return self._sections.get(key)

    def evict(self, key: Hashable) -> None:
        self._sections.pop(key)

    def put(self, values: Iterable[tuple[Hashable, Any]], size: int) -> None:
        """Cache (key, value) pairs of `size` bytes each.

        A value larger than the cache evicts all others instead of being rejected, because reloading it is slow.
        """
        for key, value in values:
            self._sections.put(key, value, min(size, self._size_max))

    @property
    def bytes(self) -> int:
        """The estimated memory used by the cache, including decoded pages."""
        return self._sections.bytes + self.names.bytes + self.summaries.bytes + self.extents.bytes + self.pages.bytes
