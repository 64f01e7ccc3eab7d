"""Verifies a segment of the open log by its path, as the next start would read it. The functions block."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing
from typing import NamedTuple

from iotdb_cluster.cluster.log.batch import BATCH_HEADER_BYTES, padded_length, read_header, read_table
from iotdb_cluster.cluster.log.segment import FIRST_BATCH_OFFSET, Segment, open_segment
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.runtime.world import FileSystem

STEP_BYTES = MIB


class SegmentContent(NamedTuple):
    """A segment, and the sequence numbers of the synced batches that it must have. A free segment has none."""

    segment: Segment
    batches: range


def verify_segment(files: FileSystem, content: SegmentContent) -> Generator[int, None, None]:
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
