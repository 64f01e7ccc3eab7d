"""A store's cache of latest points.

Writes invalidate nothing: each entry describes an immutable file or records the versions of the shards that it covers.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.limits import LATEST_CACHE_BYTES

ENTRY_BYTES = 400  # memory of an entry and its key, without arrays and strings


class LatestCache(Cache[Hashable, Any]):
    """Caches the latest points of series, of multi-device groups and of searches in older shards. Thread-safe."""

    def __init__(self, bytes_max: int = LATEST_CACHE_BYTES) -> None:
        super().__init__("last_points", bytes_max=bytes_max, grows=True)
