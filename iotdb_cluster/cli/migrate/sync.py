"""Makes the target's points equal to the source's, one bounded time range of a batch at a time.

Counts from both servers decide how a range is split and which devices need a copy. Each range that is copied is read
back from the target and compared by checksum. The same procedure therefore copies, verifies and catches up.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple, Protocol, Self

import numpy as np

from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.cli.import_export.import_session import call_with_retries
from iotdb_cluster.cli.migrate.checksums import Checksums, MigrationRows
from iotdb_cluster.cli.migrate.state import MigrationStateFile
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.precision import from_ms

RANGE_POINTS_MAX = 4_000_000  # copied between two checkpoints
RECOPY_POINTS_MAX = 100_000  # a larger range that the target mostly has is split to find the difference
SPLIT_WAYS_MAX = 16
COPY_ATTEMPTS = 2
TTL_MARGIN_MS = 60_000
EARLIEST, LATEST = -(2**63), 2**63 - 1


class Span(NamedTuple):
    """A time range that includes both ends."""

    start: int
    end: int

    def condition(self, time: str = "time") -> str:
        terms = [f"{time} >= {self.start}"] * (self.start > EARLIEST) + [f"{time} <= {self.end}"] * (self.end < LATEST)
        return " WHERE " + " AND ".join(terms) if terms else ""


class RangeSummary(NamedTuple):
    """The number of points and the first and last timestamp, for each device and column of a batch."""

    counts: Int64Array
    first: Int64Array
    last: Int64Array

    @classmethod
    def empty(cls, shape: tuple[int, ...]) -> RangeSummary:
        return cls(np.zeros(shape, np.int64), np.full(shape, LATEST), np.full(shape, EARLIEST))

    def select_devices(self, devices: BoolArray) -> RangeSummary:
        return RangeSummary(self.counts[devices], self.first[devices], self.last[devices])

    def differs(self, other: RangeSummary) -> BoolArray:
        """Return a mask of the devices whose counts or time bounds differ between the two summaries."""
        return np.asarray(np.not_equal(self, other).any(axis=(0, 2)))


class SyncBatch(Protocol):
    """A set of series that one query can read. `series_mask[device, column]` marks the series that exist."""

    series_mask: BoolArray
    ttl_ms: int

    def name(self, device: int, column: int, /) -> str: ...
    def select_devices(self, devices: BoolArray, /) -> Self: ...
    def summarize(self, span: Span, *, source: bool) -> RangeSummary: ...
    def scan(self, span: Span, points: int, /, *, source: bool) -> Iterator[MigrationRows]: ...
    def write(self, pages: Iterable[MigrationRows]) -> dict[tuple[int, int], str]:
        """Write rows to the target. Return the reason for rejected points, by (device, column)."""

    def delete(self, series: BoolArray, span: Span) -> None: ...


@dataclass(slots=True)
class SyncTotals:
    """The numbers of the source's points, by outcome. Copied points are also verified."""

    copied: int = 0
    equal: int = 0  # the target had them, with the same checksum
    skipped: int = 0  # with --quick: the target had the same count


@dataclass(frozen=True, slots=True)
class SyncOptions:
    """The options for copying points. The repr is part of the resume key, so the names must not change."""

    span: Span
    precision: str
    retry_s: float
    quick: bool
    delete: bool


