"""The write-ahead log that all groups of a node share. Records accumulate while the previous batch is synced."""

from __future__ import annotations

import asyncio
import logging
import posixpath
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from iotdb_cluster.cluster.log import recovery
from iotdb_cluster.cluster.log.batch import BATCH_HEADER_BYTES, RecordLocation, batch_bytes, encode_batch, padded_length
from iotdb_cluster.cluster.log.latency import SyncLatency
from iotdb_cluster.cluster.log.reads import SegmentReader
from iotdb_cluster.cluster.log.record import (
    AppendRecord,
    CompactRecord,
    InstallRecord,
    Record,
    RemoveRecord,
    StateRecord,
    content_bytes,
)
from iotdb_cluster.cluster.log.recovery import RecordedEnd, SegmentContent, describe_lost_end, end_file
from iotdb_cluster.cluster.log.replica_log import EntryCache, ReplicaLog
from iotdb_cluster.cluster.log.segment import (
    FIRST_BATCH_OFFSET,
    TEMPORARY_SUFFIX,
    Segment,
    create_segment,
    open_segment,
    segment_numbers,
    segment_path,
    zero_segment,
)
from iotdb_cluster.common.errors import CorruptData, SystemFault, check
from iotdb_cluster.common.histogram import Stopwatch
from iotdb_cluster.common.limits import (
    LOG_BATCH_BYTES_MAX,
    LOG_BLOCK_BYTES,
    LOG_CACHE_BYTES_MAX,
    LOG_CACHE_ENTRIES_MAX,
    LOG_SEGMENT_BYTES,
    LOG_SPARE_SEGMENTS,
)
from iotdb_cluster.runtime.world import (
    File,
    FileSystem,
    Pool,
    Workers,
    disk_is_full,
    make_durable_directories,
    replace_file,
)

logger = logging.getLogger(__name__)

IDLE_MS: Final = 50  # idle time after which an empty batch is written, to prove the previous one complete
FULL_PAUSE_MS: Final = 250  # between two attempts to write a batch to a full disk
SPARE_PAUSE_MS: Final = 1_000  # between two attempts to create a spare segment on a full disk
FREE_SEGMENTS_MAX: Final = 4  # released segments beyond these are deleted
NEARLY_EMPTY_SHARE: Final = 1 / 16  # the current segment counts as a spare until this share of it is used
SWITCH_BYTES_MIN: Final = 16 * LOG_BLOCK_BYTES  # more than an early switch writes, so that it does not cause another


class LogFault(SystemFault):
    """The log has stopped because a write or sync failed. Unacknowledged records may or may not be on disk."""


@dataclass(frozen=True, slots=True)
class LogOptions:
    """The size limits of a log (see `common.limits`). `accept_loss` opens it even if synced batches are missing."""

    segment_bytes: int = LOG_SEGMENT_BYTES
    batch_bytes_max: int = LOG_BATCH_BYTES_MAX
    cache_bytes_max: int = LOG_CACHE_BYTES_MAX
    cache_entries_max: int = LOG_CACHE_ENTRIES_MAX
    spare_segments: int = LOG_SPARE_SEGMENTS
    idle_ms: float = IDLE_MS
    accept_loss: bool = False


class LogPin(NamedTuple):
    """A replica's hold on log space: it needs entries from `first_needed` on, which retains `bytes_behind` bytes."""

    replica: int
    first_needed: int
    bytes_behind: int


@dataclass(slots=True)
class _Submission:
    records: list[Record]
    contents: int  # total bytes of the records' contents
    done: Callable[[], None]


@dataclass(slots=True)
class _Batch:
    """Records that are written together. Once they are synced, the oldest `release` segments in use are free."""

    submissions: list[_Submission]
    records: list[Record]
    release: int
    size: int = BATCH_HEADER_BYTES  # an upper bound
    sequence: int = 0
    oldest: int = 0
    segment: Segment | None = None
    offset: int = 0
    locations: Sequence[RecordLocation] = ()


