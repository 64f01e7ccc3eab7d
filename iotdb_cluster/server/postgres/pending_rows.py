"""The rows of a transaction: those that wait for COMMIT, and the number of those that have been written early."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from iotdb_cluster.rpc.session_memory import SessionMemory

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.table_queries.postgres_writer import TableBatch


@dataclass(slots=True)
class _Level:
    """The rows since the start of a transaction or since a savepoint, up to the next savepoint."""

    batches: list[TableBatch] = field(default_factory=list)
    compacted: int = 0  # this many batches at the start have been joined already
    written: int = 0
    unconfirmed: int = 0  # rows of `batches` that a failed write may have stored


class PendingRows:
    """The rows of a transaction by level. Level 0 begins with the transaction, and each further one with a savepoint.

    Batches stay until all of them are confirmed. After a failed write and ROLLBACK TO, COMMIT therefore repeats the
    earlier ones.
    """

    def __init__(self, memory: SessionMemory) -> None:
        self._memory = memory
        self._levels = [_Level()]
        self.size = 0  # in bytes
        self.table_ids: frozenset[int] = frozenset()  # of the waiting rows
        self.is_streaming = False  # the transaction has outgrown its limit, so its rows no longer wait for COMMIT
        self.has_upsert = False  # a statement has asked for rows to be overwritten

    def _resize(self, size: int) -> None:
        self._memory.resize(self, size)
        self.size = size

    def add(self, batch: TableBatch) -> None:
        """Hold a batch. Raises PostgresError if the port lacks the memory."""
        self._resize(self.size + batch.size)
        self._levels[-1].batches.append(batch)
        if batch.table.id not in self.table_ids:
            self.table_ids |= {batch.table.id}

    def batches(self) -> list[TableBatch]:
        return [batch for level in self._levels for batch in level.batches]

    def recent_batches(self) -> list[TableBatch]:
        """Return the batches that have been added since the last savepoint and the last `replace_recent`."""
        level = self._levels[-1]
        return level.batches[level.compacted :]

    def replace_recent(self, joined: list[TableBatch]) -> None:
        """Replace `recent_batches` by batches with the same rows."""
        level = self._levels[-1]
        self._resize(self.size + _size_of(joined) - _size_of(self.recent_batches()))
        level.batches[level.compacted :] = joined
        level.compacted = len(level.batches)

    def start_write(self) -> None:
        for level in self._levels:
            level.unconfirmed = sum(map(len, level.batches))

    def confirm_write(self) -> None:
        self._levels = [_Level(written=level.written + level.unconfirmed) for level in self._levels]
        self._resize(0)
        self.table_ids = frozenset()

    def remaining(self, level: int = 0) -> str:
        """Say how many rows from a level on are stored and cannot be discarded. Return "" if there are none."""
        written = sum(each.written for each in self._levels[level:])
        unconfirmed = sum(each.unconfirmed for each in self._levels[level:])
        if unconfirmed:
            return f"between {written} and {written + unconfirmed} rows were already written and remain"
        return f"{written} rows were already written and remain" if written else ""

    def save(self) -> None:
        self._levels.append(_Level())

    def release(self, level: int) -> None:
        """Make the rows from a level on part of the level before it."""
        parent = self._levels[level - 1]
        for child in self._levels[level:]:
            parent.batches += child.batches
            parent.written += child.written
            parent.unconfirmed += child.unconfirmed
        del self._levels[level:]

    def discard(self, level: int) -> None:
        """Drop the waiting rows from a level on, and forget the written ones. The level starts again."""
        freed = sum(_size_of(each.batches) for each in self._levels[level:])
        self._levels[level:] = [_Level()]
        if freed:
            self._resize(self.size - freed)
            self.table_ids = frozenset(batch.table.id for batch in self.batches())

    def clear(self) -> None:
        """Start a new transaction."""
        self.discard(0)
        self.is_streaming = False
        self.has_upsert = False


def _size_of(batches: list[TableBatch]) -> int:
    return sum(batch.size for batch in batches)
