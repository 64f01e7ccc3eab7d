"""Reads the copies of a statement, and the databases that are set aside, from the nodes that have them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from functools import partial

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.undo_messages import (
    LIST_COPIES,
    OPEN_COPIES,
    OPEN_COPY,
    OPEN_STORED,
    PULL_SOURCE,
    SourceCursor,
    SourcePage,
    StoredSource,
)
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.undo.progress import Progress
from iotdb_cluster.data.blocks import decode_blocks
from iotdb_cluster.data.splitting import as_tablet
from iotdb_cluster.data.undo_entries import CopyKey, ListUndoSteps, UndoListing
from iotdb_cluster.runtime.offload import INLINE_MESSAGE_BYTES_MAX, run_by_cost

LISTING_MS = 10_000  # a node first writes its queued copies
PULL_MS = 60_000
RESTARTS_MAX = 5  # of one shard or schema, whose leader may fail or move it


async def tablets_of(progress: Progress, page: SourcePage) -> list[Tablet]:
    def decode() -> list[Tablet]:
        return [as_tablet(block) for buffer in page.buffers for block in decode_blocks(bytes(buffer), 0, False)]

    cost = sum(map(len, page.buffers)) / INLINE_MESSAGE_BYTES_MAX
    return await run_by_cost(progress.services.node.world.workers, cost, decode)


async def list_steps(progress: Progress, database: DatabaseRef, undo: int) -> UndoListing:
    """Return the steps of a record in one database or, for `undo` 0, all shards of the database."""
    try:
        return await progress.patiently(
            partial(progress.services.catalog.propose_at_schema_slot, database, ListUndoSteps(undo))
        )
    except CallerError as error:
        if error.code != Status.TIMESERIES_NOT_EXIST:  # it has never had a series
            raise
        return UndoListing([], {}, {})


async def _pull_pages(progress: Progress, cursor: SourceCursor) -> AsyncIterator[SourcePage]:
    """Yield the pages of an open source. Raises CallerError if its node fails."""
    while True:
        progress.check()
        page = await progress.services.node.send(cursor.node, PULL_SOURCE, cursor.number, PULL_MS)
        if page.is_end:
            return
        yield page


async def stored_pages(
    progress: Progress,
    database: DatabaseRef,
    shard: tuple[int, int] | None = None,
    pattern: str | None = None,
    times: tuple[int, int] = (INT64_MIN, INT64_MAX),
) -> AsyncIterator[SourcePage]:
    """Yield a database's series, or the points of the shard with this key and slot. Pages may be repeated."""
    node, catalog = progress.services.node, progress.services.catalog

    async def open_source(deadline: Deadline) -> SourceCursor:
        slot, epoch, group = catalog.schema_location(database) if shard is None else catalog.location_of(shard[1])
        source = StoredSource(group, database.id, slot, epoch, None if shard is None else shard[0], pattern, *times)
        return await node.send_to_leader(group, OPEN_STORED, source, deadline)

    for restarts_left in reversed(range(RESTARTS_MAX + 1)):
        cursor = await progress.patiently(open_source)
        try:
            async for page in _pull_pages(progress, cursor):
                yield page
            return
        except CallerError:
            if not restarts_left:
                raise


class CopyUnavailable(Exception):
    """No node can supply a copy. The message says why, as far as that is known."""


class CopyHolders:
    """The nodes that have each copy of a record. All copies with the same key have the same content."""

    def __init__(self, progress: Progress, by_node: dict[int, set[CopyKey]], silent_nodes: Sequence[int]) -> None:
        self._progress = progress
        self._by_node = by_node
        self._silent_nodes = silent_nodes

    @classmethod
    async def find(cls, progress: Progress, undo: int) -> CopyHolders:
        node = progress.services.node
        members = sorted(node.registered, key=lambda member: member != node.id)
        responses = await node.calls.collect_responses(members, LIST_COPIES, undo, node.patient_deadline(LISTING_MS))
        if silent := [member for member in members if member not in responses]:
            # The first call after a node has lost power goes to its old connection.
            responses |= await node.calls.collect_responses(silent, LIST_COPIES, undo, node.patient_deadline(1_000))
        by_node = await node.world.workers.run(lambda: {member: set(keys) for member, keys in responses.items()})
        return cls(progress, by_node, [member for member in members if member not in responses])

    async def joint_pages(self, keys: Sequence[CopyKey]) -> AsyncIterator[SourcePage]:
        """Yield the content of copies of one step of a delete, from a node that has all. Raises CopyUnavailable."""
        node = self._progress.services.node
        holder = next((member for member, held in self._by_node.items() if held.issuperset(keys)), None)
        if holder is None or not node.meta.state.features.exact_undo:
            raise CopyUnavailable("no node supplies them together")
        try:
            async for page in _pull_pages(self._progress, await node.send(holder, OPEN_COPIES, list(keys), LISTING_MS)):
                yield page
        except CallerError as error:
            raise CopyUnavailable(error.message) from None

    async def pages(self, key: CopyKey) -> AsyncIterator[SourcePage]:
        """Yield the content of a copy. If a node fails, the next one starts again. Raises CopyUnavailable."""
        node = self._progress.services.node
        reason = "no node has kept it"
        if self._silent_nodes:
            reason = f"only node {' or '.join(map(str, self._silent_nodes))} may have it, and did not respond"
        for holder in [member for member, keys in self._by_node.items() if key in keys]:
            try:
                cursor = await node.send(holder, OPEN_COPY, key, LISTING_MS)
                async for page in _pull_pages(self._progress, cursor):
                    yield page
                return
            except CallerError as error:
                reason = error.message
                self._by_node[holder] = self._by_node.pop(holder)  # from now on, the others are asked first
        raise CopyUnavailable(reason)
