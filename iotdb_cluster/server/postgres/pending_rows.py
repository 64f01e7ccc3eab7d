"""The rows of a transaction: those that wait for COMMIT, and the number of those that have been written early."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from iotdb_cluster.common.limits import KIB
from iotdb_cluster.rpc.session_memory import SessionMemory

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.table_queries.postgres_writer import TableBatch

OVERHEAD_BYTES_MIN = 256 * KIB  # less is not worth joining the batches


@dataclass(slots=True)
class _Level:
    """The rows since the start of a transaction or since a savepoint, up to the next savepoint."""

    waiting: Counter[int] = field(default_factory=Counter)  # by table id
    written: int = 0
    unconfirmed: int = 0  # waiting rows that a failed write may have stored


class PendingRows:
    """The rows of a transaction by level. Level 0 begins with the transaction, and each further one with a savepoint.

    A level only counts its rows, and each table's rows are in order, so batches can be joined across savepoints.
    Batches stay until all of them are confirmed. After a failed write and ROLLBACK TO, COMMIT therefore repeats the
    earlier ones.
    """

    def __init__(self, memory: SessionMemory) -> None:
        self._memory = memory
        self._levels = [_Level()]
        self.batches: list[TableBatch] = []
        self.data_bytes = 0
        self._overhead_bytes = 0
        self._joined_overhead_bytes = 0  # after the last join
        self.collisions = 0  # rows that were rejected for their time, which the client has yet to learn
        self.table_ids: frozenset[int] = frozenset()  # of the waiting rows
        self.is_streaming = False  # the transaction has outgrown its limit, so its rows no longer wait for COMMIT
        self.has_upsert = False  # a statement has asked for rows to be overwritten

    @property
    def needs_flush(self) -> bool:
        return bool(self.batches or self.collisions)

    @property
    def needs_join(self) -> bool:
        """Whether the overhead of the batches has doubled since they were last joined."""
        return self._overhead_bytes > 2 * self._joined_overhead_bytes + OVERHEAD_BYTES_MIN

    def _charge(self, added: list[TableBatch], removed: list[TableBatch]) -> None:
        data_bytes = self.data_bytes
        overhead_bytes = self._overhead_bytes
        for sign, batches in (1, added), (-1, removed):
            for batch in batches:
                data_bytes += sign * batch.data_bytes
                overhead_bytes += sign * batch.overhead_bytes
        self._memory.resize(self, data_bytes + overhead_bytes)
        self.data_bytes = data_bytes
        self._overhead_bytes = overhead_bytes
        self._joined_overhead_bytes = min(self._joined_overhead_bytes, overhead_bytes)

    def add(self, batch: TableBatch) -> None:
        """Hold a batch. Raises PostgresError if the port lacks the memory."""
        self._charge([batch], [])
        self.batches.append(batch)
        self._levels[-1].waiting[batch.table.id] += len(batch)
        if batch.table.id not in self.table_ids:
            self.table_ids |= {batch.table.id}

    def replace_batches(self, joined: list[TableBatch]) -> None:
        """Replace the batches by others with the same rows."""
        self._charge(joined, self.batches)
        self.batches = joined
        self._joined_overhead_bytes = self._overhead_bytes

    def start_write(self) -> None:
        for level in self._levels:
            level.unconfirmed = level.waiting.total()

    def confirm_write(self, collisions: int) -> None:
        """Record that all waiting rows are stored, except for a number of `collisions`."""
        # Their levels are unknown. Deducting them from the first never understates what a rollback leaves behind.
        next(level for level in self._levels if level.waiting).written -= collisions
        self.collisions += collisions
        self._levels = [_Level(written=level.written + level.unconfirmed) for level in self._levels]
        self.replace_batches([])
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
            parent.waiting.update(child.waiting)
            parent.written += child.written
            parent.unconfirmed += child.unconfirmed
        del self._levels[level:]

    def discard(self, level: int) -> None:
        """Drop the waiting rows from a level on, and forget the written ones. The level starts again."""
        excess = Counter[int]()
        for each in self._levels[level:]:
            excess.update(each.waiting)
        self._levels[level:] = [_Level()]
        if not excess:
            return
        kept = []
        for batch in reversed(self.batches):
            dropped = min(len(batch), excess[batch.table.id])
            excess[batch.table.id] -= dropped
            if dropped:
                rest = [batch.head(len(batch) - dropped)] if dropped < len(batch) else []
                self._charge(rest, [batch])
                kept += rest
            else:
                kept.append(batch)
        self.batches = kept[::-1]
        self.table_ids = frozenset(batch.table.id for batch in kept)

    def clear(self) -> None:
        """Start a new transaction."""
        self.discard(0)
        self.is_streaming = False
        self.has_upsert = False
        self.collisions = 0
