"""What compaction has observed of the writes to a shard. It is kept in memory, so a restart begins every wait again."""

from __future__ import annotations

import math
from dataclasses import dataclass

from iotdb_cluster.storage.types import Position

GROWTH_SHARE_MIN = 1 / 256  # of a shard's bytes; less is a trickle of late rows


@dataclass(slots=True)
class ShardActivity:
    """When a shard was last seen to change and to grow, on a monotonic clock, and how often it was consolidated."""

    consolidations: int  # merges of all its files; a shard that was loaded from disk starts at 1
    changed_ms: float = math.inf  # by a write or a deletion
    idle_since_ms: float = math.inf  # infinite while it has rows in memory
    grown_ms: float = -math.inf
    due_ms: float = math.inf  # when a wait ends that the last search for work has found
    was_separated: bool = False  # it has been moved out of shared files because of its size
    _position: Position | None = None
    _file_bytes: int = 0

    @property
    def is_observed(self) -> bool:
        """Whether a search for work has examined the shard."""
        return self._position is not None

    def observe(self, now_ms: float, position: Position, file_bytes: int, *, has_unflushed_rows: bool) -> None:
        """Record the state of the shard at the beginning of a search for work."""
        if position != self._position:
            self.changed_ms = now_ms
        if has_unflushed_rows:
            self.idle_since_ms = math.inf
        elif position != self._position or self.idle_since_ms == math.inf:
            self.idle_since_ms = now_ms
        if file_bytes - self._file_bytes >= GROWTH_SHARE_MIN * file_bytes:
            self.grown_ms = now_ms
        self._position = position
        self._file_bytes = file_bytes
        self.due_ms = math.inf

    def has_reached(self, moment_ms: float, now_ms: float) -> bool:
        """Return whether a moment has come. If not, the shard is examined again at that time."""
        if now_ms < moment_ms:
            self.due_ms = min(self.due_ms, moment_ms)
        return now_ms >= moment_ms

    def is_idle_for(self, wait_ms: float, now_ms: float) -> bool:
        return self.has_reached(self.idle_since_ms + wait_ms, now_ms)
