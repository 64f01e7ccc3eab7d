"""One replica's part of the durable log, as the consensus core reads it, and the cache of recent entries."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple, Protocol

from iotdb_cluster.cluster.log.record import (
    CompactRecord,
    ConfigurationRecord,
    InstallRecord,
    Record,
    StateRecord,
    conf_change_indexes,
    term_starts,
)
from iotdb_cluster.common.errors import check
from iotdb_cluster.common.limits import LOG_READ_AHEAD_BYTES, LOG_READ_AHEAD_RUNS
from iotdb_cluster.raft import (
    ENTRY_OVERHEAD_BYTES,
    NO_ENTRIES,
    Compacted,
    ConfState,
    Entries,
    HardState,
    NotInMemory,
    RaftSnapshot,
    SnapshotNotReady,
    Unavailable,
)

_SHRINK_RUNS = 2_048  # evictions of one `shrink`, which runs on the event loop
TRIM_RUNS = 1024  # number of compacted runs at the front before the arrays are trimmed
_EVICTED_RUNS_MAX = 10_000  # runs evicted per call, which blocks the loop for a millisecond

type Position = int  # segment number << 32 | offset of the record's content


class RunLocation(NamedTuple):
    """The disk location of a run: the consecutive entries of one append record."""

    first: int
    position: Position
    length: int
    crc: int


type ReadAheadCallback = Callable[[list[tuple[RunLocation, Entries]]], None]


class RunReader(Protocol):
    """A reader of uncached entries from disk. `active` is true while read-ahead is available."""

    active: bool

    def read(self, run: RunLocation) -> Entries:
        """Read a run synchronously, on the event loop. Raises CorruptData."""
        ...

    def read_ahead(self, runs: Sequence[RunLocation], done: ReadAheadCallback) -> None:
        """Read runs on a worker, and pass those that could be read to `done` on the event loop."""
        ...


class EntryCache:
    """A cache of recent runs of entries of all replicas, keyed by disk position. It evicts the oldest first.

    There can be tens of thousands of single-entry runs. They are stored as tuples of numbers and bytes, which the
    garbage collector stops tracking after its first pass.
    """

    def __init__(self, bytes_max: int, entries_max: int) -> None:
        self._bytes_max = bytes_max
        self._entries_max = entries_max
        # An entry's index, term, kind and payload, or a run.
        self._runs: OrderedDict[Position, tuple[int, int, int, bytes] | Entries] = OrderedDict()
        self.bytes_held = 0
        self.entries_held = 0

    def get(self, position: Position) -> Entries | None:
        cached = self._runs.get(position)
        if isinstance(cached, tuple):
            index, term, kind, payload = cached
            return Entries(index, [term], [kind], [payload])
        return cached

    def put(self, position: Position, entries: Entries) -> None:
        runs = self._runs
        if position in runs:
            self.drop((position,))
        if len(entries.terms) == 1:
            # A plain int for the kind: with an Enum member the collector would go on tracking the tuple.
            runs[position] = (entries.first, entries.terms[0], int(entries.kinds[0]), entries.data[0])
        else:
            runs[position] = entries
        self.bytes_held += entries.byte_size
        self.entries_held += len(entries.terms)
        while self.bytes_held > self._bytes_max or self.entries_held > self._entries_max:
            self.drop((next(iter(runs)),))

    def shrink(self, bytes_max: int) -> int:
        """Evict a limited number of the oldest runs to get closer to `bytes_max`, and return their size."""
        before = self.bytes_held
        for _ in range(_SHRINK_RUNS):
            if self.bytes_held <= bytes_max:
                break
            self.drop((next(iter(self._runs)),))
        return before - self.bytes_held

    def drop(self, positions: Iterable[Position]) -> None:
        pop = self._runs.pop
        for position in positions:
            cached = pop(position, None)
            if isinstance(cached, tuple):
                self.bytes_held -= len(cached[3]) + ENTRY_OVERHEAD_BYTES
                self.entries_held -= 1
            elif cached is not None:
                self.bytes_held -= cached.byte_size
                self.entries_held -= len(cached.terms)


class ReplicaLog:
    """The durable part of one replica's log; implements the core's `LogView`.

    Entries that are submitted but not yet synced are not visible here; the core keeps them in memory.

    Entries are indexed as runs, one per append record, in arrays of their first index and the record's position, length
    and CRC. A run ends where the next one begins, so that truncating the log moves no data.
    """

    def __init__(self, replica: int, cache: EntryCache, reads: RunReader) -> None:
        self.replica = replica
        self.hard_state = HardState()
        self.conf_state = ConfState()
        self.configured = 0  # index of the entry, or the snapshot, that `conf_state` comes from
        self.generation = 1  # the group's generation
        self.elected = 0  # the replica whose log a forced recovery elected for that generation
        self.snapshot_source: Callable[[], RaftSnapshot] | None = None
        self.entries_read: Callable[[], None] | None = None  # called when a read that raised NotInMemory can be retried
        self._cache = cache
        self._reads = reads
        self._fetching = False  # runs are being read ahead
        self._read_ahead_trigger = 0  # reading the run that begins at this index starts the next read ahead
        self._owner_waiting = False  # the owner waits for the runs that are being read
        # a run that the owner waits for and the cache cannot hold
        self._reserved_run: tuple[Position, Entries] | None = None
        self._evicted_index = 0  # entries up to this index have been evicted from the cache
        self._unreadable: Position = 0  # a worker failed to read this run: read it synchronously, to raise the error
        self._compacted_index = 0
        self._compacted_term = 0
        self._last = 0
        self._head = 0  # runs before this one are compacted
        self._firsts = array("Q")
        self._positions = array("Q")
        self._lengths = array("I")
        self._crcs = array("I")
        self._term_firsts = array("Q")  # first index of each term
        self._terms = array("Q")
        self._changes = array("Q")  # indexes of the configuration changes

    # --- the core's view ----------------------------------------------------------------------------------------------
    def initial_state(self) -> tuple[HardState, ConfState]:
        return self.hard_state, self.conf_state

    def first_index(self) -> int:
        return self._compacted_index + 1

    def last_index(self) -> int:
        return self._last

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`. Raises Compacted or Unavailable."""
        if index == self._compacted_index:
            return self._compacted_term
        if index < self._compacted_index:
            raise Compacted(index)
        if index > self._last:
            raise Unavailable(index)
        return self._terms[bisect_right(self._term_firsts, index) - 1]

    def entries(self, low: int, high: int, bytes_max: int) -> Entries:
        """Return the cached prefix of entries [low, high), limited to `bytes_max` but with at least one entry.

        If the first entry is not cached, this raises NotInMemory, reads on a worker and then calls `entries_read`.
        Without read-ahead it behaves like `read`.
        """
        return self._entries(low, high, bytes_max, self._reads.active and self.entries_read is not None)

    def read(self, low: int, high: int, bytes_max: int) -> Entries:
        """Return entries [low, high) up to `bytes_max`, reading synchronously from disk if necessary.

        Raises Compacted, Unavailable, CorruptData or OSError.
        """
        return self._entries(low, high, bytes_max, False)

    def _entries(self, low: int, high: int, bytes_max: int, in_memory: bool) -> Entries:
        if low <= self._compacted_index:
            raise Compacted(low)
        if high > self._last + 1:
            raise Unavailable(high - 1)
        if low >= high:
            return NO_ENTRIES
        run = bisect_right(self._firsts, low, self._head) - 1
        first = self._slice_run(run, low, high, in_memory)
        if first is None:
            raise NotInMemory(low)
        prefix = first.limit(bytes_max)
        size = prefix.byte_size
        if prefix.last + 1 == high or size >= bytes_max:
            return prefix
        terms, kinds, data = list(prefix.terms), list(prefix.kinds), list(prefix.data)
        next_index = prefix.last + 1
        # Stop if `limit` cut a run short, because continuing would leave a gap.
        while next_index < high and run + 1 < len(self._firsts) and next_index == self._firsts[run + 1]:
            run += 1
            more = self._slice_run(run, next_index, high, in_memory)
            if more is None:
                break
            if size + more.byte_size > bytes_max:
                more = more.limit(bytes_max - size)
                if size + more.byte_size > bytes_max:
                    break
            size += more.byte_size
            terms += more.terms
            kinds += more.kinds
            data += more.data
            next_index = more.last + 1
        return Entries(low, terms, kinds, data)

    def has_changes(self, low: int, high: int) -> bool:
        return bisect_left(self._changes, low) < bisect_left(self._changes, high)

    def snapshot(self) -> RaftSnapshot:
        """Return a snapshot to send to a lagging member. Raises SnapshotNotReady."""
        if self.snapshot_source is None:
            raise SnapshotNotReady(f"replica {self.replica} has no source of snapshots")
        return self.snapshot_source()

    # --- for the node -------------------------------------------------------------------------------------------------
    @property
    def compacted(self) -> tuple[int, int]:
        """The (index, term) of the latest compaction or installed snapshot, or (0, 0)."""
        return self._compacted_index, self._compacted_term

    @property
    def oldest_position(self) -> Position | None:
        """The disk position of the oldest entry that is still needed, or None if there are no entries."""
        return self._positions[self._head] if self._head < len(self._positions) else None

    @property
    def runs(self) -> int:
        return len(self._firsts) - self._head

    def state_records(self) -> list[Record]:
        """Return the replica's state as records, to be rewritten before the segments that hold it are released."""
        records: list[Record] = [
            StateRecord(self.replica, self.hard_state),
            self.configuration(self.conf_state, self.configured),
        ]
        if self._compacted_index:
            records.append(CompactRecord(self.replica, self._compacted_index, self._compacted_term))
        return records

    def configuration(self, members: ConfState, index: int) -> ConfigurationRecord:
        """Build the record of the group's members as of the entry at `index`."""
        return ConfigurationRecord(self.replica, members, index, self.generation, self.elected)

    # --- updates by the durable log -----------------------------------------------------------------------------------
    def apply(self, record: StateRecord | ConfigurationRecord | CompactRecord | InstallRecord) -> None:
        """Update the replica's state from a durable record other than an append."""
        if isinstance(record, StateRecord):
            self.hard_state = record.hard_state
        elif isinstance(record, ConfigurationRecord):
            self.conf_state, self.configured = record.conf_state, record.index
            self.generation, self.elected = record.generation, record.elected
        elif isinstance(record, CompactRecord):
            self._compact(record.index, record.term)
        else:
            self.forget_entries()
            self._compacted_index, self._compacted_term = record.index, record.term
            self._last = record.index
            self.conf_state, self.configured = record.conf_state, record.index

    def append(
        self,
        first: int,
        count: int,
        starts: list[tuple[int, int]],
        changes: list[int],
        location: tuple[Position, int, int],
    ) -> None:
        """Add a durable run of entries, replacing earlier ones from its first index on.

        `starts` has (index, term) at the start of each term, `changes` has the indexes of configuration changes, and
        `location` is the run's position, length and CRC.
        """
        if first > self._last + 1 or first <= self._compacted_index:
            check(
                first > self._compacted_index,
                "replica %d appends %d, compacted to %d",
                self.replica,
                first,
                self._compacted_index,
            )
            check(first == self._last + 1, "replica %d appends %d after %d", self.replica, first, self._last)
        if first <= self._last:
            self._truncate_from(first)
        self._firsts.append(first)
        self._positions.append(location[0])
        self._lengths.append(location[1])
        self._crcs.append(location[2])
        for index, term in starts:
            if not self._terms or self._terms[-1] != term:
                self._term_firsts.append(index)
                self._terms.append(term)
        self._changes.extend(changes)
        self._last = first + count - 1

    def append_entries(self, entries: Entries, location: tuple[Position, int, int]) -> None:
        """Index a durable run of entries, with a fast path for a single entry that extends the log."""
        first, terms, kinds = entries.first, entries.terms, entries.kinds
        single = len(terms) == 1 and not kinds[0] and first == self._last + 1
        if not single or not self._terms or self._terms[-1] != terms[0]:
            self.append(first, len(terms), term_starts(first, terms), conf_change_indexes(first, kinds), location)
            return
        self._firsts.append(first)
        self._positions.append(location[0])
        self._lengths.append(location[1])
        self._crcs.append(location[2])
        self._last = first

    def evict_through(self, index: int) -> None:
        """Evict the entries up to `index` from the cache, once they are applied here and every member has them."""
        begin = bisect_left(self._firsts, self._evicted_index + 1, self._head)
        end = len(self._firsts) if index >= self._last else bisect_right(self._firsts, index + 1, self._head) - 1
        end = min(end, begin + _EVICTED_RUNS_MAX)
        if end > begin:
            self._cache.drop(self._positions[begin:end])
            self._evicted_index = self._firsts[end] - 1 if end < len(self._firsts) else self._last

    def forget_entries(self) -> None:
        """Drop all entries; hard state, configuration and compaction mark stay."""
        self._reserved_run = None
        self._cache.drop(self._positions[self._head :])
        self._head = 0
        runs = (self._firsts, self._positions, self._lengths, self._crcs)
        for values in (*runs, self._term_firsts, self._terms, self._changes):
            del values[:]
        self._last = self._compacted_index

    def start_after(self, index: int) -> None:
        """Restart the log after `index` during recovery, because earlier entries were in released segments.

        A later compaction record must confirm that they are not needed.
        """
        self.forget_entries()
        self._last = index

    def reconcile_hard_state(self) -> None:
        """Make the commit index and the term agree with the entries that are left after an accepted loss."""
        self.hard_state = self.hard_state._replace(commit=min(self.hard_state.commit, self._last))
        if self._last > self._compacted_index and self.term(self._last) > self.hard_state.term:
            # The record of this term was lost, and with it the replica's vote.
            self.hard_state = HardState(self.term(self._last), 0, self.hard_state.commit)

    @property
    def first_held(self) -> int:
        """The index of the first stored entry, or 0 if there is none."""
        return self._firsts[self._head] if self._head < len(self._firsts) else 0

    def _truncate_from(self, index: int) -> None:
        self._reserved_run = None
        firsts = self._firsts
        while len(firsts) > self._head and firsts[-1] >= index:
            self._cache.drop((self._positions[-1],))
            del firsts[-1], self._positions[-1], self._lengths[-1], self._crcs[-1]
        while self._term_firsts and self._term_firsts[-1] >= index:
            del self._term_firsts[-1], self._terms[-1]
        del self._changes[bisect_left(self._changes, index) :]

    def _compact(self, index: int, term: int) -> None:
        if index <= self._compacted_index:
            return
        self._compacted_index, self._compacted_term = index, term
        if index >= self._last:
            self.forget_entries()
            return
        head = bisect_right(self._firsts, index + 1, self._head) - 1
        self._cache.drop(self._positions[self._head : head])
        self._head = max(self._head, head)
        self._reserved_run = None
        if self._head > TRIM_RUNS and self._head * 2 > len(self._firsts):
            for values in (self._firsts, self._positions, self._lengths, self._crcs):
                del values[: self._head]
            self._head = 0
        obsolete_terms = bisect_right(self._term_firsts, index + 1) - 1
        if obsolete_terms > 0:
            del self._term_firsts[:obsolete_terms], self._terms[:obsolete_terms]
        del self._changes[: bisect_right(self._changes, index)]

    def _slice_run(self, run: int, low: int, high: int, in_memory: bool) -> Entries | None:
        """Return the entries of a run that lie within [low, high).

        If `in_memory` is set and the run is not cached, start reading it on a worker and return None.
        """
        end = self._firsts[run + 1] if run + 1 < len(self._firsts) else self._last + 1
        position = self._positions[run]
        entries = self._cache.get(position)
        if entries is None and self._reserved_run is not None and self._reserved_run[0] == position:
            entries = self._reserved_run[1]
        if entries is None:
            if in_memory and position != self._unreadable:
                self._owner_waiting = True
                self._read_ahead(run)
                return None
            entries = self._reads.read(self._run_location(run))
            self._cache.put(position, entries)
            self._read_ahead(run + 1)
        elif self._firsts[run] == self._read_ahead_trigger:
            self._read_ahead(run + 1)
        return entries.slice(low, min(high, end))

    def _run_location(self, run: int) -> RunLocation:
        return RunLocation(self._firsts[run], self._positions[run], self._lengths[run], self._crcs[run])

    def _read_ahead(self, run: int) -> None:
        """Start reading the next uncached runs on a worker, because old entries are usually read in order."""
        if self._fetching or not self._reads.active:  # called for each run of a long slice, so this comes first
            return
        while run < len(self._firsts) and self._cache.get(self._positions[run]) is not None:
            run += 1
        runs: list[RunLocation] = []
        size = 0
        while run < len(self._firsts) and size < LOG_READ_AHEAD_BYTES and len(runs) < LOG_READ_AHEAD_RUNS:
            if self._cache.get(self._positions[run]) is not None:
                break
            runs.append(self._run_location(run))
            size += self._lengths[run]
            run += 1
        if runs:
            self._fetching, self._read_ahead_trigger = True, runs[0].first
            self._reads.read_ahead(runs, partial(self._on_read_ahead, runs[0].position))

    def _on_read_ahead(self, requested: Position, loaded: list[tuple[RunLocation, Entries]]) -> None:
        """Cache the runs that a read-ahead starting at `requested` has loaded, and notify a waiting owner."""
        self._fetching = False
        self._unreadable = 0 if loaded else requested
        for run, entries in loaded:
            run_index = bisect_right(self._firsts, run.first, self._head) - 1
            if run_index >= self._head and self._run_location(run_index) == run:
                self._cache.put(run.position, entries)
        if self._owner_waiting:
            self._owner_waiting = False
            # If the cache has already evicted the first run, keep it for the owner's retry.
            self._reserved_run = (requested, loaded[0][1]) if loaded and self._cache.get(requested) is None else None
            if self.entries_read is not None:
                self.entries_read()
