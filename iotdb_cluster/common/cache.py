"""Bounded in-memory caches. Each has a name, under which it appears in the metrics, and CLEAR CACHE empties all.

Use `Cache` for entries that are added or invalidated explicitly, and `@cached` for a pure function. Caches that share
a name, such as one per replica, are reported as one. Never keep state here that must not be lost.

The caches of a process share one account of the node's memory budget, which `ProcessCaches` enforces.
"""

from __future__ import annotations

import functools
import itertools
import sys
import threading
import weakref
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence, Sized
from contextlib import contextmanager
from dataclasses import dataclass, replace
from random import Random
from typing import Any, Protocol

from iotdb_cluster.common.errors import check

SHRINK_ENTRIES_MAX = 4_096  # evictions of one `shrink`, which runs on the event loop
SPARED_SHARE = 0.8  # of the entries that a `scanned` cache would evict
SPARING_ENTRIES_MIN = 32  # a cache with fewer entries evicts strictly in order
# What a cached function keeps grows with its arguments, such as the columns of a row. Each call has a few items free.
ARGUMENT_ITEMS_MAX = 1 << 17
FREE_ITEMS = 8
ITEM_CHARS = 8


@dataclass(slots=True)
class CacheStatistics:
    """A cache's counters since the process started, and its current size. `bytes` is 0 if entries have no size."""

    hits: int = 0
    misses: int = 0
    evictions: int = 0
    entries: int = 0
    bytes: int = 0


class Clearable(Protocol):
    """The interface that a cache needs in order to appear in the metrics and be emptied by CLEAR CACHE."""

    @property
    def bytes(self) -> int: ...

    def __len__(self) -> int: ...

    def clear(self) -> None: ...

    def shrink(self, bytes_max: int, /) -> None:
        """Evict some entries, to get closer to `bytes_max`."""
        ...


_registry_lock = threading.Lock()
_counters: defaultdict[str, CacheStatistics] = defaultdict(CacheStatistics)
_caches: weakref.WeakValueDictionary[tuple[str, int], Clearable] = weakref.WeakValueDictionary()
_functions: list[tuple[str, functools._lru_cache_wrapper[Any]]] = []
_growth = 1
_size_factors: dict[str, int] = {}
_essential_names: set[str] = set()


def grown(bytes_max: int) -> int:
    """Scale the size of a cache on a node of 1 GiB to the memory of this process."""
    return bytes_max * _growth


def keep_longer(name: str, factor: int) -> None:
    """Let the caches of this name stay `factor` times as large as others while memory is short."""
    _size_factors[name] = factor


def mark_essential(name: str) -> None:
    """Let the caches of this name shrink last, because continuous work would at once fill them again."""
    _essential_names.add(name)


def register(name: str, cache: Clearable) -> CacheStatistics:
    """Include a cache in the metrics and in CLEAR CACHE while it exists; return the counters that it must update."""
    with _registry_lock:
        _caches[name, id(cache)] = cache
        return _counters[name]


