"""Merges several sources of one device's rows by time, page by page and in either direction."""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import PAGE_ROWS
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.tables import Table, merge_rows, reverse, together

GATHER_PART = 8  # pieces smaller than a batch divided by this are combined before they are yielded


class Source(Protocol):
    """Time-ordered rows that can be loaded page by page.

    Page i is within firsts[i] <= time <= lasts[i]. Pages ascend and do not overlap.
    """

    firsts: Int64Array
    lasts: Int64Array

    def load(self, page: int) -> Table:
        """Return the rows of a page, which may cover less than the page's time bounds."""
        ...


class MemorySource:
    """A paged source over rows that are already in memory."""

    def __init__(self, table: Table) -> None:
        self.table = table
        self.firsts = table.times[::PAGE_ROWS]
        self.lasts = table.times[np.minimum(np.arange(1, len(self.firsts) + 1) * PAGE_ROWS, len(table)) - 1]

    def load(self, page: int) -> Table:
        return self.table[page * PAGE_ROWS : (page + 1) * PAGE_ROWS]


class _Cursor:
    """The position of a merge in one source. A descending scan inverts all times and bounds (~t)."""

    def __init__(self, rank: int, source: Source, low: int, high: int, ascending: bool) -> None:
        self.rank = rank
        self._source = source
        self._low, self._high, self._ascending = low, high, ascending
        begin = int(source.lasts.searchsorted(low, "left"))
        end = int(source.firsts.searchsorted(high, "right"))
        self._pages = iter(range(begin, end) if ascending else range(end - 1, begin - 1, -1))
        self._page = -1
        self._table: Table | None = None
        self.first = self.last = 0

    def __lt__(self, other: _Cursor) -> bool:
        return (self.first, self.rank) < (other.first, other.rank)

    def advance(self) -> bool:
        """Move to the next page. Return False if there is none."""
        self._table = None
        self._page = next(self._pages, -1)
        if self._page < 0:
            return False
        first = max(int(self._source.firsts[self._page]), self._low)
        last = min(int(self._source.lasts[self._page]), self._high)
        self.first, self.last = (first, last) if self._ascending else (~last, ~first)
        return True

    def take(self, bound: int) -> Table:
        """Consume and return the current page's rows with times up to `bound`."""
        table = self._table
        if table is None:
            table = self._source.load(self._page)
            begin = int(table.times.searchsorted(self._low, "left"))
            end = int(table.times.searchsorted(self._high, "right"))
            if begin > 0 or end < len(table):
                table = table[begin:end]
            if not self._ascending:
                table = reverse(table)
        if bound >= self.last:
            self._table = table[len(table) :]
            return table
        cut = int(table.times.searchsorted(bound, "right"))
        self._table = table[cut:]
        self.first = bound + 1
        return table[:cut]


def merged(sources: Sequence[Source], low: int, high: int, ascending: bool = True) -> Iterator[Table]:
    """Merge sources by time and yield non-empty batches. `sources` are in write order, so later ones win.

    A descending scan yields ~t for each time t, so that its batches ascend too.
    """
    cursors: list[_Cursor] = []
    for rank, source in enumerate(sources):
        cursor = _Cursor(rank, source, low, high, ascending)
        if cursor.advance():
            cursors.append(cursor)
    if len(cursors) == 1:
        yield from _alone(cursors[0])
        return
    cursors.sort()
    while cursors:
        interruption_point()
        bound = cursors[0].last
        for cursor in cursors:
            if cursor.first > bound:
                break
            bound = min(bound, cursor.last)
        takers = cursors[: bisect_right(cursors, bound, key=lambda cursor: cursor.first)]
        del cursors[: len(takers)]
        pieces = [cursor.take(bound) for cursor in sorted(takers, key=lambda cursor: cursor.rank)]
        for cursor in takers:
            if bound < cursor.last or cursor.advance():
                insort(cursors, cursor)
        pieces = [piece for piece in pieces if len(piece)]
        if pieces:
            yield pieces[0] if len(pieces) == 1 else merge_rows(pieces, range(len(pieces)))[0]


def _alone(cursor: _Cursor) -> Iterator[Table]:
    """Yield the remaining rows of a cursor, without merging."""
    more = True
    while more:
        interruption_point()
        table = cursor.take(cursor.last)
        more = cursor.advance()
        if len(table):
            yield table


def in_batches(tables: Iterator[Table], rows: int) -> Iterator[Table]:
    """Regroup rows into batches of at most `rows` rows, combining very small ones."""
    waiting: list[Table] = []
    count = 0
    for table in tables:
        waiting.append(table)
        count += len(table)
        if count < max(1, rows // GATHER_PART):
            continue
        whole = together(waiting)
        # Equal slices avoid the copy that a small remainder after full batches would need.
        size = -(-count // -(-count // rows))
        for start in range(0, count, size):
            yield whole[start : start + size]
        waiting, count = [], 0
    if count:
        yield together(waiting)


def pages_of(tables: Iterable[Table], rows: int, bytes_max: int) -> Iterator[Table]:
    """Regroup rows into pages of exactly `rows` rows. A page is shorter if it is the last or reaches `bytes_max`."""
    waiting: list[Table] = []
    count = size = 0
    for table in tables:
        waiting.append(table)
        count += len(table)
        size += table.nbytes
        if count < rows and size < bytes_max:
            continue
        whole = together(waiting)
        end = count - count % rows if count >= rows else count
        for start in range(0, end, rows):
            yield whole[start : min(start + rows, end)]
        waiting = [whole[end:]] if end < count else []
        count -= end
        size = sum(table.nbytes for table in waiting)
    if count:
        yield together(waiting)
