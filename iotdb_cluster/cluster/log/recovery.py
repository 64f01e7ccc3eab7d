"""Recovers the log from its segments: where it begins and ends, and the state of each replica.

The scan examines every block boundary of every segment. The batch with the highest sequence number names the oldest one
that is still needed, and all batches in between must be intact. If one is missing, or if a batch was started although
its predecessor is missing, synced data is lost and the log is corrupt.
"""

from __future__ import annotations

import posixpath
import struct
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import numpy as np
from crc32c import crc32c

from iotdb_cluster.cluster.log.batch import MAGIC, BatchHead, Placed, padded, read_head, read_table
from iotdb_cluster.cluster.log.record import Append, Install, Kind, Record, Remove, decode_content, decode_terms
from iotdb_cluster.cluster.log.replica_log import ReplicaLog
from iotdb_cluster.cluster.log.segment import FIRST_BATCH, Segment
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import LOG_BLOCK_BYTES
from iotdb_cluster.runtime.world import FileSystem, read_file


class Run(NamedTuple):
    """An append record without its payloads."""

    replica: int
    first: int
    number: int
    starts: list[tuple[int, int]]
    changes: list[int]
    place: tuple[int, int, int]


@dataclass(slots=True)
class Found:
    """A batch with an intact header, as found on disk. `records` is None if the rest is torn or corrupt."""

    head: BatchHead
    segment: Segment
    offset: int
    records: list[Record | Run] | None

    @property
    def end(self) -> int:
        return self.offset + padded(self.head.total_bytes)

    def __str__(self) -> str:
        return f"{self.segment.path} offset {self.offset}"


@dataclass(slots=True)
class Scan:
    """The result of a recovery scan: the log's batches in order (`chain`), and the `torn` ones after its end."""

    chain: list[Found] = field(default_factory=list)
    begun: list[Found] = field(default_factory=list)
    lost: list[tuple[int, int]] = field(default_factory=list)  # accepted losses: first and last sequence


def scan(segments: Sequence[Segment], accepted: Sequence[tuple[int, int]], accept_loss: bool) -> Scan:
    """Find the log's batches in its segments.

    A hole raises CorruptData with the file and offset, unless it is in `accepted` or `accept_loss` is set.
    """
    found: list[Found] = []
    for segment in segments:
        found.extend(scan_segment(segment))
    intact: dict[int, Found] = {}
    twice: list[Found] = []
    for batch in found:
        if batch.records is not None:
            other = intact.setdefault(batch.head.sequence, batch)
            if other is not batch:
                twice.append(batch)
    result = Scan(lost=list(accepted))
    newest = max(intact.values(), key=lambda batch: batch.head.sequence, default=None)
    last = 0
    if newest is not None:
        last = newest.head.sequence
        for batch in twice:
            if batch.head.sequence >= newest.head.oldest:
                other = intact[batch.head.sequence]
                raise CorruptData(f"{batch}: batch {batch.head.sequence} of the log exists twice, also at {other}")
        result.chain = [intact[number] for number in range(newest.head.oldest, last + 1) if number in intact]
        for first, until in _holes(newest.head.oldest, last, intact):
            if not any(a <= first and until <= b for a, b in accepted):
                if not accept_loss:
                    raise CorruptData(_missing(first, found, intact, newest))
                result.lost.append((first, until))
    result.begun = [batch for batch in found if batch.records is None and batch.head.sequence > last]
    ahead = [batch for batch in result.begun if batch.head.sequence > last + 1]
    if ahead and not accept_loss:
        worst = min(ahead, key=lambda batch: batch.head.sequence)
        raise CorruptData(
            f"{worst}: batch {worst.head.sequence} of the log was started, so the previous batch had been synced, but "
            f"the last intact batch is {last}: synced data is lost"
        )
    return result


def _holes(oldest: int, last: int, intact: dict[int, Found]) -> Iterable[tuple[int, int]]:
    """Yield (first, last) for each range of missing sequence numbers."""
    start = 0
    for number in range(oldest, last + 1):
        if number not in intact:
            start = start or number
        elif start:
            yield start, number - 1
            start = 0


def _missing(number: int, found: Iterable[Found], intact: dict[int, Found], newest: Found) -> str:
    """Return the error message for a missing batch, with its probable location."""
    damaged = next((batch for batch in found if batch.head.sequence == number and batch.records is None), None)
    before = intact.get(number - 1)
    if damaged is not None:
        place = str(damaged)
    elif before is not None:
        place = f"{before.segment.path} offset {before.end}"
    else:
        behind = intact[min(sequence for sequence in intact if sequence > number)]
        place = f"before {behind}"
    return (
        f"{place}: batch {number} of the log is missing or corrupt, but the log continues to batch "
        f"{newest.head.sequence} at {newest}; replace this node or, if its data has no other copy, start it with "
        "--accept-loss"
    )