class Cache[K: Hashable, V]:
    """A thread-safe LRU cache with a limit on its entries, its bytes or both. Values must not be None.

    If it `grows`, `bytes_max` is its limit on a node of 1 GiB, and a larger node raises it.

    Strict LRU has no hits at all when a repeated scan needs slightly more than fits. A cache that is `scanned` spares
    most of its oldest entries for another round, so its hit rate falls gradually.
    """

    __slots__ = (
        "__weakref__",
        "_bytes_max",
        "_counters",
        "_entries",
        "_entries_max",
        "_grows",
        "_lock",
        "_lottery",
        "bytes",
    )

    def __init__(
        self,
        name: str,
        *,
        entries_max: int = sys.maxsize,
        bytes_max: int = sys.maxsize,
        grows: bool = False,
        scanned: bool = False,
    ) -> None:
        check(min(entries_max, bytes_max) < sys.maxsize, "the cache %s has no limit", name)
        self._entries_max, self._bytes_max = entries_max, bytes_max
        self._grows = grows
        self._lottery = Random(0) if scanned else None  # a fixed pattern can fall into step with a scan
        self._entries: OrderedDict[K, tuple[V, int]] = OrderedDict()
        self._lock = threading.Lock()
        self.bytes = 0
        self._counters = register(name, self)

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: K) -> V | None:
        """Return the cached value for a key and mark it as recently used, or return None."""
        with self._lock:
            entry = self._entries.get(key)
            if entry is None:
                self._counters.misses += 1
                return None
            self._counters.hits += 1
            self._entries.move_to_end(key)
            return entry[0]

    def get_many(self, keys: Sequence[K]) -> list[V | None]:
        """Return the cached value or None for each key, taking the lock only once."""
        with self._lock:
            entries = list(map(self._entries.get, keys))
            for key in itertools.compress(keys, entries):
                self._entries.move_to_end(key)
            misses = entries.count(None)
            self._counters.misses += misses
            self._counters.hits += len(entries) - misses
        return [None if entry is None else entry[0] for entry in entries]

    def get_all(self, keys: Sequence[K]) -> list[V] | None:
        """Return the values of all keys. If any is missing, return None without counting a lookup."""
        with self._lock:
            entries = self._entries
            try:
                values = [entries[key][0] for key in keys]
            except KeyError:
                return None
            for key in keys:
                entries.move_to_end(key)
            self._counters.hits += len(keys)
        return values

    def peek(self, key: K) -> V | None:
        """Return the value without counting a lookup or changing the eviction order."""
        with self._lock:
            entry = self._entries.get(key)
        return None if entry is None else entry[0]

    def put(self, key: K, value: V, size: int = 0, *, evict_first: bool = False) -> None:
        """Add or replace an entry of `size` bytes. A value larger than the whole cache only removes the old entry.

        `evict_first` is for values read by a scan, which should not displace frequently used ones.
        """
        bytes_max = self._bytes_max * _growth if self._grows else self._bytes_max
        with self._lock:
            entries = self._entries
            if (old := entries.pop(key, None)) is not None:
                self.bytes -= old[1]
            if size > bytes_max:
                return
            entries[key] = (value, size)
            self.bytes += size
            if evict_first:
                entries.move_to_end(key, last=False)
            while len(entries) > self._entries_max or self.bytes > bytes_max:
                if self._lottery and not evict_first and len(entries) >= SPARING_ENTRIES_MIN:
                    while self._lottery.random() < SPARED_SHARE:
                        entries.move_to_end(next(iter(entries)))
                    entries.move_to_end(key)  # a large entry takes several rounds, in which its own turn would come
                self.bytes -= entries.popitem(last=False)[1][1]
                self._counters.evictions += 1

    def shrink(self, bytes_max: int) -> None:
        with self._lock:
            for _ in range(SHRINK_ENTRIES_MAX):
                if self.bytes <= bytes_max:
                    return
                self.bytes -= self._entries.popitem(last=False)[1][1]
                self._counters.evictions += 1

    def pop(self, key: K) -> V | None:
        """Invalidate an entry; return its value, or None."""
        with self._lock:
            entry = self._entries.pop(key, None)
            if entry is None:
                return None
            self.bytes -= entry[1]
            return entry[0]

    def clear(self) -> None:
        with self._lock:
            self._entries.clear()
            self.bytes = 0


class Memo[K: Hashable, V](dict[K, V]):
    """A dict that computes missing values, so `map(memo.__getitem__, keys)` runs Python code once per key."""

    def __init__(self, compute: Callable[[K], V]) -> None:
        self._compute = compute

    def __missing__(self, key: K) -> V:
        value = self[key] = self._compute(key)
        return value


