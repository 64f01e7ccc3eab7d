"""Keeps the blocks that a replica has just applied, until a link's sender has read them. See docs/design/links.md.

Buffers are not replicated. Losing one costs time but no rows, because the trackers have the rows' times.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import NamedTuple

from iotdb_cluster.common.blocks import Block, Tablet
from iotdb_cluster.common.budget_accounts import BudgetAccount
from iotdb_cluster.common.limits import MIB

BUFFER_BYTES_MAX = 16 * MIB  # for all links and groups of a node
READ_BYTES = 4 * MIB  # a read ends with the entry that reaches this size
WAKE_BYTES = MIB  # a sender does not wait for its interval once a buffer holds this much
BLOCK_BYTES, COLUMN_BYTES, NAME_BYTES = 600, 200, 64  # the memory of the objects around an entry's bytes


class BufferedRows(NamedTuple):
    """The blocks that follow a cursor, by database id and in log order. They are complete up to the log index `end`.

    After a gap, `blocks` is empty, and rows are buffered from `end` on.
    """

    end: int
    is_gap: bool
    blocks: dict[int, list[Block]]
    has_more: bool


class _ShardRows(NamedTuple):
    log_index: int
    size: int
    database_id: int
    blocks: Sequence[Block]


class RowBuffer:
    """All rows of one link's tables that one replica has applied after the log index `start`.

    It is listed in `registry` until it is closed, which frees the rows.
    """

    def __init__(self, pool: RowBufferPool, registry: dict[int, RowBuffer], link: int, start: int) -> None:
        self._pool = pool
        self._registry = registry
        self._link = link
        self._rows: deque[_ShardRows] = deque()
        self.start = start
        self.size = 0
        self.idle_at_ms = 0.0  # the monotonic time at which its reader counts as gone
        self.watchers: dict[Callable[[], None], int] = {}  # each is called while `size` is at least its number
        registry[link] = self

    def append(self, index: int, entry_bytes: int, database_id: int, blocks: Sequence[Block]) -> None:
        """Add the blocks of one shard. They are views on an entry, all of which stays in memory."""
        size = 0 if self._rows and self._rows[-1].log_index == index else entry_bytes
        for block in blocks:
            size += BLOCK_BYTES + NAME_BYTES * len(block.devices.names)
            if isinstance(block, Tablet):
                size += COLUMN_BYTES * len(block.columns)
        self._rows.append(_ShardRows(index, size, database_id, blocks))
        self.size += size
        for watcher, wanted in self.watchers.items():
            if self.size >= wanted:
                watcher()
        self._pool.grow(size)

    def size_up_to(self, index: int) -> int:
        return sum([rows.size for rows in takewhile(lambda rows: rows.log_index <= index, self._rows)])

    def read(self, after: int, applied: int) -> BufferedRows:
        """Free the rows up to a log index from `start` on, and return the next ones. `applied` is the replica's."""
        self.start = after
        while self._rows and self._rows[0].log_index <= after:
            freed = self._rows.popleft().size
            self.size -= freed
            self._pool.size -= freed
        blocks: dict[int, list[Block]] = {}
        size = 0
        end = after
        for rows in self._rows:
            if size >= READ_BYTES and rows.log_index > end:
                return BufferedRows(end, False, blocks, True)
            blocks.setdefault(rows.database_id, []).extend(rows.blocks)
            size += rows.size
            end = rows.log_index
        return BufferedRows(applied, False, blocks, False)

    def close(self) -> None:
        if self._registry.get(self._link) is self:
            del self._registry[self._link]
            self._pool.buffers.remove(self)
            self._pool.size -= self.size
            self._rows.clear()
            self.size = 0


class RowBufferPool:
    """The buffers of one node, and their total `size`. If that is too large, the largest buffer is closed."""

    def __init__(self) -> None:
        self.buffers: list[RowBuffer] = []
        self.size = 0
        self._account: BudgetAccount | None = None

    def open(self, parent: BudgetAccount, registry: dict[int, RowBuffer], link: int, start: int) -> RowBuffer:
        """Start a buffer. The first one creates the pool's account, so that a node without links reserves nothing."""
        if self._account is None:
            self._account = parent.add_port("link_rows", BUFFER_BYTES_MAX)
            self._account.measure = lambda: self.size
        self.buffers.append(RowBuffer(self, registry, link, start))
        return self.buffers[-1]

    def grow(self, size: int) -> None:
        self.size += size
        while self.size and self._account is not None and not self._account.fits(self.size):
            max(self.buffers, key=lambda buffer: buffer.size).close()
