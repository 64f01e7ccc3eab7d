"""Bounded caches for the insert decoders. They are safe to use from several threads, and are cleared when full.

Unlike `common.cache.Cache`, a lookup takes no lock and is not counted, because there may be one for every row.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from iotdb_cluster.common.cache import grown, register
from iotdb_cluster.rpc.codec.wire import Buffer

type Reader = Callable[[Buffer, int], tuple[Any, int]]
_BUCKET_MAX = 64


class ComputedCache[K, V](dict[K, V]):
    """A dict that computes missing values, so that `map(cache.__getitem__, keys)` runs no Python code for hits.

    `cost_max` is its size on a node of 1 GiB.
    """

    def __init__(
        self, compute: Callable[[K], V], cost: Callable[[K], int], cost_max: int, name: str = "insert_names"
    ) -> None:
        super().__init__()
        self._compute = compute
        self._cost_of = cost
        self._cost_max = cost_max
        self.bytes = 0
        self._counters = register(name, self)

    def clear(self) -> None:
        super().clear()
        self.bytes = 0

    def shrink(self, _bytes_max: int, /) -> None:
        self._counters.evictions += len(self)
        self.clear()

    def __missing__(self, key: K) -> V:
        cost = self._cost_of(key)
        if self.bytes + cost > self._cost_max and self.bytes + cost > grown(self._cost_max):
            self.shrink(0)
        value = self._compute(key)
        if cost <= self._cost_max:
            self.bytes += cost
            self[key] = value
        return value


def decoded_bytes(section: bytes) -> int:
    """Estimate the memory of a cached section and its decoded value. A short string takes 60 bytes as an object."""
    return 12 * len(section) + 200


class PrefixCache:
    """A cache of decoded frame sections. A section's length is unknown in advance, so its first bytes are the key."""

    def __init__(self, bytes_max: int) -> None:
        self._buckets: dict[tuple[int, bytes], list[tuple[bytes, Any]]] = {}
        self.bytes = 0
        self._bytes_max = bytes_max
        self._counters = register("insert_sections", self)

    def __len__(self) -> int:
        return len(self._buckets)

    def clear(self) -> None:
        self._buckets.clear()
        self.bytes = 0

    def shrink(self, _bytes_max: int, /) -> None:
        self._counters.evictions += len(self)
        self.clear()

    def wrap(self, tag: int, probe: int, section_bytes_max: int, read: Reader) -> Reader:
        """Return a caching version of the reader `read`. Callers must not modify the values that it returns."""
        buckets = self._buckets

        def cached(frame: Buffer, offset: int) -> tuple[Any, int]:
            key = (tag, bytes(frame[offset : offset + probe]))
            for section, value in buckets.get(key, ()):
                if frame.startswith(section, offset):
                    return value, offset + len(section)
            value, stop = read(frame, offset)
            if stop - offset <= section_bytes_max:
                self._add(key, bytes(frame[offset:stop]), value)
            return value, stop

        return cached

    def _add(self, key: tuple[int, bytes], section: bytes, value: Any) -> None:
        cost = decoded_bytes(section)
        self.bytes += cost
        if self.bytes > self._bytes_max:
            self.shrink(0)
            self.bytes = cost
        bucket = self._buckets.setdefault(key, [])
        if len(bucket) >= _BUCKET_MAX:
            del bucket[: _BUCKET_MAX // 2]
        bucket.append((section, value))
