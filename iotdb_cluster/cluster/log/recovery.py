"""Recovers the log from its segments: where it begins and ends, and the state of each replica. Verifies segments.

The scan examines every block boundary of every segment. The batch with the highest sequence number names the oldest one
that is still needed, and all batches in between must be intact. If one is missing, or if a batch was started although
its predecessor is missing, synced data is lost and the log is corrupt.
"""

from __future__ import annotations

import posixpath
import struct
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec
import numpy as np
from crc32c import crc32c

from iotdb_cluster.cluster.log.batch import (
    BATCH_HEADER_BYTES,
    MAGIC,
    BatchHeader,
    RecordLocation,
    padded_length,
    read_header,
    read_table,
)
from iotdb_cluster.cluster.log.evidence_file import EvidenceFile
from iotdb_cluster.cluster.log.record import (
    AppendRecord,
    InstallRecord,
    Record,
    RecordKind,
    RemoveRecord,
    decode_content,
    decode_terms,
)
from iotdb_cluster.cluster.log.replica_log import ReplicaLog
from iotdb_cluster.cluster.log.segment import FIRST_BATCH_OFFSET, Segment, open_segment
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import LOG_BLOCK_BYTES, MIB
from iotdb_cluster.runtime.world import FileSystem, read_file

END_FILE: Final = "end"

STEP_BYTES = MIB


class RecordedEnd(msgspec.Struct, frozen=True):
    """The number of a synced batch of the log.

    The segments alone cannot show that the newest of them was deleted or replaced by an older version.
    """

    sequence: int


def end_file(files: FileSystem, directory: str) -> EvidenceFile[RecordedEnd]:
    """Return the file that records the end of the log in a directory."""
    return EvidenceFile(files, directory, END_FILE, RecordedEnd)


def describe_lost_end(location: str, last: int, recorded: int) -> str:
    """Return the error message for a log that ends at batch `last`, although it has had batch `recorded`."""
    text = (
        f"{location}: the log ends at batch {last}, but it had reached batch {recorded}: a segment was deleted, is "
        "corrupt, or was replaced by an older version"
    )
    return f"{text}; if its data has no other copy, --accept-loss starts with what is left" if last else text


class SegmentContent(NamedTuple):
    """A segment, and the sequence numbers of the synced batches that it must have. A free segment has none."""

    segment: Segment
    batches: range


def verify_segment(files: FileSystem, content: SegmentContent) -> Generator[int]:
    """Read a segment from the disk in steps, yielding the bytes of each. Raises CorruptData or OSError."""
    segment = content.segment
    files.drop_cache(segment.path)
    stored = open_segment(files, segment.path.rpartition("/")[0], segment.number)
    with closing(stored.file) as file:
        if (stored.log_id, stored.size) != (segment.log_id, segment.size):
            raise CorruptData(f"{segment.path}: this segment belongs to another log")
        offset = reported = FIRST_BATCH_OFFSET
        for sequence in content.batches:
            header = read_header(file.read(offset, BATCH_HEADER_BYTES), 0)
            if (
                header is None
                or (header.log_id, header.sequence) != (segment.log_id, sequence)
                or read_table(file.read(offset, header.total_bytes), 0, header) is None
            ):
                raise CorruptData(f"{segment.path} offset {offset}: batch {sequence} of the log is missing or corrupt")
            offset += padded_length(header.total_bytes)
            if offset - reported >= STEP_BYTES:
                yield offset - reported
                reported = offset
    yield offset - reported


class ScannedAppend(NamedTuple):
    """An append record without its payloads."""

    replica: int
    first: int
    entry_count: int
    starts: list[tuple[int, int]]
    changes: list[int]
    location: tuple[int, int, int]


@dataclass(slots=True)
class ScannedBatch:
    """A batch with an intact header, as found on disk. `records` is None if the rest is torn or corrupt."""

    header: BatchHeader
    segment: Segment
    offset: int
    records: list[Record | ScannedAppend] | None

    @property
    def end(self) -> int:
        return self.offset + padded_length(self.header.total_bytes)

    def __str__(self) -> str:
        return f"{self.segment.path} offset {self.offset}"


@dataclass(slots=True)
class LogScan:
    """The result of a recovery scan: the log's batches in order (`chain`), and the `torn` ones after its end."""

    chain: list[ScannedBatch] = field(default_factory=list)
    torn: list[ScannedBatch] = field(default_factory=list)
    lost: list[tuple[int, int]] = field(default_factory=list)  # accepted losses: first and last sequence


