"""Lets an undo on another node read this node's copies, and the databases that are set aside, page by page."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader
from iotdb_cluster.cluster.serving.points import read_error
from iotdb_cluster.cluster.transport import Deadline, encode_body
from iotdb_cluster.cluster.transport.undo_messages import (
    OPEN_COPIES,
    OPEN_COPY,
    OPEN_STORED,
    PULL_SOURCE,
    SourceCursor,
    SourcePage,
    StoredSource,
)
from iotdb_cluster.common.errors import CallerError, Status, SystemFault
from iotdb_cluster.common.packing import Buffer
from iotdb_cluster.data.entries import ANY_EPOCH
from iotdb_cluster.data.undo_entries import CopyKey
from iotdb_cluster.data.undo_files import StoredCopy, encode_tablets
from iotdb_cluster.data.undo_points import linked_points
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import PathPattern, TreeSnapshot
from iotdb_cluster.storage import ShardReader
from iotdb_cluster.storage.read.selected_points import selected_tablets
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import NO_POSITION

CURSORS_MAX = 16  # each undo has one; the oldest is closed, and its undo starts that source again
IDLE_MS_MAX = 120_000
ROUND_MS = 10_000
_END = SourcePage(is_end=True)


@dataclass(slots=True)
class _Cursor:
    pages: Generator[SourcePage]
    pins: ExitStack
    group: int  # 0 for a copy
    used_ms: float
    is_busy: bool = False

    def close(self) -> None:
        self.pages.close()
        self.pins.close()


class UndoSources:
    """Serves the calls that open and read a source. `directory` has this node's copies."""

    def __init__(self, node: NodeContext, directory: str) -> None:
        self._node = node
        self._directory = directory
        self._cursors: dict[int, _Cursor] = {}
        node.runner.add(MaintenanceJob("undo_cursors", self._expire, ROUND_MS, share=1))
        node.exit_stack.callback(partial(self._end_where, lambda _: True))
        node.calls.serve(OPEN_COPY, self._open_copy)
        node.calls.serve(OPEN_COPIES, self._open_copies)
        node.calls.serve(OPEN_STORED, self._open_stored)
        node.calls.serve(PULL_SOURCE, self._pull)

    async def _open_copy(self, key: CopyKey, _: Deadline) -> SourceCursor:
        return self._add(self._copy_pages([key]), ExitStack(), 0)

    async def _open_copies(self, keys: list[CopyKey], _: Deadline) -> SourceCursor:
        return self._add(self._copy_pages(keys), ExitStack(), 0)

    def _copy_pages(self, keys: Sequence[CopyKey]) -> Generator[SourcePage]:
        files = self._node.world.files
        copies = [StoredCopy(files, self._directory, key) for key in keys]
        for copy in copies:
            if copy.head.attributes is not None:
                yield SourcePage(attributes=copy.head.attributes)
            elif copy.key.shard_key is None:
                yield from (SourcePage(series=series) for series in copy.declared_series())
            else:
                yield from (SourcePage(buffers=[content]) for content in copy.body())
        for tablet in linked_points(files, self._directory, copies):
            yield SourcePage(buffers=[encode_tablets(tablet)])

    async def _open_stored(self, source: StoredSource, deadline: Deadline) -> SourceCursor:
        await barrier_at_leader(self._node.driver, source.group, "strong", deadline)
        data, pins = self._node.machines[source.group].data, ExitStack()
        if source.shard_key is None:
            state = data.schema(source.database_id, source.slot, source.epoch)
            return self._add(_schema_pages(None if state is None else state.tree.snapshot()), pins, source.group)
        try:
            readers = data.readers(source.database_id, [(source.shard_key, source.slot, source.epoch)], ANY_EPOCH, pins)
        except SystemFault as error:
            raise read_error(self._node, source.group, error) from None
        return self._add(_shard_pages(iter(readers.values()), source), pins, source.group)

    def _add(self, pages: Generator[SourcePage], pins: ExitStack, group: int) -> SourceCursor:
        if len(self._cursors) >= CURSORS_MAX:
            self._end(min(self._cursors, key=lambda number: self._cursors[number].used_ms))
        number = self._node.world.random.getrandbits(62)
        self._cursors[number] = _Cursor(pages, pins, group, self._node.world.clock.monotonic_ms())
        return SourceCursor(self._node.id, number)

    async def _pull(self, number: int, _: Deadline) -> Buffer:
        cursor = self._cursors.get(number)
        if cursor is None or cursor.is_busy:
            raise CallerError(Status.PARTITION_NOT_READY, f"node {self._node.id} has closed the source of an undo")

        def next_page() -> tuple[Buffer, bool]:
            page = next(cursor.pages, _END)
            return encode_body(page), page.is_end

        is_end = cursor.is_busy = True
        try:
            encoded, is_end = await self._node.world.workers.run(next_page, pool=Pool.LONG)
            return encoded
        except SystemFault as error:
            if cursor.group in self._node.machines:
                raise read_error(self._node, cursor.group, error) from None
            raise CallerError(Status.STORAGE_ENGINE_ERROR, f"node {self._node.id} cannot read it: {error}") from None
        finally:
            cursor.is_busy = False
            cursor.used_ms = self._node.world.clock.monotonic_ms()
            if is_end or number not in self._cursors:
                self._cursors.pop(number, None)
                cursor.close()

    def _end(self, number: int) -> None:
        if not (cursor := self._cursors.pop(number)).is_busy:  # otherwise `_pull` closes it
            cursor.close()

    def _end_where(self, matches: Callable[[_Cursor], bool]) -> None:
        for number in [number for number, cursor in self._cursors.items() if matches(cursor)]:
            self._end(number)

    def end_group(self, group_id: int) -> None:
        """Close the cursors on a group whose replica is being closed."""
        self._end_where(lambda cursor: cursor.group == group_id)

    async def _expire(self) -> None:
        oldest_ms = self._node.world.clock.monotonic_ms() - IDLE_MS_MAX
        self._end_where(lambda cursor: not cursor.is_busy and cursor.used_ms < oldest_ms)


def _schema_pages(schema: TreeSnapshot | None) -> Generator[SourcePage]:
    if schema is not None:
        yield from (SourcePage(series=series) for series in schema.declared_series(PathPattern.parse("root")))


def _shard_pages(readers: Iterator[ShardReader], source: StoredSource) -> Generator[SourcePage]:
    selection = Tombstone(NO_POSITION, source.pattern, source.low, source.high)
    for reader in readers:
        yield from (SourcePage(buffers=[encode_tablets(tablet)]) for tablet in selected_tablets([reader], selection))
