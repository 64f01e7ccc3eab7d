"""Keeps the recent states of some shards, so that they can be read as of a log index that is only known later."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, Self

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.store import Store
from iotdb_cluster.storage.types import ShardId

STATES_MAX = 1_024  # of all shards of a history; the earliest ones are kept


class _PastState(NamedTuple):
    """A shard as it was before the entry at `end_index` changed it."""

    end_index: int
    reader: ShardReader | None


class ShardHistory:
    """A context manager that pins the state of some readable shards before each change, whichever entry makes it.

    Use it on the event loop. Its readers stay open until it ends.
    """

    def __init__(self, store: Store, shards: Iterable[ShardId]) -> None:
        self._store = store
        self._instances = {shard: number for shard in shards if (number := store.instance_id(shard)) is not None}
        self.shards = list(self._instances)
        self.last_index = INT64_MAX  # states after this log index will not be asked for, and are not kept
        self._past: dict[ShardId, list[_PastState]] = {shard: [] for shard in self.shards}
        self._current: dict[ShardId, ShardReader] = {}
        self._readers: list[ShardReader] = []

    def __enter__(self) -> Self:
        self._store.change_observers.append(self._before_change)
        return self

    def __exit__(self, *_: object) -> None:
        self._store.change_observers.remove(self._before_change)
        for reader in self._readers:
            reader.close()

    @property
    def is_full(self) -> bool:
        """Whether further states are no longer kept."""
        return len(self._readers) >= STATES_MAX

    def covers(self, shard: ShardId) -> bool:
        """Return whether a shard belongs to this history, and has not been dropped, replaced or marked as corrupt."""
        return shard in self._instances and self._store.instance_id(shard) == self._instances[shard]

    def has_changed_after(self, shard: ShardId, index: int) -> bool:
        return self._store.position(shard)[1] > index

    def reader_at(self, shard: ShardId, index: int) -> ShardReader | None:
        """Return a reader of a shard as of a log index, or None if that state is unknown.

        The replica must have applied the index, and no later one before the history began. Indexes at which the shard
        is the same get the same reader.
        """
        if not self.covers(shard):
            return None
        if not self.has_changed_after(shard, index):
            return self._pin_current(shard)
        return next((state.reader for state in self._past[shard] if state.end_index > index), None)

    def _pin_current(self, shard: ShardId) -> ShardReader | None:
        if shard not in self._current:
            try:
                self._current[shard] = self._store.reader(shard)
            except CorruptData:  # a worker has just marked it, which must not fail the entry that is being applied
                return None
            self._readers.append(self._current[shard])
        return self._current[shard]

    def _before_change(self, shard: ShardId, index: int) -> None:
        if not self.covers(shard):
            return
        if not self.is_full and not self.has_changed_after(shard, self.last_index):
            self._past[shard].append(_PastState(index, self._pin_current(shard)))
        self._current.pop(shard, None)
