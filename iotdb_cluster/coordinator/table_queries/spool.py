"""Holds the rows of a transaction or statement until all of them can be stored: in memory, and then on disk."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
from crc32c import crc32c

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.packing import pack, pack_rows, unpack, unpack_rows
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.table_queries.spool_files import SPOOL_KEY, SpoolDirectory, SpoolFile
from iotdb_cluster.dialects.write_outcomes import limit_exceeded
from iotdb_cluster.rpc.session_memory import SessionMemory
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.runtime.offload import UNBOUNDED_COST, fits_inline, run_by_cost
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.catalog import Table, TableColumn
from iotdb_cluster.tables.writes.batches import TableBatch, group_batches, join_batches

MEMORY_BYTES = tunable(4_194_304, tests=(0, 2_000))  # rows are moved to disk whenever they take more
WRITE_BYTES = 6 * MIB  # batches are joined up to this size for the disk, and for one write
JOINED_BYTES = 256 * KIB  # batches in memory are joined up to this size, which saves their overhead
OVERHEAD_BYTES_MIN = 256 * KIB  # less is not worth joining the batches
INLINE_BYTES = 128 * KIB  # larger batches are joined and compared on a worker thread
EXTENT_BYTES = 400  # estimated memory of a `SpilledBatch`, without its columns


@dataclass(frozen=True, slots=True)
class SpilledBatch:
    """The place of a batch in the file, and the range of its times. Only its first `count` rows are still wanted."""

    table: Table
    columns: tuple[TableColumn, ...]
    count: int
    span: tuple[int, int]
    offset: int
    length: int
    checksum: int
    is_truncated: bool  # see `TableBatch`
    is_cut: bool = False  # `span` includes rows that are no longer wanted

    def __len__(self) -> int:
        return self.count


SpooledBatch = TableBatch | SpilledBatch


class RowSpool:
    """Rows that wait to be stored. Each table's rows stay in order, so a number of rows identifies a position.

    `began_ms` is when the first of them arrived. `compared` has the tables whose rows are exactly those of one
    statement that has passed `BulkWriter.check_statement`. `loads` has the position and the text of each table's first
    COPY or INSERT ... SELECT.
    """

    def __init__(self, node: NodeContext, directory: SpoolDirectory, memory: SessionMemory) -> None:
        self._node = node
        self._directory = directory
        self._memory = memory
        self._file = SpoolFile(directory)
        self._spilled: list[SpilledBatch] = []
        self._held: list[TableBatch] = []  # they follow the spilled ones
        self._data_bytes = 0
        self._overhead_bytes = 0
        self._joined_overhead_bytes = 0  # after the last join
        self._extent_bytes = 0
        self.counts = Counter[int]()  # by table id
        self.compared: set[int] = set()
        self.loads: dict[int, tuple[int, str]] = {}
        self.began_ms = 0

    @property
    def batches(self) -> list[SpooledBatch]:
        return [*self._spilled, *self._held]

    @property
    def is_spilled(self) -> bool:
        return bool(self._spilled)

    @property
    def cost(self) -> float:
        """The cost of a pass over all rows, for `run_by_cost`."""
        return UNBOUNDED_COST if self._spilled else (self._data_bytes + self._overhead_bytes) / INLINE_BYTES

    async def add(self, batch: TableBatch, began_ms: int) -> None:
        """Add rows of a statement that began at this time. Raises CallerError if there is no space for them."""
        if not len(batch):
            return
        if not self.counts:
            self.began_ms = began_ms
        data_bytes = self._data_bytes + batch.data_bytes
        overhead_bytes = self._overhead_bytes + batch.overhead_bytes
        if data_bytes <= MEMORY_BYTES and self._has_memory(data_bytes + overhead_bytes):
            self._held.append(batch)
            self._data_bytes = data_bytes
            self._overhead_bytes = overhead_bytes
        else:
            await self._spill([*self._held, batch])
        self.counts[batch.table.id] += len(batch)
        self.compared.discard(batch.table.id)
        if self._overhead_bytes > 2 * self._joined_overhead_bytes + OVERHEAD_BYTES_MIN:
            await self.compact(JOINED_BYTES)

    def keep_devices(self) -> None:
        """Compute the devices for all later passes if there is just one small batch. Raises CallerError."""
        if len(self._held) == 1 and fits_inline(self.cost):
            batch = self._held[0].with_devices()
            if self._has_memory(batch.size):
                self._set_batches(self._spilled, [batch])

    def _has_memory(self, held_bytes: int) -> bool:
        try:
            self._memory.resize(self, held_bytes + self._extent_bytes)
        except CallerError:  # other sessions use the shared memory, so these rows go to disk sooner
            return False
        return True

    async def compact(self, bytes_max: int = WRITE_BYTES) -> None:
        """Join the batches in memory."""
        if len(self._held) > 1:
            cost = (self._data_bytes + self._overhead_bytes) / INLINE_BYTES
            joined = await run_by_cost(self._node.world.workers, cost, _joined, self._held, bytes_max)
            if self._has_memory(sum(batch.size for batch in joined)):  # nulls for omitted columns can add to the size
                self._set_batches(self._spilled, joined)
            else:
                await self._spill(joined)

    async def _spill(self, batches: list[TableBatch]) -> None:
        written = await self._node.world.workers.run(self._write, batches, pool=Pool.SHORT)
        self._set_batches(self._spilled + written, [])

    def _write(self, batches: list[TableBatch]) -> list[SpilledBatch]:
        written = []
        bytes_max = self._node.settings.spool_bytes_max
        for batch in _joined(batches, WRITE_BYTES):
            remainders = [] if batch.remainders is None else [Column(DataType.INT64, batch.remainders)]
            data = pack(*pack_rows(RowBatch(batch.times, [*batch.values.values(), *remainders])))
            if self._file.end + len(data) > bytes_max:
                raise limit_exceeded(
                    f"the uncommitted rows take more than {bytes_max // MIB} MiB, so none was stored: load them in "
                    f"several statements and transactions, or raise {SPOOL_KEY}"
                )
            place = self._file.append(data), len(data), crc32c(data)
            contents = batch.table, tuple(batch.values), len(batch), time_span(batch)
            written.append(SpilledBatch(*contents, *place, batch.is_truncated))
        return written

    def _set_batches(self, spilled: list[SpilledBatch], held: list[TableBatch]) -> None:
        """Replace the batches. Raises CallerError, without a change, if they need more memory than there is."""
        data_bytes = sum(batch.data_bytes for batch in held)
        overhead_bytes = sum(batch.overhead_bytes for batch in held)
        extent_bytes = self._extent_bytes
        if spilled is not self._spilled:
            extent_bytes = sum(EXTENT_BYTES + 8 * len(batch.columns) for batch in spilled)
        self._memory.resize(self, data_bytes + overhead_bytes + extent_bytes)
        self._spilled = spilled
        self._held = held
        self._data_bytes = data_bytes
        self._overhead_bytes = self._joined_overhead_bytes = overhead_bytes
        self._extent_bytes = extent_bytes

    def load(self, batch: SpooledBatch) -> TableBatch:
        """Return the rows of one of `batches`. This blocks if it is spilled. Raises CallerError."""
        if isinstance(batch, TableBatch):
            return batch
        data = self._file.read(batch.offset, batch.length)
        if crc32c(data) != batch.checksum:
            raise CallerError(Status.WRITE_PROCESS_REJECT, "a temporary file is corrupt: check the node's disk")
        rows, _ = unpack_rows(*unpack(data))
        if len(rows) > batch.count:
            rows = rows[: batch.count]
        remainders = np.asarray(rows.columns[-1].values) if len(rows.columns) > len(batch.columns) else None
        if remainders is not None and not remainders.any():
            remainders = None
        return TableBatch(batch.table, rows.times, dict(zip(batch.columns, rows.columns, strict=False)), remainders)

    def read(self, table: Table, skipped: int = 0) -> Iterator[TableBatch]:
        """Yield the rows of a table after the `skipped` first ones, for this version of it. See `load`."""
        for spooled in self.batches:
            if spooled.table.id != table.id:
                continue
            interruption_point()
            if skipped < len(spooled):
                batch = self.load(spooled)
                yield (batch.take(np.arange(skipped, len(batch))) if skipped else batch).converted(table)
            skipped = max(0, skipped - len(spooled))

    def truncate(self, counts: Mapping[int, int]) -> None:
        """Keep only this many rows of each table, which are earlier `counts`. Without any, release everything."""
        excess = self.counts - Counter(counts)
        self.counts -= excess
        self.compared -= excess.keys()
        self.loads = {table_id: load for table_id, load in self.loads.items() if load[0] < self.counts[table_id]}
        if excess:
            held = [
                batch if kept == len(batch) else batch.take(np.arange(kept))
                for batch, kept in zip(self._held, _kept_rows(self._held, excess), strict=True)
                if kept
            ]
            spilled = self._spilled
            if excess.total():
                lengths = _kept_rows(spilled, excess)
                spilled = [
                    batch if kept == len(batch) else replace(batch, count=kept, is_cut=True)
                    for batch, kept in zip(spilled, lengths, strict=True)
                    if kept
                ]
            joined_overhead_bytes = self._joined_overhead_bytes
            self._set_batches(spilled, held)
            self._joined_overhead_bytes = min(joined_overhead_bytes, self._overhead_bytes)
        if self._spilled:
            self._file.end = self._spilled[-1].offset + self._spilled[-1].length
        elif self._file.is_open:
            self._directory.close_later(self._file)
            self._file = SpoolFile(self._directory)

    def clear(self) -> None:
        if self.counts or self._file.is_open:
            self.truncate({})


def _joined(batches: list[TableBatch], bytes_max: int) -> list[TableBatch]:
    return list(map(join_batches, group_batches(batches, bytes_max)))


def _kept_rows(batches: Sequence[SpooledBatch], excess: Counter[int]) -> list[int]:
    """Return the rows that each batch keeps if each table loses its last `excess` rows. Deduct those that it loses."""
    kept = []
    for batch in reversed(batches):
        dropped = min(len(batch), excess[batch.table.id])
        excess[batch.table.id] -= dropped
        kept.append(len(batch) - dropped)
    return kept[::-1]


def time_span(batch: SpooledBatch) -> tuple[int, int]:
    """Return the earliest and the latest time of a batch."""
    return batch.span if isinstance(batch, SpilledBatch) else (int(batch.times.min()), int(batch.times.max()))
