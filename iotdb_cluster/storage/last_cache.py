"""The latest point of series that were asked for it.

What is remembered of a series says from which to which write of its unit it held. Neither flush nor compaction changes
it; later writes are looked at alone, a deletion or expiry makes it void.
"""

from __future__ import annotations

import threading
from typing import NamedTuple

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import DataType
from iotdb_cluster.common.limits import LAST_CACHE_SERIES_MAX
from iotdb_cluster.storage.types import Point

POINT_BYTES = 400  # of one, with its key
TEXT_BYTES_MAX = 1_024  # longer texts are read anew: so many of them have no bound in bytes

LastKey = tuple[int, str, str, DataType]  # number of the unit in the running store, device, measurement, type


class LastPoint(NamedTuple):
    """`point` was the latest one (None: there was none) after each write from `since` to `until`."""

    since: int
    until: int
    point: Point | None


class LastCache:
    """Of one store, the least recently used leave first. For any thread."""

    def __init__(self, series_max: int = LAST_CACHE_SERIES_MAX) -> None:
        self._points = Cache[LastKey, LastPoint]("last_points", entries_max=series_max)
        self._put_lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._points)

    def get(self, key: LastKey) -> LastPoint | None:
        return self._points.get(key)

    def put(self, key: LastKey, last: LastPoint) -> None:
        """An older one never takes the place of a newer one; what ends with a long text is not remembered."""
        if last.point is not None and isinstance(last.point[1], bytes) and len(last.point[1]) > TEXT_BYTES_MAX:
            return
        with self._put_lock:
            known = self._points.peek(key)
            if known is None or known.until <= last.until:
                self._points.put(key, last, POINT_BYTES)
