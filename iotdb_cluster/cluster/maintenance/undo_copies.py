"""Keeps on this node's disk what statements have removed from its replicas, for as long as they can be undone."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable
from itertools import chain, islice

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.undo_messages import (
    LIST_COPIES,
    LIST_KEPT_FILES,
    MEASURE_KEPT,
    READ_KEPT_FILE,
    SETTLE_COPIES,
    KeptFilePiece,
)
from iotdb_cluster.common.errors import CallerError, Status, SystemFault
from iotdb_cluster.data.undo_directory import TEMPORARY, UndoDirectory, undo_of
from iotdb_cluster.data.undo_entries import CopyKey
from iotdb_cluster.data.undo_files import copy_name, parse_copy_name
from iotdb_cluster.data.undo_queue import QueuedCopy, UndoQueue
from iotdb_cluster.runtime.job_activity import note_failure, note_progress
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.runtime.world import Pool

logger = logging.getLogger(__name__)

ROUND_MS = 2_000
BATCH_COPIES_MAX = 128  # these share the syncs of their directory


class UndoCopies:
    """Writes the queued copies of a node, and removes those that have ended.

    A failure of the disk only costs the copy: the statement has been committed, and other replicas have one too.
    """

    def __init__(self, node: NodeContext, queue: UndoQueue, free_bytes: Callable[[], int]) -> None:
        self._node = node
        self._queue = queue
        self._free_bytes = free_bytes
        self.path = f"{node.settings.data_paths[0]}/undo"
        self._directory = UndoDirectory(node.world.files, self.path, self._has_room)
        self._sizes: dict[int, dict[str, int]] = {}  # by record and file name
        self._is_loaded = False
        self._lock = asyncio.Lock()
        self._queued = asyncio.Event()
        queue.on_added = self._queued.set
        node.runner.add(MaintenanceJob("undo_copies", self._run_round, ROUND_MS, share=1, wakeup=self._queued))
        node.exit_stack.callback(self._release_queued)
        node.calls.serve(LIST_COPIES, self._list)
        node.calls.serve(LIST_KEPT_FILES, self._list_files)
        node.calls.serve(READ_KEPT_FILE, self._read_file)
        node.calls.serve(MEASURE_KEPT, lambda _, __: self.measure())
        node.calls.serve(SETTLE_COPIES, self._settle)

    def _has_room(self, size: int) -> bool:
        return self._free_bytes() - size >= self._node.settings.disk_free_min_bytes

    def _release_queued(self) -> None:
        while self._queue.copies:
            self._queue.copies.popleft().release()

    async def _run_round(self) -> None:
        self._queued.clear()
        await self.save()
        await self._sweep()

    # --- saving -------------------------------------------------------------------------------------------------------

    async def save(self) -> None:
        """Write the copies that are queued now. This must precede any job that writes a shard's files."""
        if not (copies := self._queue.copies):
            return
        last = copies[-1].key
        async with self._lock:
            await self._load()
            while any(copy.key is last for copy in reversed(copies)):
                # The batch stays in the queue meanwhile, so that other callers wait for it too.
                batch = list(islice(copies, BATCH_COPIES_MAX))
                if needed := [copy for copy in batch if self._is_needed(copy)]:
                    self._record(await self._node.world.workers.run(self._directory.add, needed, self._has_file))
                for _ in batch:
                    copies.popleft().release()
                note_progress()

    def _is_needed(self, copy: QueuedCopy) -> bool:
        return not self._has_ended(copy.key.undo) and not self._has_file(copy_name(copy.key))  # as in a replay

    def _has_file(self, name: str) -> bool:
        return name in self._sizes.get(undo_of(name), ())

    def _has_ended(self, undo: int) -> bool:
        state = self._node.meta.state
        return undo <= state.applied and state.undo.by_id(undo) is None

    async def _load(self) -> None:
        """List the files that an earlier process has written. The caller holds the lock."""
        if self._is_loaded:
            return
        try:
            self._record(await self._node.world.workers.run(self._directory.load))
            self._is_loaded = True
        except SystemFault as error:
            logger.warning("the copies for UNDO cannot be listed: %s", error)
            note_failure(str(error))

    def _record(self, sizes: dict[str, int]) -> None:
        for name, size in sizes.items():
            self._sizes.setdefault(undo_of(name), {})[name] = size

    async def receive(self, name: str, size: int, pieces: AsyncIterator[memoryview]) -> None:
        """Store a file of another node, unless it exists or is no longer needed. Raises SystemFault or CallerError."""
        run = self._node.world.workers.run
        if self._has_file(name) or self._has_ended(undo_of(name)):
            return
        if not self._has_room(size):
            raise SystemFault(f"node {self._node.id} is low on disk space")
        try:
            offset = 0
            async for piece in pieces:
                await run(self._directory.write_piece, name, offset, piece)
                offset += len(piece)
            await run(self._directory.publish, name)
            self._record({name: size})
        finally:
            await run(self._directory.remove, [name + TEMPORARY])

    # --- removing -----------------------------------------------------------------------------------------------------

    async def _sweep(self) -> None:
        """Remove the copies of ended records."""
        async with self._lock:
            await self._load()
            for undo in list(filter(self._has_ended, sorted(self._sizes))):
                await self._remove(undo)

    async def remove_ended(self) -> bool:
        """Remove the copies of ended records now, and return whether all are gone."""
        await self.save()
        await self._sweep()
        return self._is_loaded and not any(map(self._has_ended, self._sizes))

    async def discard(self, undo: int) -> None:
        """Remove this node's copies of a record that goes on."""
        async with self._lock:
            await self._remove(undo)

    async def _remove(self, undo: int) -> None:
        try:
            await self._node.world.workers.run(self._directory.remove, self._sizes.get(undo, ()))
        except SystemFault as error:
            logger.warning("a copy for UNDO cannot be removed yet: %s", error)
            note_failure(str(error))
            return
        self._sizes.pop(undo, None)
        note_progress()

    # --- calls --------------------------------------------------------------------------------------------------------

    async def _list(self, undo: int, _: Deadline) -> list[CopyKey]:
        await self.save()
        async with self._lock:
            await self._load()
            names = list(self._sizes.get(undo, ()))
        return await self._node.world.workers.run(lambda: list(filter(None, map(parse_copy_name, names))))

    async def _list_files(self, _: None, __: Deadline) -> dict[str, int]:
        await self.save()
        async with self._lock:
            await self._load()
        return dict(chain.from_iterable(sizes.items() for sizes in self._sizes.values()))

    async def _read_file(self, piece: KeptFilePiece, _: Deadline) -> bytes:
        try:
            if self._has_file(piece.name):
                return await self._node.world.workers.run(self._directory.read_piece, piece.name, piece.offset)
            reason = "it has been removed"
        except SystemFault as error:
            reason = str(error)
        raise CallerError(Status.STORAGE_ENGINE_ERROR, f"node {self._node.id} cannot read {piece.name}: {reason}")

    async def _settle(self, _: None, deadline: Deadline) -> None:
        await self._node.meta.barrier(deadline)
        if not await self.remove_ended():
            raise CallerError(Status.INTERNAL_SERVER_ERROR, f"files in {self.path} cannot be removed: check the disk")

    async def measure(self) -> dict[int, int]:
        """Return the bytes that this node keeps, by the id of each record."""
        await self.save()
        kept = Counter({undo: sum(sizes.values()) for undo, sizes in self._sizes.items()})
        records = self._node.meta.state.undo.all()
        owners = {database_id: record.id for record in records for database_id in record.set_aside_ids}
        stores = [machine.data.store for machine in self._node.machines.values()]

        def add_set_aside() -> None:
            for store in stores:
                for extent in store.file_extents(owners):
                    kept[owners[extent.shard.database_id]] += extent.bytes

        if owners:
            for store in stores:
                for shard in store.unflushed_shards():
                    if shard[0] in owners:
                        kept[owners[shard[0]]] += store.shard_memory(shard)
            await self._node.world.workers.run(add_set_aside, pool=Pool.LONG)
        return dict(kept)