def scan(segments: Sequence[Segment], accepted: Sequence[tuple[int, int]], accept_loss: bool) -> LogScan:
    """Find the log's batches in its segments.

    Raises CorruptData, with the file and offset, if a synced batch is missing. `accepted` has the ranges of sequence
    numbers whose loss the operator has accepted earlier, and `accept_loss` accepts any further ones.
    """
    # Segments are recycled, so only the sequence numbers of the batches give their order.
    batches: list[ScannedBatch] = []
    for segment in segments:
        batches.extend(scan_segment(segment))
    intact: dict[int, ScannedBatch] = {}
    duplicates: list[ScannedBatch] = []
    for batch in batches:
        if batch.records is not None:
            other = intact.setdefault(batch.header.sequence, batch)
            if other is not batch:
                duplicates.append(batch)

    # The newest intact batch names the oldest one that is needed. All batches in between were synced, so a hole among
    # them is a loss. Older ones are leftovers in released segments.
    result = LogScan(lost=list(accepted))
    newest = max(intact.values(), key=lambda batch: batch.header.sequence, default=None)
    last = 0
    if newest is not None:
        last = newest.header.sequence
        for batch in duplicates:
            if batch.header.sequence >= newest.header.oldest:
                other = intact[batch.header.sequence]
                raise CorruptData(f"{batch}: batch {batch.header.sequence} of the log exists twice, also at {other}")
        result.chain = [intact[number] for number in range(newest.header.oldest, last + 1) if number in intact]
        for first, until in _holes(newest.header.oldest, last, intact):
            if not any(a <= first and until <= b for a, b in accepted):
                if not accept_loss:
                    raise CorruptData(_describe_missing(first, batches, intact, newest))
                result.lost.append((first, until))

    # A batch is started only after its predecessor is synced. A crash thus explains a torn batch directly after the
    # last intact one, but none beyond it.
    result.torn = [batch for batch in batches if batch.records is None and batch.header.sequence > last]
    ahead = [batch for batch in result.torn if batch.header.sequence > last + 1]
    if ahead and not accept_loss:
        worst = min(ahead, key=lambda batch: batch.header.sequence)
        raise CorruptData(
            f"{worst}: batch {worst.header.sequence} of the log was started, so the previous batch had been synced, "
            f"but the last intact batch is {last}: synced data is lost"
        )
    return result


def _holes(oldest: int, last: int, intact: dict[int, ScannedBatch]) -> Iterable[tuple[int, int]]:
    """Yield (first, last) for each range of missing sequence numbers."""
    start = 0
    for number in range(oldest, last + 1):
        if number not in intact:
            start = start or number
        elif start:
            yield start, number - 1
            start = 0


def _describe_missing(
    number: int, batches: Iterable[ScannedBatch], intact: dict[int, ScannedBatch], newest: ScannedBatch
) -> str:
    """Return the error message for a missing batch, with its probable location."""
    corrupt = next((batch for batch in batches if batch.header.sequence == number and batch.records is None), None)
    before = intact.get(number - 1)
    if corrupt is not None:
        location = str(corrupt)
    elif before is not None:
        location = f"{before.segment.path} offset {before.end}"
    else:
        after = intact[min(sequence for sequence in intact if sequence > number)]
        location = f"before {after}"
    return (
        f"{location}: batch {number} of the log is missing or corrupt, but the log continues to batch "
        f"{newest.header.sequence} at {newest}; if its data has no other copy, --accept-loss starts with what is "
        "left"
    )


