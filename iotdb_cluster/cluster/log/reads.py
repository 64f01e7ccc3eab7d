"""Reads uncached entries from the log segments, either synchronously or ahead of time on a worker."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence

from crc32c import crc32c

from iotdb_cluster.cluster.log.record import decode_entries
from iotdb_cluster.cluster.log.replica_log import ReadAheadCallback, RunLocation
from iotdb_cluster.cluster.log.segment import Segment
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.raft import Entries
from iotdb_cluster.runtime.world import Pool, Workers

logger = logging.getLogger(__name__)


class SegmentReader:
    """The reader of a log's segments. Read-ahead is available (`active`) only while the log's writer runs."""

    def __init__(self, segments: Mapping[int, Segment], workers: Workers | None) -> None:
        self._segments = segments
        self._workers = workers
        self._fetches: set[asyncio.Task[None]] = set()
        self.active = False

    def start(self) -> None:
        self.active = self._workers is not None

    def read(self, run: RunLocation) -> Entries:
        """Read the entries of one append record. Raises CorruptData."""
        segment = self._segments.get(run.position >> 32)
        if segment is None:
            raise CorruptData(f"log segment {run.position >> 32} does not exist")
        offset = run.position & 0xFFFFFFFF
        data = segment.file.read(offset, run.length)
        if crc32c(data) != run.crc:
            raise CorruptData(
                f"{segment.path} offset {offset}: {run.length} bytes of entries do not match their checksum"
            )
        return decode_entries(data)

    def read_ahead(self, runs: Sequence[RunLocation], done: ReadAheadCallback) -> None:
        """Read runs on a worker, stopping at the first failure, and pass the result to `done` on the event loop."""
        if self._workers is None:
            done([])
            return
        task = asyncio.ensure_future(self._fetch(self._workers, runs, done))
        self._fetches.add(task)
        task.add_done_callback(self._fetches.discard)

    async def _fetch(self, workers: Workers, runs: Sequence[RunLocation], done: ReadAheadCallback) -> None:
        loaded: list[tuple[RunLocation, Entries]] = []
        try:
            await workers.run(lambda: loaded.extend((run, self.read(run)) for run in runs), pool=Pool.SHORT)
        except (OSError, CorruptData) as error:
            # The segment may have been reused meanwhile. A replica that still needs the entries reads them
            # synchronously, and gets the error if there is one.
            logger.debug("read-ahead stopped early: %s", error)
        done(loaded)

    async def close(self) -> None:
        """Disable read-ahead and wait for the reads in progress."""
        self.active = False
        if self._fetches:
            await asyncio.wait(self._fetches)
