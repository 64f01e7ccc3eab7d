"""A `LogView` in memory, for tests and benchmarks."""

from __future__ import annotations

from iotdb_cluster.common.errors import check
from iotdb_cluster.raft.message import (
    Compacted,
    ConfState,
    Entries,
    HardState,
    RaftSnapshot,
    SnapshotNotReady,
    Unavailable,
)


class MemoryLog:
    """An in-memory Raft log in which every write is immediately durable."""

    def __init__(self, conf_state: ConfState | None = None) -> None:
        """Create an empty log that starts at index 1, with the members in `conf_state`."""
        self.hard_state = HardState()
        self.conf_state = conf_state if conf_state is not None else ConfState()
        self.newest_snapshot = RaftSnapshot()
        self._before = (0, 0)  # (index, term) of the entry before the first
        self._terms: list[int] = []
        self._kinds: list[int] = []
        self._data: list[bytes] = []

    def initial_state(self) -> tuple[HardState, ConfState]:
        return self.hard_state, self.conf_state

    def first_index(self) -> int:
        return self._before[0] + 1

    def last_index(self) -> int:
        return self._before[0] + len(self._terms)

    def term(self, index: int) -> int:
        offset = index - self._before[0]
        if offset < 0:
            raise Compacted(index)
        if offset > len(self._terms):
            raise Unavailable(index)
        return self._terms[offset - 1] if offset else self._before[1]

    def entries(self, low: int, high: int, bytes_max: int) -> Entries:
        if low <= self._before[0]:
            raise Compacted(low)
        check(low <= high, "entries [%d, %d)", low, high)
        if high > self.last_index() + 1:
            raise Unavailable(high)
        a, b = low - self.first_index(), high - self.first_index()
        return Entries(low, self._terms[a:b], self._kinds[a:b], self._data[a:b]).limit(bytes_max)

    def has_changes(self, low: int, high: int) -> bool:
        first = self.first_index()
        return any(self._kinds[max(0, low - first) : high - first])

    def snapshot(self) -> RaftSnapshot:
        if not self.newest_snapshot.index:
            raise SnapshotNotReady
        return self.newest_snapshot

    # --- writing ----------------------------------------------------------------------------------------------------
    def append(self, entries: Entries) -> None:
        """Replace everything from the entries' first index on; entries that are compacted already are left out."""
        if not entries.terms or entries.last < self.first_index():
            return
        entries = entries.slice(max(entries.first, self.first_index()), entries.last + 1)
        offset = entries.first - self.first_index()
        check(offset <= len(self._terms), "entries from %d leave a gap behind %d", entries.first, self.last_index())
        self._terms[offset:] = entries.terms
        self._kinds[offset:] = entries.kinds
        self._data[offset:] = entries.data

    def compact(self, index: int) -> None:
        """Discard the entries up to `index`. Raise Compacted if they are already gone."""
        if index <= self._before[0]:
            raise Compacted(index)
        check(index <= self.last_index(), "compact %d behind %d", index, self.last_index())
        term = self.term(index)
        count = index - self._before[0]
        del self._terms[:count], self._kinds[:count], self._data[:count]
        self._before = (index, term)

    def install(self, snapshot: RaftSnapshot) -> None:
        """Replace the whole log with a snapshot. Raise Compacted unless it is newer than the last snapshot."""
        if self.newest_snapshot.index >= snapshot.index:
            raise Compacted(snapshot.index)
        self.newest_snapshot = snapshot
        self.conf_state = snapshot.conf_state
        self._before = (snapshot.index, snapshot.term)
        self._terms, self._kinds, self._data = [], [], []