def scan_segment(segment: Segment) -> list[ScannedBatch]:
    """Return every batch of this log in the segment that has an intact header."""
    data = segment.file.read(0, segment.size)
    if len(data) != segment.size:
        raise CorruptData(f"{segment.path} offset {len(data)}: the log segment is truncated")
    blocks = len(data) // LOG_BLOCK_BYTES
    words = np.frombuffer(data, ">u4", count=blocks * (LOG_BLOCK_BYTES // 4))[:: LOG_BLOCK_BYTES // 4]
    result: list[ScannedBatch] = []
    end = FIRST_BATCH_OFFSET  # end of the last intact batch; its payload may contain bytes that look like a header
    for block in np.flatnonzero(words == MAGIC).tolist():
        offset = block * LOG_BLOCK_BYTES
        if offset < end:
            continue
        try:
            header = read_header(data, offset)
            if header is None or header.log_id != segment.log_id:
                continue
            locations = read_table(data, offset, header)
            records = (
                None if locations is None else [_decode(data, segment, offset, location) for location in locations]
            )
        except CorruptData as exception:
            raise CorruptData(f"{segment.path} offset {offset}: {exception}") from exception
        batch = ScannedBatch(header, segment, offset, records)
        result.append(batch)
        if records is not None:
            end = batch.end
    return result


def _decode(data: bytes, segment: Segment, batch_offset: int, location: RecordLocation) -> Record | ScannedAppend:
    start = batch_offset + location.offset
    content = memoryview(data)[start : start + location.length]
    if location.kind is RecordKind.APPEND:
        first, count, starts, changes = decode_terms(content)
        return ScannedAppend(
            location.replica,
            first,
            count,
            starts,
            changes,
            (segment.number << 32 | start, location.length, location.crc),
        )
    return decode_content(location.kind, location.replica, content)


def make_durable(log_scan: LogScan) -> None:
    """Rewrite and sync the log's last batch, and zero the torn batches after it. Raises OSError.

    The last batch may have been read from the page cache without being on disk, and a torn batch must not appear valid
    later.
    """
    touched: dict[int, Segment] = {}
    zeros = bytes(LOG_BLOCK_BYTES)
    if log_scan.chain:
        last = log_scan.chain[-1]
        data = last.segment.file.read(last.offset, last.end - last.offset)
        last.segment.file.write(last.offset, data)
        if last.end < last.segment.size:
            last.segment.file.write(last.end, zeros)
        touched[last.segment.number] = last.segment
    for batch in log_scan.torn:
        batch.segment.file.write(batch.offset, zeros)
        touched[batch.segment.number] = batch.segment
    for number in sorted(touched):
        touched[number].file.sync()


# --- replay -----------------------------------------------------------------------------------------------------------


def replay(log_scan: LogScan, view: Callable[[int], ReplicaLog], remove: Callable[[int], None]) -> None:
    """Apply the scanned records to the replicas' logs, in order. Raises CorruptData if entries are missing."""
    seen: set[int] = set()  # replicas for which entries or a snapshot were replayed
    replicas: dict[int, ReplicaLog] = {}
    for batch in log_scan.chain:
        for record in batch.records or ():
            replica = record.replica
            if isinstance(record, RemoveRecord):
                seen.discard(replica)
                replicas.pop(replica, None)
                remove(replica)
                continue
            log = replicas.get(replica)
            if log is None:
                log = replicas[replica] = view(replica)
            if isinstance(record, ScannedAppend):
                _replay_run(log, record, seen, bool(log_scan.lost), batch)
                continue
            if isinstance(record, AppendRecord):
                raise CorruptData(f"{batch}: an append record was decoded with its payloads")
            if isinstance(record, InstallRecord):
                seen.add(replica)
            log.apply(record)
    for replica, log in sorted(replicas.items()):
        held = log.first_held
        if held > log.compacted[0] + 1:
            if not log_scan.lost:
                raise CorruptData(
                    f"{log_scan.chain[0]}: replica {replica} has entries starting at {held}, "
                    f"but none directly after its compaction index {log.compacted[0]}"
                )
            log.forget_entries()
        if log_scan.lost:
            log.reconcile_hard_state()


def _replay_run(log: ReplicaLog, run: ScannedAppend, seen: set[int], lossy: bool, batch: ScannedBatch) -> None:
    last = log.last_index()
    if run.first > last + 1:
        # If these are the replica's first entries in the scan, the earlier ones were in released segments.
        if log.replica in seen and not lossy:
            raise CorruptData(
                f"{batch}: replica {log.replica} has a gap in its log: entries end at {last} and resume at {run.first}"
            )
        if log.replica in seen:
            return  # the entries after an accepted loss are unusable
        log.start_after(run.first - 1)
    seen.add(log.replica)
    log.append(run.first, run.entry_count, run.starts, run.changes, run.location)


# --- accepted losses --------------------------------------------------------------------------------------------------

ACCEPTED_LOSS_FILE: Final = "accepted-loss"
_ACCEPTED_HEADER: Final = struct.Struct(">4sBxxxI")
_ACCEPTED_PART: Final = struct.Struct(">QQ")


def load_accepted(files: FileSystem, directory: str) -> list[tuple[int, int]]:
    """Load the holes that the operator has accepted, as (first, last) sequence numbers. Raises CorruptData."""
    path = posixpath.join(directory, ACCEPTED_LOSS_FILE)
    if not files.exists(path):
        return []
    data = read_file(files, path)
    if len(data) < _ACCEPTED_HEADER.size + 4 or int.from_bytes(data[-4:], "big") != crc32c(data[:-4]):
        raise CorruptData(f"{path} offset 0: the list of accepted losses is corrupt")
    magic, version, count = _ACCEPTED_HEADER.unpack_from(data)
    if magic != b"ICLA" or version != 1:
        raise CorruptData(
            f"{path} offset 0: the list of accepted losses has unsupported version {version} (supported: 1)"
        )
    return [_ACCEPTED_PART.unpack_from(data, _ACCEPTED_HEADER.size + 16 * index) for index in range(count)]


def encode_accepted(lost: Sequence[tuple[int, int]]) -> bytes:
    """Encode the list of accepted losses.

    Big-endian: "ICLA", u8 version (1), three zero bytes, u32 count, u64 first and u64 last sequence each, CRC32C.
    """
    data = _ACCEPTED_HEADER.pack(b"ICLA", 1, len(lost)) + b"".join(_ACCEPTED_PART.pack(*part) for part in lost)
    return data + crc32c(data).to_bytes(4, "big")