def _argument_items(arguments: Sequence[object]) -> int:
    """Return the number of items in the longest argument. `ITEM_CHARS` characters count as one."""
    sized = (argument for argument in arguments if isinstance(argument, Sized))
    return max((len(items) // (ITEM_CHARS if isinstance(items, str | bytes) else 1) for items in sized), default=0)


def cached[V](name: str | None, entries_max: int) -> Callable[[Callable[..., V]], functools._lru_cache_wrapper[V]]:
    """Decorate a module-level function with a `functools.lru_cache`, whose hits run no Python code.

    The cache is emptied once long arguments have added `ARGUMENT_ITEMS_MAX` items. It is registered if it has a name.
    """

    def decorate(function: Callable[..., V]) -> functools._lru_cache_wrapper[V]:
        items = 0

        @functools.lru_cache(entries_max)
        @functools.wraps(function)
        def wrapper(*arguments: object, **keywords: object) -> V:
            nonlocal items
            added = max(0, _argument_items(arguments) - FREE_ITEMS)
            items += added
            if items > ARGUMENT_ITEMS_MAX:
                items = added
                with _registry_lock:
                    _clear_function(name, wrapper)
            return function(*arguments, **keywords)

        if name is not None:
            with _registry_lock:
                _functions.append((name, wrapper))
        return wrapper

    return decorate


def _clear_function(name: str | None, function: functools._lru_cache_wrapper[Any]) -> None:
    """Empty the cache of a function, and keep its counters. The caller holds the registry's lock."""
    if name is not None:
        _add_lookups(_counters[name], function.cache_info())
    function.cache_clear()


def _add_lookups(totals: CacheStatistics, info: functools._CacheInfo) -> None:
    totals.hits += info.hits
    totals.misses += info.misses
    if info.currsize == info.maxsize:  # lru_cache does not count evictions; this includes calls that raised
        totals.evictions += info.misses - info.currsize


def cache_statistics() -> dict[str, CacheStatistics]:
    """Return the statistics of all caches in this process, summed by cache name."""
    with _registry_lock:
        totals = defaultdict(CacheStatistics, {name: replace(counters) for name, counters in _counters.items()})
        for (name, _), cache in _caches.items():
            totals[name].entries += len(cache)
            totals[name].bytes += cache.bytes
        for name, function in _functions:
            info = function.cache_info()
            _add_lookups(totals[name], info)
            totals[name].entries += info.currsize
    return dict(sorted(totals.items()))


class NoCaches:
    """The caches as a simulated node sees them. It shares the process with other nodes, and must not depend on them."""

    def used_bytes(self) -> int:
        return 0

    def essential_bytes(self) -> int:
        return 0

    def shrink(self, _bytes_max: int, /) -> int:
        """Take one step towards a total size, and return the bytes evicted."""
        return 0

    def set_growth(self, _factor: int, /) -> None:
        """Set the factor by which the limits of growing caches are multiplied."""


class ProcessCaches(NoCaches):
    """All registered caches of this process, for the node that owns it."""

    def used_bytes(self) -> int:
        return sum(cache.bytes for cache in _registered())

    def essential_bytes(self) -> int:
        with _registry_lock:
            return sum(cache.bytes for (name, _), cache in _caches.items() if name in _essential_names)

    def shrink(self, bytes_max: int, /) -> int:
        """Shrink the largest cache by at most half, so that small caches keep their entries. Return the bytes freed."""
        with _registry_lock:
            caches = list(_caches.items())
        excess = sum(cache.bytes for _, cache in caches) - bytes_max
        if excess <= 0:
            return 0
        if self.essential_bytes() <= bytes_max:
            caches = [(key, cache) for key, cache in caches if key[0] not in _essential_names] or caches
        _, largest = max(caches, key=lambda item: item[1].bytes / _size_factors.get(item[0][0], 1))
        before = largest.bytes
        largest.shrink(max(before // 2, before - excess))
        return max(0, before - largest.bytes)

    def set_growth(self, factor: int, /) -> None:
        global _growth
        _growth = factor


def _registered() -> list[Clearable]:
    with _registry_lock:
        return list(_caches.values())


@contextmanager
def earlier_caches_ignored() -> Iterator[None]:
    """Leave the existing caches out of the registry meanwhile, for a node in a process that has run other nodes."""
    with _registry_lock:
        earlier = _caches.copy()
        _caches.clear()
    try:
        yield
    finally:
        with _registry_lock:
            _caches.update(earlier)


def clear_caches() -> None:
    """Empty every cache of this process. The counters keep their values."""
    with _registry_lock:
        caches = list(_caches.values())
        for name, function in _functions:
            _clear_function(name, function)
    for cache in caches:
        cache.clear()