class DurableLog:
    """A segmented write-ahead log with group commit, shared by all replicas of a node.

    Create it with `open`, and run the writer, `run`, as a task. Call all other methods on the same event loop.
    """

    def __init__(
        self,
        files: FileSystem,
        directory: str,
        options: LogOptions,
        workers: Workers | None,
        on_fault: Callable[[BaseException], None] | None,
    ) -> None:
        self._files = files
        self._directory = directory
        self._options = options
        self._workers = workers
        self._on_fault = on_fault
        self._cache = EntryCache(options.cache_bytes_max, options.cache_entries_max)
        self._replicas: dict[int, ReplicaLog] = {}
        self._tails: dict[int, int] = {}  # last submitted index of each replica
        self.queue: deque[_Submission] = deque()
        self._segments: dict[int, Segment] = {}  # by number; each is either in `_in_use` or in `_free`
        self._reads = SegmentReader(self._segments, workers)
        self._pinning: tuple[ReplicaLog, ...] = ()  # the replica last seen to need the oldest segment; checked first
        self._in_use: deque[Segment] = deque()  # oldest first; batches go to the last one
        self._free: list[Segment] = []  # segments that no replica needs, and that may be overwritten
        self._shrink_requested = False
        self._probe_requested = False  # a batch is due even if it is empty, to measure the disk
        self._is_renewing = False  # a damaged segment is being created again
        self._is_zeroing = False  # a stale segment is being overwritten
        self._lost: Sequence[tuple[int, int]] = ()  # accepted losses: first and last sequence
        self._deletion_failed = False  # deleting another segment could then leave a gap in the numbers
        self._log_id = 0  # random, and the same in all segments, so that one of another log is noticed
        self.sequence = 0  # of the last batch that was synced
        self.record_sequence = 0  # the same, but without the empty batches written since the log was opened
        self._end_file = end_file(files, directory)
        self._recorded_segment: Segment | None = None  # the one with the batch that `_end_file` names
        self._end = FIRST_BATCH_OFFSET  # offset of the next batch in the last segment in use
        self._closed_by_empty = True  # the last batch is empty, which proves that the one before is complete
        self._wake: asyncio.Future[None] | None = None  # set only while the writer waits for work
        self._running = False
        self._closing = False  # no more submissions are allowed
        self._writing = False  # a worker uses the file of the last segment in use
        self._ended: asyncio.Future[None] | None = None  # `close` waits on it for the writer
        self._spares: asyncio.Task[None] | None = None  # creates, renews or deletes one free segment at a time
        self._spare_timer: asyncio.TimerHandle | None = None  # schedules the next attempt if the disk was full
        self._lock: File | None = None
        self.failed: BaseException | None = None  # never cleared; later submissions are dropped unacknowledged
        self.lacks_spares = False  # the disk was too full for a spare segment, or a batch
        self.syncs = Stopwatch()  # time to write and sync each batch
        self.latency = SyncLatency()  # the same as seen from the event loop, including the wait for a segment
        self.bytes_written = 0

    # --- opening ------------------------------------------------------------------------------------------------------
    @classmethod
    def open(
        cls,
        files: FileSystem,
        directory: str,
        random: random.Random,
        options: LogOptions | None = None,
        *,
        workers: Workers | None = None,
        on_fault: Callable[[BaseException], None] | None = None,
    ) -> DurableLog:
        """Recover the log in a directory, or create one. Blocks until everything visible in the log is durable.

        `random` supplies the id of a new log. Without `workers`, batches are written on the event loop. `on_fault` is
        called once if the log fails; the node then stops.

        Raises CorruptData (with file and offset), LogFault, OSError (BlockingIOError: another process has it open).
        """
        options = options if options is not None else LogOptions()
        check(
            options.segment_bytes % LOG_BLOCK_BYTES == 0 and options.segment_bytes >= 4 * LOG_BLOCK_BYTES,
            "invalid segment size of %d bytes",
            options.segment_bytes,
        )
        make_durable_directories(files, directory)
        files.overwrite_in_place(directory)
        log = cls(files, directory, options, workers, on_fault)
        log._lock = files.lock(posixpath.join(directory, "lock"))
        try:
            log._recover(random)
        except BaseException:
            log.abandon()
            raise
        return log

    def _recover(self, random: random.Random) -> None:
        files, directory = self._files, self._directory
        for name in files.list(directory):
            if name.endswith(TEMPORARY_SUFFIX):
                files.remove(posixpath.join(directory, name))
        files.sync_directory(directory)  # an earlier run may have ended between creating a name and syncing it
        accepted = recovery.load_accepted(files, directory)
        numbers = segment_numbers(files, directory)
        lost: list[int] = []
        for number in range(1, (numbers[-1] if numbers else 0) + 1):
            segment = self._open_segment(number, number in numbers)
            if segment is not None:
                self._segments[number] = segment
            else:
                lost.append(number)
        ids = {segment.log_id for segment in self._segments.values()}
        if len(ids) > 1:
            raise CorruptData(f"{directory}: the segments belong to {len(ids)} different logs: {sorted(ids)}")
        self._log_id = ids.pop() if ids else random.getrandbits(64)
        for number in lost:
            self._segments[number] = self._create_segment(number)
        scan = recovery.scan(list(self._segments.values()), accepted, self._options.accept_loss)
        self._check_end(scan.chain[-1] if scan.chain else None)
        if scan.lost != accepted:
            for first, last in scan.lost[len(accepted) :]:
                logger.warning("%s: batches %d to %d of the log are lost (accepted loss)", directory, first, last)
            replace_file(
                files, posixpath.join(directory, recovery.ACCEPTED_LOSS_FILE), recovery.encode_accepted(scan.lost)
            )
        recovery.replay(scan, self.view, self._forget)
        self._resume_from(scan)
        recovery.make_durable(scan)
        self._fill_spares()
        if not self._in_use:
            self._switch_segment()

    def _check_end(self, batch: recovery.ScannedBatch | None) -> None:
        """Raise CorruptData if the log has had batches after this last one, unless their loss is accepted."""
        last = batch.header.sequence if batch else 0
        recorded = self._end_file.read()
        if recorded is None or recorded.sequence <= last:
            return
        if not self._options.accept_loss:
            location = f"{batch.segment.path} offset {batch.end}" if batch else self._directory
            raise CorruptData(describe_lost_end(location, last, recorded.sequence))
        logger.warning(
            "%s: batches %d to %d of the log are lost (accepted loss)", self._directory, last + 1, recorded.sequence
        )
        self._files.remove(self._end_file.path)
        self._files.sync_directory(self._directory)

    def _open_segment(self, number: int, exists: bool) -> Segment | None:
        path = segment_path(self._directory, number)
        try:
            if not exists:
                raise CorruptData(f"{path}: this log segment is missing")
            return open_segment(self._files, self._directory, number)
        except CorruptData:
            if not self._options.accept_loss:
                raise
            logger.warning("%s is lost (accepted loss)", path)
            if exists:
                self._files.rename(path, path + ".damaged")
                self._files.sync_directory(self._directory)
            return None

    def _resume_from(self, scan: recovery.LogScan) -> None:
        """Derive the segments in use and the next write position from a recovery scan."""
        for batch in scan.chain:
            if not batch.segment.first_sequence:
                batch.segment.first_sequence = batch.header.sequence
                self._in_use.append(batch.segment)
        self._lost = scan.lost
        self._free.extend(segment for segment in self._segments.values() if not segment.first_sequence)
        if scan.chain:
            last = scan.chain[-1]
            self.sequence = self.record_sequence = last.header.sequence
            self._end = last.end
            self._closed_by_empty = not last.header.records

    # --- replicas -----------------------------------------------------------------------------------------------------
    def replicas(self) -> list[int]:
        """Return the ids of the replicas in the log, in ascending order."""
        return sorted(self._replicas)

    def view(self, replica: int) -> ReplicaLog:
        """Return a replica's log, creating an empty one for an unknown replica."""
        log = self._replicas.get(replica)
        if log is None:
            log = self._replicas[replica] = ReplicaLog(replica, self._cache, self._reads)
        return log

    def _forget(self, replica: int) -> None:
        log = self._replicas.pop(replica, None)
        if log is not None:
            log.forget_entries()

    # --- space --------------------------------------------------------------------------------------------------------
    def memory_bytes(self) -> int:
        """Return the size of the entries that are kept in memory. Safe on any thread."""
        return self._cache.bytes_held

    def shrink_cache(self, bytes_max: int) -> int:
        """Evict some entries from memory to get closer to `bytes_max`, and return their size."""
        return self._cache.shrink(bytes_max)

    def bytes_pinned(self) -> int:
        """Return the total size of the segments that cannot be recycled yet."""
        return sum(segment.size for segment in self._in_use)

    @property
    def has_grown(self) -> bool:
        """Whether the log has more files than the current segment and its spares."""
        return len(self._segments) > 1 + self._options.spare_segments

    def pins_old_segment(self, replica: int) -> bool:
        """Return whether a replica has entries in a segment before the current one."""
        position = self._replicas[replica].oldest_position if replica in self._replicas else None
        return position is not None and position >> 32 != self._in_use[-1].number

    def shrink(self) -> None:
        """Request the next step towards the smallest log. Call this repeatedly while the node is idle.

        Free segments are deleted, and the writer leaves the current segment early if that lets another one go. The
        caller must then compact the replicas for which `pins_old_segment` is true.
        """
        if self._has_surplus(self._spares_needed()) or self._should_switch_early():
            self._shrink_requested = True
            self._wake_up()

    def pins(self) -> list[LogPin]:
        """Return the log space that each replica with entries retains, largest first."""
        segment_starts: dict[int, int] = {}
        total_bytes = 0
        for segment in self._in_use:
            segment_starts[segment.number] = total_bytes
            total_bytes += segment.size
        end = total_bytes - self._in_use[-1].size + self._end if self._in_use else 0
        result = []
        for replica, log in sorted(self._replicas.items()):
            position = log.oldest_position
            if position is not None:
                behind = end - segment_starts[position >> 32] - (position & 0xFFFFFFFF)
                result.append(LogPin(replica, log.compacted[0] + 1, behind))
        return sorted(result, key=lambda pin: -pin.bytes_behind)

    # --- damage found while running -----------------------------------------------------------------------------------
    def segment_contents(self) -> list[SegmentContent]:
        """Return what each segment must have on disk, apart from those with an accepted loss, whose batches vary."""
        contents = [SegmentContent(segment, range(0)) for segment in self._free]
        end = self.sequence + 1
        for segment in reversed(self._in_use):
            batches = range(segment.first_sequence or end, end)
            has_loss = any(first <= batches.stop and last >= batches.start - 1 for first, last in self._lost)
            contents.append(SegmentContent(segment, range(0) if has_loss else batches))
            end = batches.start
        return contents

    def retire_segment(self, content: SegmentContent) -> bool:
        """Have a segment that failed its verification replaced. Return False if that content is obsolete anyway.

        The caller must compact the replicas in `pins_damaged_segment`, and `probe` while `has_damaged_segments`.
        """
        segment, batches = content
        if self._segments.get(segment.number) is not segment or (batches and segment.first_sequence != batches.start):
            return False
        segment.is_damaged = True
        return True

    @property
    def has_damaged_segments(self) -> bool:
        return self._is_renewing or any(segment.is_damaged for segment in self._segments.values())

    def pins_damaged_segment(self) -> list[int]:
        """Return the replicas with entries in a damaged segment, or before one: segments are freed in order."""
        return self._pins_through(lambda segment: segment.is_damaged)

    def _pins_through(self, must_be_freed: Callable[[Segment], bool]) -> list[int]:
        closed = list(self._in_use)[:-1]
        while closed and not must_be_freed(closed[-1]):
            closed.pop()
        if not closed:
            return []
        numbers = {segment.number for segment in closed}
        return [
            replica
            for replica, log in self._replicas.items()
            if log.oldest_position is not None and log.oldest_position >> 32 in numbers
        ]

    def _must_leave_segment(self) -> bool:
        current = self._in_use[-1]
        if not current.needs_renewal or not current.first_sequence:
            return False
        return not all(free.is_damaged if current.is_damaged else free.needs_renewal for free in self._free)

    async def _renew_segment(self, damaged: Segment) -> None:
        try:
            self._add_segment(await self._run_on_worker(Pool.UPKEEP, self._create_segment, damaged.number))
        except OSError as exception:
            logger.warning("cannot replace %s yet: %s", damaged.path, exception)
            self._add_segment(damaged)
            self._spare_timer = asyncio.get_running_loop().call_later(SPARE_PAUSE_MS / 1000, self._try_spares)
        else:
            damaged.file.close()
        self._is_renewing = False

    # --- erasure ------------------------------------------------------------------------------------------------------
    def mark_segments_stale(self) -> None:
        """Have each present segment filled with zeros once it is free.

        The caller must compact the replicas in `pins_stale_segment`, and `probe` while `has_stale_segments`.
        """
        for segment in self._segments.values():
            segment.is_stale = True

    @property
    def writes_to_stale_segment(self) -> bool:
        return self._in_use[-1].is_stale

    @property
    def has_stale_segments(self) -> bool:
        """Whether a file may still have batches from before `mark_segments_stale`."""
        is_unsettled = self._is_zeroing or self._is_renewing or self._deletion_failed
        return is_unsettled or any(segment.needs_renewal for segment in self._segments.values())

    def pins_stale_segment(self) -> list[int]:
        """Return the replicas whose entries keep a stale segment from being freed."""
        return self._pins_through(lambda segment: segment.is_stale)

    async def _zero_segment(self, segment: Segment) -> None:
        """Overwrite a segment in place, which needs no disk space. If that fails, it is created again."""
        try:
            await self._run_on_worker(Pool.UPKEEP, zero_segment, segment)
            segment.is_stale = False
        except OSError as exception:
            logger.warning("cannot overwrite %s, so it will be replaced: %s", segment.path, exception)
            segment.is_damaged = True
        self._add_segment(segment)
        self._is_zeroing = False

    # --- writing ------------------------------------------------------------------------------------------------------
    @property
    def segment_bytes(self) -> int:
        """The size of a new segment, into which each submission must fit."""
        return self._options.segment_bytes

    def submit(self, records: Sequence[Record], done: Callable[[], None]) -> None:
        """Queue records to be written in one batch. Call `done` when they and all earlier submissions are durable.

        `done` waits for earlier submissions even if `records` is empty. After a fault it is never called.
        """
        if self.failed is not None:
            return
        check(not self._closing, "submission to a log that is closing")
        ordered = list(records)
        kinds = set(map(type, ordered))
        if StateRecord in kinds and RemoveRecord not in kinds:
            ordered.sort(key=lambda record: not isinstance(record, StateRecord))
        contents = sum(map(self._track_tail, ordered))
        space = self._options.segment_bytes - FIRST_BATCH_OFFSET
        size = batch_bytes(len(ordered), contents)
        check(size <= space, "a submission of %d bytes does not fit a segment of %d", contents, space)
        self.queue.append(_Submission(ordered, contents, done))
        self._wake_up()

    def probe(self) -> None:
        """Write an empty batch unless another one is due, so that `latency` gets a new sample."""
        self._probe_requested = True
        self._wake_up()

    def _track_tail(self, record: Record) -> int:
        """Update a replica's last submitted index for a record, and return the size of the record's content.

        Refuses entries that would leave a gap: once written, they would make the log unreadable.
        """
        replica = record.replica
        if isinstance(record, AppendRecord):
            entries = record.entries
            first, count = entries.first, len(entries.terms)
            last = self._tails[replica] if replica in self._tails else self.view(replica).last_index()
            check(0 < first <= last + 1, "replica %d appends from %d after %d", replica, first, last)
            check(count > 0, "replica %d appends no entries", replica)
            self._tails[replica] = first + count - 1
        elif isinstance(record, InstallRecord):
            self._tails[replica] = record.index
        elif isinstance(record, CompactRecord):
            if replica in self._tails:
                self._tails[replica] = max(self._tails[replica], record.index)
        elif isinstance(record, RemoveRecord):
            self._tails[replica] = 0
        return content_bytes(record)

    def _wake_up(self) -> None:
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)

    async def run(self) -> None:
        """Write submissions until the log is closed or a fault occurs. A fault is passed to `on_fault`."""
        if self.failed is not None or (self._running and self._closing):
            return
        check(not self._running, "the log writer is already running")
        self._running = True
        self._reads.start()

        try:
            self._adjust_spares()
            while True:
                batch = self._next_batch()
                if batch is None:
                    if self._closing and self._closed_by_empty:
                        # The segments alone could not show the next start that their last batches are missing.
                        await self._run_on_worker(Pool.LOG, self._end_file.write, RecordedEnd(self.sequence))
                        break
                    if self._shrink_requested and not self._closing:
                        await self._shrink()
                        continue
                    if not (self._closing or self._probe_requested or await self._wait_for_work()):
                        continue
                    # Recovery discards a corrupt last batch as torn. With an empty batch after it, damage to
                    # acknowledged records is detected instead.
                    batch = _Batch([], [], 0)

                # Each batch is synced before the next begins, so a crash can tear only the last one.
                await self._write_batch(batch)
                self._adjust_spares()
        except Exception as exception:
            # Any error here is final: after a failed sync, a later successful one would prove nothing.
            if self._closing and disk_is_full(exception):
                logger.warning("closing %s without its unacknowledged writes: %s", self._directory, exception)
                self.failed = self.failed or exception
            else:
                self._fail(exception)
        except BaseException as exception:
            # After a cancellation, the state of the current batch is unknown, so nothing may follow it.
            self.failed = self.failed or exception
            raise
        finally:
            self._running = self._reads.active = False
            if self._ended is not None and not self._ended.done():
                self._ended.set_result(None)

    async def close(self) -> None:
        """Stop accepting submissions, write the queued ones and a final empty batch, and close the files."""
        self._closing = True
        if self._running:
            self._ended = asyncio.get_running_loop().create_future()
            self._wake_up()
            await self._ended
        else:
            await self.run()
        if self._spares is not None:
            await asyncio.wait({self._spares})
        await self._reads.close()
        self.abandon()

    def abandon(self) -> None:
        """Close the files without writing anything. Unacknowledged submissions may be lost."""
        if self.failed is None:
            self.failed = LogFault("the log is closed")
        if self._spare_timer is not None:
            self._spare_timer.cancel()
        for segment in self._segments.values():
            # A worker may still be writing: its file descriptor must not be reused for another file.
            if not (self._writing and segment is self._in_use[-1]):
                segment.file.close()
        if self._lock is not None:
            self._lock.close()

    async def _wait_for_work(self) -> bool:
        """Wait for a submission. Return True if none came within `idle_ms`, so that an empty batch is due."""
        loop = asyncio.get_running_loop()
        wake = self._wake = loop.create_future()
        timer = None
        idle: list[bool] = []
        if not self._closed_by_empty:

            def expire() -> None:
                if not wake.done():
                    idle.append(True)
                    wake.set_result(None)

            timer = loop.call_later(self._options.idle_ms / 1000, expire)
        try:
            await wake
        finally:
            self._wake = None
            if timer is not None:
                timer.cancel()
        return bool(idle)

    def _next_batch(self) -> _Batch | None:
        """Build a batch from as many queued submissions as fit, or return None if there is nothing to write."""
        release = self._count_releasable()
        records: list[Record] = []
        size = BATCH_HEADER_BYTES
        if release:
            for _, log in sorted(self._replicas.items()):
                records.extend(log.state_records())
            size = batch_bytes(len(records), sum(map(content_bytes, records)))
        submissions: list[_Submission] = []
        space = min(self._options.batch_bytes_max, self._options.segment_bytes - FIRST_BATCH_OFFSET)
        while self.queue:
            submission = self.queue[0]
            grown = size + batch_bytes(len(submission.records), submission.contents) - BATCH_HEADER_BYTES
            if grown > space and (submissions or records):
                break
            size = grown
            records.extend(submission.records)
            submissions.append(self.queue.popleft())
        return _Batch(submissions, records, release, size) if submissions or release else None

    def _count_releasable(self) -> int:
        """Count the oldest segments that hold no entry that any replica needs."""
        if len(self._in_use) < 2:
            return 0
        for log in (*self._pinning, *self._replicas.values()):
            if log.oldest_position is not None and log.oldest_position >> 32 == self._in_use[0].number:
                self._pinning = (log,)
                return 0
        needed = {log.oldest_position >> 32 for log in self._replicas.values() if log.oldest_position is not None}
        count = 0
        while count < len(self._in_use) - 1 and self._in_use[count].number not in needed:
            count += 1
        return count

    async def _write_batch(self, batch: _Batch) -> None:
        if batch.records or not batch.submissions:
            self._probe_requested = False
            with self.latency:
                await self._allocate(batch, padded_length(batch.size))
                self._writing = True
                length = await self._retry_while_full(Pool.LOG, self._write, batch)
                self._writing = False
            self._on_durable(batch, length)
        for submission in batch.submissions:
            submission.done()

    async def _allocate(self, batch: _Batch, length: int) -> None:
        """Assign a batch its sequence number, segment and offset, switching segments if it does not fit."""
        if self._end + length > self._in_use[-1].size or self._must_leave_segment():
            if not self._free:
                if self._spares is not None:
                    await asyncio.wait({self._spares})
                if not self._free:
                    self._add_segment(
                        await self._retry_while_full(Pool.UPKEEP, self._create_segment, self._next_number())
                    )
            self._switch_segment()
        segment = self._in_use[-1]
        batch.sequence = self.sequence + 1
        if not segment.first_sequence:
            segment.first_sequence = batch.sequence
        batch.oldest = self._in_use[batch.release].first_sequence
        batch.segment = segment
        batch.offset = self._end

    def _write(self, batch: _Batch) -> int:
        """Write and sync a batch, and return its length. Runs on a worker: touch nothing that the loop uses."""
        check(batch.segment is not None, "the batch has no position in the log")
        data, batch.locations = encode_batch(self._log_id, batch.sequence, batch.oldest, batch.records)
        if batch.segment is not None:
            with self.syncs:
                batch.segment.file.write(batch.offset, data)
                batch.segment.file.sync()
            # Before anything in a new segment is acknowledged, so that the loss of that segment is noticed.
            if batch.segment is not self._recorded_segment and self._end_file.write(RecordedEnd(batch.sequence)):
                self._recorded_segment = batch.segment
        return len(data)

    def _on_durable(self, batch: _Batch, length: int) -> None:
        """Apply a durable batch to the replicas' logs, and free the segments that it releases."""
        check(batch.segment is not None, "the batch has no position in the log")
        number = batch.segment.number if batch.segment is not None else 0
        self.sequence = batch.sequence
        if batch.records:
            self.record_sequence = batch.sequence
        self._end = batch.offset + length
        self._closed_by_empty = not batch.records
        self.bytes_written += length
        for record, location in zip(batch.records, batch.locations, strict=True):
            if isinstance(record, AppendRecord):
                entries = record.entries
                position = number << 32 | (batch.offset + location.offset)
                log = self._replicas.get(record.replica) or self.view(record.replica)
                log.append_entries(entries, (position, location.length, location.crc))
                self._cache.put(position, entries)
            elif isinstance(record, RemoveRecord):
                self._forget(record.replica)
            else:
                self.view(record.replica).apply(record)
        for _ in range(batch.release):
            segment = self._in_use.popleft()
            segment.first_sequence = 0
            self._free.append(segment)

    def _fail(self, exception: BaseException) -> None:
        if self.failed is None:
            self.failed = exception
            logger.critical("the durable log in %s has failed: %s", self._directory, exception)
            if self._on_fault is not None:
                self._on_fault(exception)

    # --- segments -----------------------------------------------------------------------------------------------------
    def _switch_segment(self) -> None:
        """Continue in the free segment with the lowest number, because only the highest one can be deleted."""
        segment = min(self._free, key=lambda segment: (segment.is_damaged, segment.is_stale, segment.number))
        self._free.remove(segment)
        self._in_use.append(segment)
        self._end = FIRST_BATCH_OFFSET

    def _is_nearly_empty(self) -> bool:
        return self._end - FIRST_BATCH_OFFSET <= NEARLY_EMPTY_SHARE * self._options.segment_bytes

    def _spares_needed(self) -> int:
        """Return how many free segments it takes to have `spare_segments` of preallocated space."""
        must_leave = bool(self._in_use) and self._in_use[-1].needs_renewal
        return max(int(must_leave), self._options.spare_segments - self._is_nearly_empty())

    def _has_surplus(self, free_max: int) -> bool:
        """Return whether more than `free_max` segments are free, including the one with the highest number."""
        if len(self._free) <= free_max or self._deletion_failed:
            return False
        return self._segments[max(self._segments)] in self._free

    def _should_switch_early(self) -> bool:
        """Return whether only the number or the contents of the current segment keep the log from shrinking."""
        smallest = max(1, self._options.spare_segments)
        if len(self._in_use) > 1 or len(self._segments) <= smallest or self._deletion_failed or self.has_stale_segments:
            return False
        is_used = not self._is_nearly_empty() and self._end > SWITCH_BYTES_MIN
        return is_used or self._in_use[0].number > smallest

    async def _shrink(self) -> None:
        self._shrink_requested = False
        if self._should_switch_early():
            self._switch_segment()
            await self._write_batch(_Batch([], [], 0))
        self._adjust_spares(self._spares_needed())

    def _next_number(self) -> int:
        number = 1
        while number in self._segments:
            number += 1
        return number

    def _create_segment(self, number: int) -> Segment:
        return create_segment(self._files, self._directory, number, self._options.segment_bytes, self._log_id)

    def _add_segment(self, segment: Segment) -> None:
        self._segments[segment.number] = segment
        self._free.append(segment)

    def _fill_spares(self) -> None:
        """Create the spare segments at startup, and one more to write to if none is in use."""
        target = self._spares_needed() + (not self._in_use)
        while len(self._free) < target:
            try:
                self._add_segment(self._create_segment(self._next_number()))
            except OSError as exception:
                if not self._in_use and not self._free:
                    raise LogFault(f"{self._directory}: no space for a log segment: {exception}") from exception
                self._report_disk_full(exception)
                return

    def _adjust_spares(self, free_max: int = FREE_SEGMENTS_MAX) -> None:
        """Create or delete one spare segment in the background, if there are too few or too many."""
        if self._spares is not None and not self._spares.done():
            return
        self._spares = None
        needed = self._spares_needed()
        damaged = next((segment for segment in self._free if segment.is_damaged), None)
        stale = next((segment for segment in self._free if segment.is_stale and not segment.is_damaged), None)
        if damaged is not None and self._spare_timer is None:
            self._free.remove(self._segments.pop(damaged.number))
            self._is_renewing = True
            self._spares = asyncio.ensure_future(self._renew_segment(damaged))
        elif self._has_surplus(max(free_max, needed)):
            segment = self._segments.pop(max(self._segments))
            self._free.remove(segment)
            self._spares = asyncio.ensure_future(self._delete_segment(segment))
        elif stale is not None:
            self._free.remove(self._segments.pop(stale.number))
            self._is_zeroing = True
            self._spares = asyncio.ensure_future(self._zero_segment(stale))
        elif len(self._free) >= needed:
            self.lacks_spares = False
        elif self._spare_timer is None:
            self._spares = asyncio.ensure_future(self._make_spare())

    async def _make_spare(self) -> None:
        try:
            self._add_segment(await self._run_on_worker(Pool.UPKEEP, self._create_segment, self._next_number()))
        except OSError as exception:
            self._report_disk_full(exception)
            self._spare_timer = asyncio.get_running_loop().call_later(SPARE_PAUSE_MS / 1000, self._try_spares)
        else:
            self._try_spares()

    def _report_disk_full(self, exception: OSError) -> None:
        if not self.lacks_spares:
            logger.warning("%s: not enough disk space for the log: %s", self._directory, exception)
        self.lacks_spares = True

    def _try_spares(self) -> None:
        self._spare_timer = None
        if self._is_zeroing:  # the next batch tries again
            return
        self._spares = None
        if self._running and not self._closing:
            self._adjust_spares()

    async def _delete_segment(self, segment: Segment) -> None:
        def delete() -> None:
            segment.file.close()
            self._files.remove(segment.path)
            self._files.sync_directory(self._directory)

        try:
            await self._run_on_worker(Pool.UPKEEP, delete)
        except OSError as exception:
            self._deletion_failed = True
            logger.warning("cannot delete %s, so the log will not shrink until a restart: %s", segment.path, exception)

    async def _retry_while_full(self, pool: Pool, work: Callable[..., Any], *args: Any) -> Any:
        """Run `work`, retrying while the disk is full. Some file systems need free space even to overwrite."""
        while True:
            try:
                return await self._run_on_worker(pool, work, *args)
            except OSError as exception:
                if self._closing or not disk_is_full(exception):
                    raise
                self._report_disk_full(exception)
            await asyncio.sleep(FULL_PAUSE_MS / 1000)

    async def _run_on_worker(self, pool: Pool, work: Callable[..., Any], *args: Any) -> Any:
        if self._workers is None:
            return work(*args)
        return await self._workers.run(work, *args, pool=pool)


async def submit_and_wait(log: DurableLog, *records: Record) -> None:
    """Submit records, and wait until they and all submitted before are durable.

    The records are written even if the caller is cancelled.
    """
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def written() -> None:
        if not done.done():
            done.set_result(None)

    log.submit(list(records), written)
    await done
