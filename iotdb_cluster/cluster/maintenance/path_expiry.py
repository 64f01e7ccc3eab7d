"""Finds the time partitions in which a TTL that covers only some devices of a database would free space.

The estimates here decide only when an entry is proposed. What it deletes depends only on the TTL rules.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from iotdb_cluster.data.entries import ExpirePaths
from iotdb_cluster.meta import TtlRules
from iotdb_cluster.meta.ttl_policies import TtlPolicy
from iotdb_cluster.runtime.world import Workers
from iotdb_cluster.storage import FileInfo, ShardId, ShardReader, Store, expired_up_to

# A file is rewritten when newly expired points make up FILE_SHARE_MIN of all its points, or TTL_SHARE_MIN of its points
# under one TTL. The latter bounds the number of rewrites for a TTL with few devices.
FILE_SHARE_MIN = 0.5
TTL_SHARE_MIN = 0.75


class _Extent(NamedTuple):
    """The time range of a file's rows under one TTL, and their share of all its rows."""

    first: int
    last: int
    share: float


@dataclass(slots=True)
class PathExpiry:
    """Estimates the space that per-path TTLs would free in one database of one group."""

    policy: TtlPolicy
    _rules: TtlRules = field(init=False)
    _patterns: Mapping[int, str] = field(init=False)
    _extents: dict[str, dict[int, _Extent]] = field(default_factory=dict)  # by file path and TTL; current files only

    def __post_init__(self) -> None:
        self._rules = TtlRules.load(self.policy.rules.items())
        patterns = self._rules.patterns(self.policy.database, self.policy.ttl_ms)
        longest = self.policy.longest  # handled by an `Expire` entry
        self._patterns = {ttl: pattern for ttl, pattern in patterns.items() if ttl != longest}

    async def refresh(
        self, workers: Workers, store: Store, shards: Sequence[ShardId], valid_from: Callable[[int], int]
    ) -> None:
        """Read the indexes of new files that are old enough to hold expired points. Raises SystemFault."""
        if not self._patterns:
            return
        newest, paths = valid_from(min(self._patterns)), set()
        for shard in shards:
            if not store.is_readable(shard):
                continue
            old = {info.path for info in store.files_of(shard) if info.first_time < newest}
            paths |= old
            if unmeasured := old.difference(self._extents):
                with store.reader(shard) as reader:
                    self._extents.update(await workers.run(self._measure, reader, sorted(unmeasured)))
        self._extents = {path: self._extents[path] for path in paths}

    def _measure(self, reader: ShardReader, paths: Sequence[str]) -> dict[str, dict[int, _Extent]]:
        measured = {}
        for path in paths:
            spans = reader.device_spans(path)
            total = sum(rows for *_, rows in spans)
            extents = measured[path] = dict[int, _Extent]()
            for device, first, last, rows in spans:
                ttl = self._rules.of(device, self.policy.database, self.policy.ttl_ms)
                if ttl is not None and ttl in self._patterns:
                    extent = extents.get(ttl, _Extent(first, last, 0.0))
                    extents[ttl] = _Extent(
                        min(first, extent.first), max(last, extent.last), extent.share + rows / total
                    )
        return measured

    def due_entries(
        self, store: Store, shards: Sequence[ShardId], valid_from: Callable[[int], int]
    ) -> list[ExpirePaths]:
        """Return an entry for each TTL that would free space. `valid_from(ttl)` is the oldest timestamp to keep."""
        shard_keys: dict[int, set[int]] = {}
        for shard in shards if self._extents else ():
            for info in store.files_of(shard):
                for ttl, extent in self._extents.get(info.path, {}).items():
                    hidden = expired_up_to(info, store.tombstones_of(shard), self._patterns[ttl])
                    if _is_worth_rewriting(info, extent, valid_from(ttl) - 1, hidden):
                        shard_keys.setdefault(ttl, set()).add(shard.shard_key)
        return [
            ExpirePaths(self._patterns[ttl], valid_from(ttl), tuple(sorted(due)))
            for ttl, due in sorted(shard_keys.items())
        ]


def _is_worth_rewriting(info: FileInfo, extent: _Extent, expired: int, hidden: int | None) -> bool:
    """Return whether enough points have expired to justify rewriting a file.

    Points up to the timestamp `expired` have expired, and those up to `hidden` are already deleted.
    """
    first, last = max(extent.first, info.first_time), min(extent.last, info.last_time)  # a part of a shared file
    if first > last:
        return False
    start = first if hidden is None else max(first, hidden + 1)
    if start > min(last, expired):
        return False
    gain = (expired - start + 1) / (last - first + 1)
    return expired >= last or gain >= TTL_SHARE_MIN or gain * extent.share >= FILE_SHARE_MIN
