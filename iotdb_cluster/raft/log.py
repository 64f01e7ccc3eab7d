"""One replica's log as the core sees it: the stable part behind a `LogView`, and the tail that is not durable yet."""

from __future__ import annotations

from iotdb_cluster.common.errors import InvariantViolation, check
from iotdb_cluster.raft.message import (
    ENTRY_OVERHEAD_BYTES,
    NO_ENTRIES,
    Compacted,
    Entries,
    EntriesLost,
    LogView,
    NotInMemory,
    RaftSnapshot,
    Unavailable,
)

_FAST_MAX = 64  # single entries kept until they are applied


class RaftLog:
    """A replica's log: the durable entries in a `LogView`, followed by an unstable tail in memory.

    Invariants: applied <= applying <= committed <= last index; none of the first three ever decreases; no entry up to
    `committed` is ever replaced. With asynchronous writes only locally durable entries are applied, so that applying <
    offset.

    The tail's first entry has index `offset`; entries below `offset_in_progress` were handed to the log writer. Tails
    are copied when they are handed out, so that a later replacement does not change them under the writer.
    """

    __slots__ = (
        "_data",
        "_fast",
        "_fast_index",
        "_fast_term",
        "_kinds",
        "_terms",
        "applied",
        "applying",
        "applying_bytes",
        "applying_bytes_max",
        "applying_entries_max",
        "applying_paused",
        "committed",
        "offset",
        "offset_in_progress",
        "reading",
        "snapshot",
        "snapshot_in_progress",
        "view",
    )

    def __init__(self, view: LogView, applying_bytes_max: int, applying_entries_max: int) -> None:
        self.view = view
        self.offset = self.offset_in_progress = view.last_index() + 1
        # The tail, as three lists of equal length.
        self._terms: list[int] = []
        self._kinds: list[int] = []
        self._data: list[bytes] = []
        self._fast_index = self._fast_term = 0  # index and term of the last entry, if it came by the fast path
        self._fast: dict[int, Entries] = {}  # such entries by index, until they are applied or others are appended
        self.snapshot: RaftSnapshot | None = None  # received, not installed yet
        self.snapshot_in_progress = False  # `snapshot` was handed out, and must not be handed out again
        self.committed = self.applying = self.applied = view.first_index() - 1
        self.applying_bytes_max = applying_bytes_max
        self.applying_entries_max = applying_entries_max  # in one run
        self.applying_bytes = 0  # of the entries after `applied`, up to `applying`
        self.applying_paused = False  # a limit was reached, so no entries are handed out until some are applied
        self.reading = False  # the next entries to apply are being read from the disk

    # --- first and last entry ---------------------------------------------------------------------------------------
    @property
    def first_index(self) -> int:
        return self.view.first_index() if self.snapshot is None else self.snapshot.index + 1

    @property
    def last_index(self) -> int:
        return self.offset + len(self._terms) - 1

    def last_id(self) -> tuple[int, int]:
        """Return the (term, index) of the last entry."""
        last = self.last_index
        return self.term(last), last

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`. Raises Compacted or Unavailable."""
        if index == self._fast_index and index:
            return self._fast_term
        position = index - self.offset
        if position >= 0:
            if position >= len(self._terms):
                raise Unavailable(index)
            return self._terms[position]
        snapshot = self.snapshot
        if snapshot is not None:
            if index != snapshot.index:
                raise Compacted(index)
            return snapshot.term
        if index + 1 < self.view.first_index():
            raise Compacted(index)
        return self.view.term(index)

    def term_or_zero(self, index: int) -> int:
        try:
            return self.term(index)
        except Compacted, Unavailable:
            return 0

    def matches(self, term: int, index: int) -> bool:
        try:
            return self.term(index) == term
        except Compacted, Unavailable:
            return False

    def is_up_to_date(self, term: int, index: int) -> bool:
        """Return whether a candidate's log that ends at (term, index) is at least as up to date as this one."""
        return (term, index) >= self.last_id()

    # --- appending --------------------------------------------------------------------------------------------------
    def append_own(self, term: int, kinds: list[int], data: list[bytes]) -> int:
        """Append a leader's own entries; returns the new last index."""
        self._forget_fast()
        self._terms.extend([term] * len(data))
        self._kinds.extend(kinds)
        self._data.extend(data)
        return self.last_index

    def last_submitted(self, entries_max: int) -> int:
        """Return the last index if the fast path may append, and 0 otherwise.

        All entries must have been handed to the log writer, and fewer than `entries_max` may be unstable.
        """
        count = len(self._terms)
        last = self.offset + count - 1
        return last if count < entries_max and last < self.offset_in_progress and self.snapshot is None else 0

    def append_submitted(self, entry: Entries) -> None:
        """Append one entry and mark it as handed to the log writer, which the caller must do immediately.

        The writer must already have all earlier entries.
        """
        term, index = entry.terms[0], entry.first
        self._terms.append(term)
        self._kinds.append(entry.kinds[0])
        self._data.append(entry.data[0])
        self.offset_in_progress = index + 1
        self._fast_index, self._fast_term = index, term
        self._fast[index] = entry
        if len(self._fast) > _FAST_MAX:
            self._fast.clear()

    def _forget_fast(self) -> None:
        self._fast_index = 0
        if self._fast:
            self._fast.clear()

    def maybe_append(self, term: int, index: int, entries: Entries, commit: int) -> int | None:
        """Append a leader's entries after the entry (term, index), or return None if this log lacks that entry.

        Otherwise returns the last index up to which this log now matches the leader's.
        """
        if not self.matches(term, index):
            return None
        last_new = index + len(entries.terms)
        conflict = self._find_conflict(index + 1, entries.terms)
        if conflict:
            self.replace_from(conflict, entries if conflict == entries.first else entries.slice(conflict, last_new + 1))
        self.commit_to(min(commit, last_new))
        return last_new

    def _find_conflict(self, first: int, terms: list[int]) -> int:
        """Return the index of the first entry that is missing here or has a different term, or 0 if there is none."""
        overlap = min(self.last_index + 1 - first, len(terms))
        for position in range(overlap):
            if not self.matches(terms[position], first + position):
                return first + position
        return first + overlap if overlap < len(terms) else 0

    def replace_from(self, index: int, entries: Entries) -> None:
        """Replace everything from `index` on by `entries`."""
        position = index - self.offset
        self._forget_fast()
        check(index > self.committed, "entries from %d replace committed ones, up to %d", index, self.committed)
        check(position <= len(self._terms), "entries from %d leave a gap after %d", index, self.last_index)
        if position < 0:
            self.offset = self.offset_in_progress = index
            position = 0
        elif index < self.offset_in_progress:
            self.offset_in_progress = index
        self._terms[position:] = entries.terms
        self._kinds[position:] = entries.kinds
        self._data[position:] = entries.data

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """Return (index, term) of the last entry up to `index` whose term is at most `term`. Term 0 means unknown."""
        while index > 0:
            try:
                local_term = self.term(index)
            except Compacted, Unavailable:
                return index, 0
            if local_term <= term:
                return index, local_term
            index -= 1
        return 0, 0

    # --- the tail ---------------------------------------------------------------------------------------------------
    @property
    def has_unstable(self) -> bool:
        """Whether any entry is not durable yet, handed to the writer or not."""
        return bool(self._terms)

    @property
    def has_next_unstable(self) -> bool:
        return self.offset + len(self._terms) > self.offset_in_progress

    def next_unstable(self) -> Entries:
        """Return the entries that have not been handed to the log writer yet."""
        if self.offset + len(self._terms) == self.offset_in_progress:
            return NO_ENTRIES
        return self._tail(self.offset_in_progress, self.offset + len(self._terms))

    @property
    def next_snapshot(self) -> RaftSnapshot | None:
        return None if self.snapshot_in_progress else self.snapshot

    def accept_unstable(self) -> None:
        """Mark all unstable entries and any pending snapshot as handed to the log writer."""
        if self._terms:
            self.offset_in_progress = self.offset + len(self._terms)
        if self.snapshot is not None:
            self.snapshot_in_progress = True

    def stable_to(self, term: int, index: int) -> None:
        """Mark the log as durable up to (term, index), unless that entry has since been replaced."""
        position = index - self.offset
        if not 0 <= position < len(self._terms) or self._terms[position] != term:
            return
        check(index < self.offset_in_progress, "entry %d counts as durable, %d was not handed out", index, index)
        stable_last = self.view.last_index()
        check(index <= stable_last, "entry %d counts as durable, the stable log ends at %d", index, stable_last)
        del self._terms[: position + 1]
        del self._kinds[: position + 1]
        del self._data[: position + 1]
        self.offset = index + 1

    def stable_snapshot_to(self, index: int) -> None:
        """Record that the received snapshot at `index` is installed in the log and the state machine."""
        check(index <= self.committed, "snapshot %d is installed, commit is %d", index, self.committed)
        self.applying = max(self.applying, index)
        if self.snapshot is not None and self.snapshot.index == index:
            self.snapshot = None
            self.snapshot_in_progress = False

    def restore(self, snapshot: RaftSnapshot) -> None:
        """Replace all entries by a received snapshot."""
        check(snapshot.index >= self.committed, "a snapshot of %d for commit %d", snapshot.index, self.committed)
        self.committed = snapshot.index
        self.offset = self.offset_in_progress = snapshot.index + 1
        self._terms, self._kinds, self._data = [], [], []
        self._forget_fast()
        self.snapshot = snapshot
        self.snapshot_in_progress = False

    def _tail(self, low: int, high: int) -> Entries:
        a = low - self.offset
        b = high - self.offset
        return Entries(low, self._terms[a:b], self._kinds[a:b], self._data[a:b])

    # --- commit and apply -------------------------------------------------------------------------------------------
    def commit_to(self, index: int) -> None:
        if index > self.committed:
            if index > self.last_index:
                raise EntriesLost(f"commit {index} is beyond the last index {self.last_index}")
            self.committed = index

    def maybe_commit(self, term: int, index: int) -> bool:
        """Commit up to `index` if that entry is of `term`, the leader's own."""
        if index <= self.committed or not self.matches(term, index):
            return False
        self.commit_to(index)
        return True

    def _appliable_to(self, allow_unstable: bool) -> int:
        return self.committed if allow_unstable else min(self.committed, self.offset - 1)

    @property
    def has_durable_committed(self) -> bool:
        """Whether committed entries that are durable here wait to be applied."""
        applying = self.applying
        return (
            applying < self.committed
            and applying < self.offset - 1
            and not self.applying_paused
            and not self.reading
            and self.snapshot is None
        )

    def take_durable_committed(self) -> Entries:
        """Return the next committed, locally durable entries, and mark them as being applied."""
        if not self.has_durable_committed:
            return NO_ENTRIES
        low, end = self.applying + 1, min(self.committed, self.offset - 1) + 1
        free_bytes = self.applying_bytes_max - self.applying_bytes
        check(
            free_bytes > 0, "%d bytes are being applied, the limit is %d", self.applying_bytes, self.applying_bytes_max
        )

        # Entries from the fast path need no read of the log. They cannot be stale, because any replacement of entries
        # discards them. Other entries may first have to be loaded from the disk.
        entries = self._fast.pop(low, None)
        if entries is None:
            entries = self.next_committed(False)
            if not entries.terms:
                return entries
        else:
            for index in range(low + 1, min(end, low + self.applying_entries_max)):
                following = self._fast.get(index)
                if following is None or entries.byte_size + following.byte_size > free_bytes:
                    break
                entries = entries.concat(self._fast.pop(index))

        # The state machine must get each entry once, in order, and only when it is committed and durable here.
        last = low + len(entries.terms) - 1
        if not low == entries.first <= last < end:
            check(False, "entries %d to %d were returned for [%d, %d)", entries.first, last, low, end)
        self.applying = last
        self.applying_bytes += entries.byte_size
        # If entries were held back, pause until some are applied, to avoid many small reads.
        self.applying_paused = self.applying_bytes >= self.applying_bytes_max or last + 1 < end
        return entries

    def has_next_committed(self, allow_unstable: bool) -> bool:
        if self.applying_paused or self.reading or self.snapshot is not None:
            return False
        return self.applying < self._appliable_to(allow_unstable)

    def next_committed(self, allow_unstable: bool) -> Entries:
        """Return the next entries to apply. `allow_unstable` includes those that are durable only on other members."""
        if not self.has_next_committed(allow_unstable):
            return NO_ENTRIES
        free_bytes = self.applying_bytes_max - self.applying_bytes
        check(
            free_bytes > 0, "%d bytes are being applied, the limit is %d", self.applying_bytes, self.applying_bytes_max
        )
        try:
            end = min(self._appliable_to(allow_unstable), self.applying + self.applying_entries_max) + 1
            return self.slice(self.applying + 1, end, free_bytes)
        except NotInMemory:
            self.reading = True
            return NO_ENTRIES

    def accept_applying(self, index: int, size: int, allow_unstable: bool) -> None:
        """Record that entries up to `index`, of `size` bytes, were handed to the state machine."""
        check(self.applying <= index, "applying %d after %d", index, self.applying)
        check(
            index <= self._appliable_to(allow_unstable),
            "applying %d, commit is %d, durable %d",
            index,
            self.committed,
            self.offset - 1,
        )
        self.applying = index
        self.applying_bytes += size
        for entry_index in [entry_index for entry_index in self._fast if entry_index <= index]:
            del self._fast[entry_index]
        # If the limit held entries back, pause until some are applied, to avoid many small reads.
        self.applying_paused = self.applying_bytes >= self.applying_bytes_max or index < self._appliable_to(
            allow_unstable
        )

    def begin_applied(self, index: int) -> None:
        """Mark the entries up to `index` as committed and applied at startup, as the state machine already has them."""
        check(self.applied <= index, "applied %d is before the log, which begins after %d", index, self.applied)
        check(index <= self.last_index, "applied %d, last index %d", index, self.last_index)
        self.commit_to(index)
        self.applying = self.applied = index

    def applied_to(self, index: int, size: int) -> None:
        check(
            self.applied <= index <= self.applying <= self.committed,
            "applied %d, was %d, handed out %d, commit %d",
            index,
            self.applied,
            self.applying,
            self.committed,
        )
        self.applied = index
        self.applying_bytes = max(0, self.applying_bytes - size)
        self.applying_paused = self.applying_bytes >= self.applying_bytes_max

    # --- reading ----------------------------------------------------------------------------------------------------
    def entries(self, low: int, bytes_max: int) -> Entries:
        """Return the entries from `low` to the end of the log, limited like `slice`."""
        if low > self.last_index:
            return NO_ENTRIES
        return self.slice(low, self.last_index + 1, bytes_max)

    def slice(self, low: int, high: int, bytes_max: int) -> Entries:
        """Return entries [low, high), limited to `bytes_max` but with at least one entry if the range is not empty.

        Raises Compacted, NotInMemory.
        """
        check(low <= high <= self.last_index + 1, "log slice [%d, %d) after %d", low, high, self.last_index)
        if low >= self.offset:
            return self._tail(low, high).limit(bytes_max) if low < high else NO_ENTRIES
        if low < self.first_index:
            raise Compacted(low)
        cut = min(high, self.offset)
        try:
            stable = self.view.entries(low, cut, bytes_max)
        except Unavailable as exception:
            raise InvariantViolation(f"the stable log does not hold entries [{low}, {cut})") from exception
        check(
            stable.first == low and 0 < len(stable.terms) <= cut - low, "the stable log returned %s for %d", stable, low
        )
        if stable.first + len(stable.terms) < high and len(stable.terms) == cut - low:
            size = stable.byte_size
            if size + len(self._data[0]) + ENTRY_OVERHEAD_BYTES <= bytes_max:
                return stable.concat(self._tail(cut, high).limit(bytes_max - size))
        return stable

    def has_changes(self, low: int, high: int) -> bool:
        """Return whether an entry within [low, high) changes the configuration."""
        tail = any(self._kinds[max(0, low - self.offset) : max(0, high - self.offset)])
        return tail or (low < self.offset and self.view.has_changes(low, min(high, self.offset)))

    def take_snapshot(self) -> RaftSnapshot:
        """Return the newest snapshot. Raises SnapshotNotReady."""
        return self.snapshot if self.snapshot is not None else self.view.snapshot()