def scan_segment(segment: Segment) -> list[Found]:
    """Return every batch of this log in the segment that has an intact header."""
    data = segment.file.read(0, segment.size)
    if len(data) != segment.size:
        raise CorruptData(f"{segment.path} offset {len(data)}: the log segment is truncated")
    blocks = len(data) // LOG_BLOCK_BYTES
    words = np.frombuffer(data, ">u4", count=blocks * (LOG_BLOCK_BYTES // 4))[:: LOG_BLOCK_BYTES // 4]
    result: list[Found] = []
    end = FIRST_BATCH  # end of the last intact batch; its payload may contain bytes that look like a header
    for block in np.flatnonzero(words == MAGIC).tolist():
        offset = block * LOG_BLOCK_BYTES
        if offset < end:
            continue
        try:
            head = read_head(data, offset)
            if head is None or head.log_id != segment.log_id:
                continue
            placed = read_table(data, offset, head)
            records = None if placed is None else [_decode(data, segment, offset, place) for place in placed]
        except CorruptData as exception:
            raise CorruptData(f"{segment.path} offset {offset}: {exception}") from exception
        batch = Found(head, segment, offset, records)
        result.append(batch)
        if records is not None:
            end = batch.end
    return result


def _decode(data: bytes, segment: Segment, batch: int, placed: Placed) -> Record | Run:
    start = batch + placed.offset
    content = memoryview(data)[start : start + placed.length]
    if placed.kind is Kind.APPEND:
        first, count, starts, changes = decode_terms(content)
        return Run(
            placed.replica, first, count, starts, changes, (segment.number << 32 | start, placed.length, placed.crc)
        )
    return decode_content(placed.kind, placed.replica, content)


def make_durable(found: Scan) -> None:
    """Rewrite and sync the log's last batch, and zero the torn batches after it. Raises OSError.

    The last batch may have been read from the page cache without being on disk, and a torn batch must not appear valid
    later.
    """
    touched: dict[int, Segment] = {}
    zeros = bytes(LOG_BLOCK_BYTES)
    if found.chain:
        last = found.chain[-1]
        data = last.segment.file.read(last.offset, last.end - last.offset)
        last.segment.file.write(last.offset, data)
        if last.end < last.segment.size:
            last.segment.file.write(last.end, zeros)
        touched[last.segment.number] = last.segment
    for batch in found.begun:
        batch.segment.file.write(batch.offset, zeros)
        touched[batch.segment.number] = batch.segment
    for number in sorted(touched):
        touched[number].file.sync()


# --- replay -----------------------------------------------------------------------------------------------------------


def replay(found: Scan, view: Callable[[int], ReplicaLog], remove: Callable[[int], None]) -> None:
    """Apply the scanned records to the replicas' logs, in order. Raises CorruptData if entries are missing."""
    known: set[int] = set()  # replicas for which entries or a snapshot were replayed
    broken: set[int] = set()  # replicas with a gap in their entries, caused by an accepted loss
    replicas: dict[int, ReplicaLog] = {}
    for batch in found.chain:
        for record in batch.records or ():
            replica = record.replica
            if isinstance(record, Remove):
                known.discard(replica)
                broken.discard(replica)
                replicas.pop(replica, None)
                remove(replica)
                continue
            log = replicas.get(replica)
            if log is None:
                log = replicas[replica] = view(replica)
            if isinstance(record, Run):
                _replay_run(log, record, known, broken, bool(found.lost), batch)
                continue
            if isinstance(record, Append):
                raise CorruptData(f"{batch}: an append record was decoded with its payloads")
            if isinstance(record, Install):
                known.add(replica)
                broken.discard(replica)
            log.apply(record)
    for replica, log in sorted(replicas.items()):
        held = log.first_held
        if held > log.compacted[0] + 1:
            if not found.lost:
                raise CorruptData(
                    f"{found.chain[0]}: replica {replica} has entries starting at {held}, but none directly after its "
                    f"compaction index {log.compacted[0]}"
                )
            log.lose_from(0)
        if found.lost:
            log.lose_from(log.last_index() + 1)


def _replay_run(log: ReplicaLog, run: Run, known: set[int], broken: set[int], lossy: bool, batch: Found) -> None:
    last = log.last_index()
    if run.first > last + 1:
        # If these are the replica's first entries in the scan, the earlier ones were in released segments.
        if log.replica in known and not lossy:
            raise CorruptData(
                f"{batch}: replica {log.replica} has a gap in its log: entries end at {last} and resume at {run.first}"
            )
        if log.replica in known:
            broken.add(log.replica)
            return
        log.start_behind(run.first - 1)
    elif log.replica in broken:
        broken.discard(log.replica)
    known.add(log.replica)
    log.append(run.first, run.number, run.starts, run.changes, run.place)


# --- accepted losses --------------------------------------------------------------------------------------------------

ACCEPTED: Final = "accepted-loss"
_ACCEPTED_HEAD: Final = struct.Struct(">4sBxxxI")
_ACCEPTED_PART: Final = struct.Struct(">QQ")


def load_accepted(files: FileSystem, directory: str) -> list[tuple[int, int]]:
    """Load the holes that the operator has accepted, as (first, last) sequence numbers. Raises CorruptData."""
    path = posixpath.join(directory, ACCEPTED)
    if not files.exists(path):
        return []
    data = read_file(files, path)
    if len(data) < _ACCEPTED_HEAD.size + 4 or int.from_bytes(data[-4:], "big") != crc32c(data[:-4]):
        raise CorruptData(f"{path} offset 0: the list of accepted losses is corrupt")
    magic, version, count = _ACCEPTED_HEAD.unpack_from(data)
    if magic != b"ICLA" or version != 1:
        raise CorruptData(
            f"{path} offset 0: the list of accepted losses has unsupported version {version} (supported: 1)"
        )
    return [_ACCEPTED_PART.unpack_from(data, _ACCEPTED_HEAD.size + 16 * at) for at in range(count)]


def encode_accepted(lost: Sequence[tuple[int, int]]) -> bytes:
    """Encode the list of accepted losses.

    Big-endian: "ICLA", u8 version (1), three zero bytes, u32 count, u64 first and u64 last sequence each, CRC32C.
    """
    data = _ACCEPTED_HEAD.pack(b"ICLA", 1, len(lost)) + b"".join(_ACCEPTED_PART.pack(*part) for part in lost)
    return data + crc32c(data).to_bytes(4, "big")
