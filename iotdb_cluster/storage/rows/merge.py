"""Merges several sources of one device's rows by time, page by page and in either direction."""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import PAGE_ROWS
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.rows.row_set import RowSet, concat_row_sets, merge_rows, reverse

SMALL_BATCH_DIVISOR = 8  # pieces smaller than a batch divided by this are combined before they are yielded


class PagedSource(Protocol):
    """Time-ordered rows that can be loaded page by page.

    Page i is within firsts[i] <= time <= lasts[i]. Pages ascend and do not overlap.
    """

    firsts: Int64Array
    lasts: Int64Array

    def load(self, page: int) -> RowSet:
        """Return the rows of a page, which may cover less than the page's time bounds."""
        ...


class MemorySource:
    """A paged source over rows that are already in memory."""

    def __init__(self, rows: RowSet) -> None:
        self.rows = rows
        self.firsts = rows.times[::PAGE_ROWS]
        self.lasts = rows.times[-1:]
        if len(rows) > PAGE_ROWS:
            self.lasts = np.append(rows.times[PAGE_ROWS - 1 : -1 : PAGE_ROWS], self.lasts)

    def load(self, page: int) -> RowSet:
        return self.rows if len(self.firsts) == 1 else self.rows[page * PAGE_ROWS : (page + 1) * PAGE_ROWS]


class DeferredSource:
    """A paged source with one page, whose rows are computed when it is loaded."""

    def __init__(self, first: int, last: int, compute: Callable[[], RowSet]) -> None:
        self.firsts = np.array([first])
        self.lasts = np.array([last])
        self._compute = compute

    def load(self, page: int) -> RowSet:
        del page
        return self._compute()


class _Cursor:
    """The position of a merge in one source. A descending scan inverts all times and bounds (~t)."""

    def __init__(self, rank: int, source: PagedSource, low: int, high: int, ascending: bool) -> None:
        self.rank = rank
        self._source = source
        self._low, self._high, self._ascending = low, high, ascending
        begin = int(source.lasts.searchsorted(low, "left"))
        end = int(source.firsts.searchsorted(high, "right"))
        self._pages = iter(range(begin, end) if ascending else range(end - 1, begin - 1, -1))
        self._page = -1
        self._rows: RowSet | None = None
        self.first = self.last = 0

    def __lt__(self, other: _Cursor) -> bool:
        return (self.first, self.rank) < (other.first, other.rank)

    def advance(self) -> bool:
        """Move to the next page. Return False if there is none."""
        self._rows = None
        self._page = next(self._pages, -1)
        if self._page < 0:
            return False
        first = max(int(self._source.firsts[self._page]), self._low)
        last = min(int(self._source.lasts[self._page]), self._high)
        self.first, self.last = (first, last) if self._ascending else (~last, ~first)
        return True

    def take(self, bound: int) -> RowSet:
        """Consume and return the current page's rows up to `bound`. After its last row, call `advance`."""
        rows = self._rows
        if rows is None:
            rows = self._source.load(self._page)
            begin = int(rows.times.searchsorted(self._low, "left"))
            end = int(rows.times.searchsorted(self._high, "right"))
            if begin > 0 or end < len(rows):
                rows = rows[begin:end]
            if not self._ascending:
                rows = reverse(rows)
        if bound >= self.last:
            return rows
        cut = int(rows.times.searchsorted(bound, "right"))
        self._rows = rows[cut:]
        self.first = bound + 1
        return rows[:cut]


def merge_sources(sources: Sequence[PagedSource], low: int, high: int, ascending: bool = True) -> Iterator[RowSet]:
    """Merge sources by time and yield non-empty batches. `sources` are in write order, so later ones win.

    A descending scan yields ~t for each time t, so that its batches ascend too.
    """
    cursors: list[_Cursor] = []
    for rank, source in enumerate(sources):
        cursor = _Cursor(rank, source, low, high, ascending)
        if cursor.advance():
            cursors.append(cursor)
    if len(cursors) == 1:
        yield from _drain(cursors[0])
        return

    cursors.sort()
    while cursors:
        interruption_point()

        # A batch stops at the earliest end of the current pages. No later page has a row up to that time, so all
        # versions of a row are merged in the same batch.
        bound = cursors[0].last
        for cursor in cursors:
            if cursor.first > bound:
                break
            bound = min(bound, cursor.last)
        active = cursors[: bisect_right(cursors, bound, key=lambda cursor: cursor.first)]
        del cursors[: len(active)]

        # The cursors are sorted by time, but the pieces must be in write order for the latest value to win.
        pieces = [cursor.take(bound) for cursor in sorted(active, key=lambda cursor: cursor.rank)]
        for cursor in active:
            if bound < cursor.last or cursor.advance():
                insort(cursors, cursor)

        pieces = [piece for piece in pieces if len(piece)]
        if pieces:
            yield pieces[0] if len(pieces) == 1 else merge_rows(pieces, range(len(pieces)))[0]


def _drain(cursor: _Cursor) -> Iterator[RowSet]:
    """Yield the remaining rows of a cursor, without merging."""
    more = True
    while more:
        interruption_point()
        rows = cursor.take(cursor.last)
        more = cursor.advance()
        if len(rows):
            yield rows


def in_batches(row_sets: Iterator[RowSet], rows: int) -> Iterator[RowSet]:
    """Regroup rows into batches of at most `rows` rows, combining very small ones."""
    pending: list[RowSet] = []
    count = 0
    for row_set in row_sets:
        pending.append(row_set)
        count += len(row_set)
        if count < max(1, rows // SMALL_BATCH_DIVISOR):
            continue
        combined = concat_row_sets(pending)
        # Equal slices avoid the copy that a small remainder after full batches would need.
        size = -(-count // -(-count // rows))
        for start in range(0, count, size):
            yield combined if size == count else combined[start : start + size]
        pending, count = [], 0
    if count:
        yield concat_row_sets(pending)
