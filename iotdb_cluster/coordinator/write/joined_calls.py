"""Joins the rows of concurrent small inserts into a few blocks, and maps failures back to each insert.

Calls are joined after they have been parsed and authorized, and only if they have the same `WriteDestination`. The rows
of one call therefore cannot fail those of another, lend them a privilege, or make them wait for another data group.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from functools import cached_property
from itertools import repeat
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.blocks import Block, RowBlock, span_of, times_of
from iotdb_cluster.common.columns import Int64Array, offsets_of
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef, WriteOptions
from iotdb_cluster.coordinator.write.batcher import WriteSize
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.coordinator.write.series_cache import SeriesCache
from iotdb_cluster.coordinator.write.shard_layouts import ShardLayouts
from iotdb_cluster.coordinator.write.ttl import OutOfTtl
from iotdb_cluster.data.blocks import encoded_bytes
from iotdb_cluster.data.splitting import Batch, BlockPiece, RowSelection, batch_of, concat_blocks
from iotdb_cluster.rpc.ingest.row_order import group_rows

JOINED_LOAD_MAX = WriteSize(256 * KIB, 1_000)  # limit for all calls of one joined write
CALL_BYTES_MAX = 64 * KIB  # a larger call gains little from being joined
CALL_BLOCKS_MAX = 100
DEVICE_ROWS_MAX = 16  # on average; a joined block repeats the name of the device in every row


class WriteDestination(NamedTuple):
    """The key by which inserts are joined: their user and write options, and the shards that they write to."""

    options: WriteOptions
    shards: frozenset[Hashable]


class JoinableCall(NamedTuple):
    """A small insert that can be joined with others. `shards` has a key for the target shards of each piece."""

    batch: Batch
    shards: list[Hashable]
    now_ms: int
    sender: str | None = None


class DestinationPredictor:
    """Predicts the target shards of an insert from the caches."""

    def __init__(self, node: NodeContext, cache: SeriesCache, layouts: ShardLayouts) -> None:
        self._node, self._cache, self._layouts = node, cache, layouts

    def predict(
        self, batch: Batch, now_ms: int, options: WriteOptions, sender: str | None = None
    ) -> tuple[WriteDestination, JoinableCall, WriteSize] | None:
        """Return the destination, queue item and size for joining an insert; None if it must be written by itself."""
        if not 0 < len(batch) <= CALL_BLOCKS_MAX:
            return None
        size, shards, databases = 0, list[Hashable](), set[int]()
        for piece in batch:
            block = piece.block
            names, count = block.devices.names, len(block)
            if block.named is not None or not 0 < count <= DEVICE_ROWS_MAX * len(names):
                return None
            size += len(block.packed) + len(block.strings) if isinstance(block, RowBlock) else encoded_bytes(block)
            size += len(block.devices.joined) * count // len(names)
            if size > CALL_BYTES_MAX:
                return None
            block_databases, key = self._shards(block)
            # joining may reorder the blocks of a call
            if not block_databases or not databases.isdisjoint(block_databases):
                return None
            databases |= block_databases
            # A user's missing series are authorized per device, so the columns of one call could get another refused.
            shards.append(key if options.user is None else (key, block.shape))
        return (
            WriteDestination(options, frozenset(shards)),
            JoinableCall(batch, shards, now_ms, sender),
            WriteSize(size, len(batch)),
        )

    def share_shards(self, devices: Sequence[str]) -> bool:
        """Return whether these devices of one database are cached, and expected in one shard of each partition."""
        profiles = set(map(self._cache.profiles.get, devices))
        return all(profile is not None and not self._layouts.is_spread(profile.database) for profile in profiles)

    def _shards(self, block: Block) -> tuple[set[int], Hashable]:
        """Return the databases of a block (none if they are not known), and a key for its shards."""
        names, interval = block.devices.names, self._node.partition_interval
        low, high = span_of(block)
        partition = low // interval
        if partition != high // interval:
            return set(), None
        if len(names) == 1 and (only := self._cache.profiles.get(names[0])) is not None:  # the same key, sooner
            shards = only.database.id, self._layouts.buckets(only.database, partition, names)
            return {only.database.id}, (frozenset([shards]), partition, False)
        profiles = set(map(self._cache.profiles.get, names))
        databases = {profile.database for profile in profiles if profile is not None}
        if is_new := None in profiles:  # such rows also wait for the schema slot
            state = self._node.meta.state
            database = state.table_storage(names[0]) or state.database_of(names[0])
            if database is None or not all(map(str.startswith, names, repeat(f"{database.path}."))):
                return set(), None
            databases = {DatabaseRef(database.id, database.path, database.ttl_ms, database.hashed_path)}
        buckets = {database.id: self._layouts.buckets(database, partition, names) for database in databases}
        if len(buckets) > 1 and any(buckets.values()):
            return set(), None
        return set(buckets), (frozenset(buckets.items()), partition, is_new)


class _Member(NamedTuple):
    call: int
    piece: BlockPiece


class JoinedCalls:
    """Several inserts joined into one `batch`, with one block for each shape and set of shards."""

    def __init__(self, calls: Sequence[JoinableCall], compared: bool) -> None:
        self._count = len(calls)
        self._calls = calls
        by_key: dict[Hashable, list[_Member]] = {}
        for number, call in enumerate(calls):
            for piece, shards in zip(call.batch, call.shards, strict=True):
                by_key.setdefault((shards, piece.block.shape), []).append(_Member(number, piece))
        self._members = list(by_key.values())
        if compared:
            self._members = [run for members in self._members for run in _split_at_duplicates(members)]
        self.batch = batch_of(concat_blocks([piece.block for _, piece in members]) for members in self._members)

    @cached_property
    def _senders(self) -> dict[str, str | None]:
        return {name: call.sender for call in self._calls for piece in call.batch for name in piece.block.devices.names}

    def sender_of(self, device: str) -> str | None:
        """Return the account of a call that writes this device."""
        return self._senders.get(device)

    def split(self, failures: Sequence[WriteFailure]) -> list[list[WriteFailure]]:
        """Map the failures of the joined batch back to each original call."""
        by_call: list[list[WriteFailure]] = [[] for _ in range(self._count)]
        starts = {
            origin: offsets_of(np.array([len(piece.block) for _, piece in self._members[origin]]))
            for origin in {failure.origin for failure in failures}
        }
        for failure in failures:
            for index, rows in rows_by_member(failure.rows, starts[failure.origin]):
                (call, piece), error = self._members[failure.origin][index], failure.error
                if isinstance(error, OutOfTtl):  # its message names a time
                    error = OutOfTtl(int(times_of(piece.block)[0 if rows is None else rows[0]]), error.oldest)
                by_call[call].append(WriteFailure(piece.origin, piece.rows_in_call(rows), error))
        return by_call


def failed_pieces(batch: Batch, failures: Sequence[WriteFailure]) -> Batch:
    """Return the rows of a call that have one of these failures, in their original order."""
    pieces: Batch = []
    for piece in batch:
        rows = np.arange(len(piece.block)) if piece.rows is None else piece.rows
        failed = [
            rows if failure.rows is None else failure.rows for failure in failures if failure.origin == piece.origin
        ]
        if failed and len(indexes := np.flatnonzero(np.isin(rows, np.concatenate(failed)))):
            pieces.append(piece if len(indexes) == len(rows) else piece.take(indexes))
    return pieces


def rows_by_member(rows: RowSelection, starts: Int64Array) -> Iterator[tuple[int, RowSelection]]:
    """Map rows of a joined block to its source blocks. Yield each source's index and rows, or None for all rows."""
    if rows is None:
        yield from zip(range(len(starts) - 1), repeat(None))
        return
    members = starts.searchsorted(rows, side="right") - 1
    order, bounds = group_rows(members)
    for start, stop in bounds:
        index = int(members[order[start]])
        is_all = stop - start == starts[index + 1] - starts[index]
        yield index, None if is_all else rows[order[start:stop]] - starts[index]


def _split_at_duplicates(members: list[_Member]) -> list[list[_Member]]:
    """Split calls into runs in which no two have a row with the same device and time.

    A leader compares a block with the stored rows and earlier blocks, but not the rows of one block with each other.
    """
    names = [piece.block.devices.names for _, piece in members]
    if len(set().union(*names)) == sum(map(len, names)):
        return [members]
    runs: list[list[_Member]] = []
    next_run: dict[tuple[str, int], int] = {}
    for member in members:
        block = member.piece.block
        rows = list(zip(block.devices.of_rows(len(block)), times_of(block).tolist(), strict=True))
        if (run := max(map(next_run.get, rows, repeat(0)))) == len(runs):
            runs.append([])
        runs[run].append(member)
        next_run |= dict.fromkeys(rows, run + 1)
    return runs
