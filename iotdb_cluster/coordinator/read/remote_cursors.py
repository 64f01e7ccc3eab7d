"""Streams a scan's rows from the owners of its shards, resuming after the last row if a node is lost."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import groupby
from typing import cast

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import messages
from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import SCAN_FAILURES_MAX
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.coordinator.read.group_reader import LOST_CODES, GroupReader, OwnedShards
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.query import codec
from iotdb_cluster.query.budget import shortage_key
from iotdb_cluster.query.requests import OpenScan, Pull
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX, run_by_cost

CLOSE_TIMEOUT_MS = 5_000
_BACKOFF = Backoff(first_ms=40, longest_ms=5_120)  # `SCAN_FAILURES_MAX` pauses take at least 5 s
_ONE_PULL = Pull((0,))  # represents a pull of any single stream when decoding its response


class QueryInterrupted(CallerError):
    """Raised if a query lost a node or its data moved. The query can restart if it has not returned any rows."""

    def __init__(self, message: str) -> None:
        super().__init__(Status.QUERY_PROCESS_ERROR, message)


@dataclass(frozen=True, slots=True)
class ScanContext:
    """The per-statement services that remote cursors use."""

    node: NodeContext
    catalog: SchemaCatalog
    group_reader: GroupReader
    counters: Counter[str]


class RemoteCursor:
    """A time-ordered stream of rows from some shards, read through one remote cursor at a time."""

    def __init__(self, context: ScanContext, target: OwnedShards, request: OpenScan) -> None:
        self._context = context
        self._request = request
        self._series_count = sum(len(part.devices) * len(part.measurements) for part in request.parts)
        self._unread = deque([target])  # not fully read yet; the open cursor reads the first
        self._last_time: int | None = None  # timestamp of the last row pulled
        self._first_rows: RowBatch | None = None  # from `start`, until they are pulled
        self.cursor: tuple[int, int] | None = None  # (node, cursor id) of the open cursor

    def _remaining_request(self) -> OpenScan:
        """Return the scan request, restricted to the time range after the last row pulled."""
        request = self._request
        if self._last_time is None:
            return request
        low, high = request.span
        remaining = (self._last_time + 1, high) if request.ascending else (low, self._last_time - 1)
        return structs.replace(request, intervals=(remaining,))

    async def open(self) -> tuple[int, int]:
        """Open a cursor on the next unread shards, and return its node and id."""
        group_reader = self._context.group_reader
        node, response = await group_reader.read_points(self._unread[0], messages.SCAN_OPEN, self._remaining_request())
        self.cursor = node, response.cursor
        return self.cursor

    async def start(self) -> None:
        """Open the first cursor, and receive its first batch in the same call."""
        group_reader = self._context.group_reader
        node, response = await group_reader.read_points(self._unread[0], messages.SCAN_START, self._request)
        if response.cursor is None:
            self._unread.popleft()
        else:
            self.cursor = node, response.cursor
        self._first_rows = await self._decode(response.buffers[0])

    async def pull(self) -> RowBatch | None:
        """Return the next batch of rows, or None at the end."""
        rows, self._first_rows = self._first_rows, None
        if rows is not None:
            self._last_time = int(rows.times[-1])
            return rows
        failures = 0
        while self._unread:
            try:
                rows = await self._pull_once()
            except CallerError as error:
                if shortage_key(error):
                    if failures == SCAN_FAILURES_MAX:
                        raise
                elif type(error) is CallerError and error.code not in LOST_CODES:
                    raise
                if failures == SCAN_FAILURES_MAX:
                    raise QueryInterrupted(
                        f"a node that the query reads from was lost, run the query again ({error.message})"
                    ) from None
                failures += 1
                await asyncio.sleep(_BACKOFF.pause_ms(failures, self._context.node.world.random) / 1000)
                self.cursor = None  # its node is gone, or will close it once it is idle
                await self._context.catalog.retry_on_move(self._resume, self._context.group_reader.deadline)
                continue
            if rows is not None:
                self._last_time = int(rows.times[-1])
                return rows
            self.cursor = None
            self._unread.popleft()
            failures = 0
        return None

    async def _pull_once(self) -> RowBatch | None:
        node, cursor_id = self.cursor or await self.open()
        context = self._context
        context.group_reader.inline_steps.end()
        request = messages.CursorId(cursor_id, context.node.id)
        response = await context.node.calls.call(node, messages.SCAN_PULL, request, context.group_reader.deadline)
        return await self._decode(response)

    async def _decode(self, response: memoryview) -> RowBatch | None:
        context = self._context
        workers, cost = context.node.world.workers, self._series_count / INLINE_ITEMS_MAX
        (rows,) = await run_by_cost(workers, cost, codec.decode_response, _ONE_PULL, response, context.counters)
        return cast(RowBatch | None, rows)

    async def _resume(self) -> None:
        self._unread = deque(self._by_current_owner())
        await self.open()

    def _by_current_owner(self) -> Iterator[OwnedShards]:
        """Regroup the unread shards by their current owners, in scan order."""
        target, catalog = self._unread[0], self._context.catalog
        shards = sorted(
            (shard for target in self._unread for shard in target.shards), key=lambda shard: key_partition(shard[0])
        )
        locations = [(key, catalog.location_of(slot)) for key, slot, _ in shards]
        step = 1 if self._request.ascending else -1
        for owner, run in groupby(locations[::step], key=lambda item: item[1].group):
            owned = [(key, location.slot, location.epoch) for key, location in run]
            yield replace(target, owner=owner, shards=tuple(owned[::step]))


async def close_scans(node: NodeContext, scans: Iterable[RemoteCursor]) -> None:
    """Close the cursors of scans, with one call per node."""
    by_node: dict[int, list[int]] = {}
    for scan in scans:
        if scan.cursor is not None:
            node_id, cursor = scan.cursor
            by_node.setdefault(node_id, []).append(cursor)
    # Use a separate timeout, since the statement's deadline may have passed. Nodes close idle cursors themselves.
    closing = (
        node.calls.collect_responses(
            [node_id], messages.SCAN_CLOSE, messages.CursorIds(cursors, node.id), node.deadline(CLOSE_TIMEOUT_MS)
        )
        for node_id, cursors in by_node.items()
    )
    await asyncio.gather(*closing)