class PointSync:
    """Copies and verifies the points of batches, one time range at a time.

    `checkpoint` receives the timestamp up to which the current batch is finished, and the finished fraction.
    """

    def __init__(
        self,
        options: SyncOptions,
        state: MigrationStateFile,
        totals: SyncTotals,
        checkpoint: Callable[[int, float], None],
    ) -> None:
        self._options, self._state, self._totals, self._checkpoint = options, state, totals, checkpoint
        self._points = self._finished = 0
        self._is_whole = True

    def run(self, batch: SyncBatch, start: int = EARLIEST) -> None:
        self._points = self._finished = 0
        self._visit(batch, Span(max(start, self._options.span.start), self._options.span.end), is_top=True)

    def count(self, batch: SyncBatch) -> int:
        """Return the number of points that the source has."""
        span = self._unexpired(batch, self._options.span)
        try:
            return int(
                call_with_retries(lambda: batch.summarize(span, source=True), self._options.retry_s).counts.sum()
            )
        except RequestRefused as error:
            return sum(map(self.count, self._split_batch(batch, error)))

    def _unexpired(self, batch: SyncBatch, span: Span) -> Span:
        """Narrow a time range to exclude points that are about to expire, which could vanish between two reads."""
        if not batch.ttl_ms:
            return span
        oldest_ms = int(time.time() * 1_000) - batch.ttl_ms + min(TTL_MARGIN_MS, batch.ttl_ms // 10)
        return Span(max(span.start, from_ms(oldest_ms, self._options.precision)), span.end)

    def _split_batch(self, batch: SyncBatch, error: RequestRefused) -> list[SyncBatch]:
        """Halve a batch whose query was refused, to isolate the cause. For one device, report the error instead."""
        count = len(batch.series_mask)
        if count == 1:
            for column in np.flatnonzero(batch.series_mask[0]).tolist():
                self._state.error(f"points of {batch.name(0, column)}: {error}")
            return []
        return [
            batch.select_devices(np.arange(count) < count // 2),
            batch.select_devices(np.arange(count) >= count // 2),
        ]

    def _visit(self, batch: SyncBatch, span: Span, is_top: bool = False) -> None:
        try:
            parts = call_with_retries(
                lambda: self._step(batch, self._unexpired(batch, span), is_top), self._options.retry_s
            )
        except RequestRefused as error:
            was_whole, self._is_whole = self._is_whole, False  # one half's position does not hold for the other
            for half in self._split_batch(batch, error):
                self._visit(half, span)
            self._is_whole = was_whole
            return
        for part, part_span in parts:
            self._visit(part, part_span)
            if self._is_whole:
                self._checkpoint(part_span.end, self._finished / max(self._points, self._finished, 1))

    def _step(self, batch: SyncBatch, span: Span, is_top: bool) -> list[tuple[SyncBatch, Span]]:
        """Synchronize one time range of a batch or, if it is too large, return the subranges to process instead."""
        if span.start > span.end:
            return []
        source, target = batch.summarize(span, source=True), batch.summarize(span, source=False)
        differs = source.differs(target)
        active = differs if self._options.quick else differs | source.counts.any(axis=1)
        if is_top:
            self._points = int(source.counts.sum())
        skipped, parts = int(source.counts[~active].sum()), []
        if active.any():
            batch, source, target, differs = (
                batch.select_devices(active),
                source.select_devices(active),
                target.select_devices(active),
                differs[active],
            )
            span = Span(
                int(min(source.first.min(), target.first.min())), int(max(source.last.max(), target.last.max()))
            )
            parts = [(batch, part) for part in _split(span, source, target, differs, is_top)]
            if not parts:
                self._transfer(batch, span, source, differs)
        self._totals.skipped += skipped
        self._finished += skipped
        return parts

    def _read_checksums(self, batch: SyncBatch, span: Span, points: int, *, source: bool) -> Checksums:
        checksums = Checksums(batch.series_mask)
        for rows in batch.scan(span, points, source=source):
            checksums.add(rows)
        return checksums

    def _transfer(self, batch: SyncBatch, span: Span, source: RangeSummary, differs: BoolArray) -> None:
        points, copied = source.counts.sum(axis=1), 0
        if not differs.all():
            same_counts, count = batch.select_devices(~differs), int(points[~differs].sum())
            source_sums, target_sums = (
                self._read_checksums(same_counts, span, count, source=side) for side in (True, False)
            )
            differs = differs.copy()
            differs[~differs] = (source_sums.differs(target_sums) | (source_sums.counts < source.counts[~differs])).any(
                axis=1
            )
        if differs.any():
            copied = self._copy(batch.select_devices(differs), span, source.counts[differs])
        self._totals.copied += copied
        self._totals.equal += int(points[~differs].sum())
        self._finished += int(points.sum())

    def _copy(self, batch: SyncBatch, span: Span, counted: Int64Array, attempt: int = 1) -> int:
        """Copy and verify a range. Return the number of verified points."""
        read, points = Checksums(batch.series_mask), int(counted.sum())
        rejected = batch.write(map(read.add, batch.scan(span, points, source=True)))
        stored = self._read_checksums(batch, span, points, source=False)
        failed = read.differs(stored) | (read.counts < counted)  # a surplus is fine: new points may have arrived
        needs_retry = np.asarray(failed.any(axis=1))
        if not needs_retry.any():
            return int(read.counts.sum())
        if attempt < COPY_ATTEMPTS:
            if self._options.delete:
                batch.delete(read.differs(stored), span)
            batch, span = batch.select_devices(needs_retry), self._unexpired(batch, span)
            counted = batch.summarize(span, source=True).counts
            return int(read.counts[~needs_retry].sum()) + self._copy(batch, span, counted, attempt + 1)
        for device, column in np.argwhere(failed).tolist():
            source_count, target_count = int(read.counts[device, column]), int(stored.counts[device, column])
            if (device, column) in rejected:
                reason = f"the target rejects points: {rejected[device, column]}"
            elif source_count < counted[device, column]:
                reason = f"the source counts {counted[device, column]:,} points but returns {source_count:,}"
            elif source_count == target_count:
                reason = "the checksums differ"
            else:
                reason = f"the source has {source_count:,} points and the target {target_count:,}"
                if target_count > source_count and not self._options.delete:
                    reason += "; --delete removes those that only the target has"
            self._state.error(f"points of {batch.name(device, column)} from {span.start} to {span.end}: {reason}")
        return int(read.counts[~failed].sum())


def _split(span: Span, source: RangeSummary, target: RangeSummary, differs: BoolArray, is_top: bool) -> list[Span]:
    """Return the parts of a range that is too large to transfer as a whole; otherwise nothing."""
    points = int(max(source.counts.sum(), target.counts.sum()))
    changed, present = int(source.counts[differs].sum()), int(target.counts[differs].sum())
    is_recopy = changed > RECOPY_POINTS_MAX and 2 * present > changed
    if span.start == span.end or not (is_recopy or points > RANGE_POINTS_MAX):
        return []
    if is_top and is_recopy:  # after an earlier run, most new points are newer than all that the target has
        newest = target.last[differs].max(axis=1)
        cut = int(newest[newest > EARLIEST].min())
        if cut < span.end:
            return [Span(span.start, cut), Span(cut + 1, span.end)]
    length = span.end - span.start + 1
    ways = min(max(points // RANGE_POINTS_MAX + 1, 4 * is_recopy), SPLIT_WAYS_MAX, length)
    return [Span(start, stop - 1) for start, stop in pairwise(span.start + length * n // ways for n in range(ways + 1))]
