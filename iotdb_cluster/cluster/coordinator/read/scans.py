"""Streams a scan's rows from the owners of its shards, resuming after the last row if a node is lost."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import groupby

from msgspec import structs

from iotdb_cluster.cluster.coordinator.read.owners import LOST_CODES, SERIES_INLINE_MAX, Owners, Share
from iotdb_cluster.cluster.coordinator.schema.catalog import Catalog
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import messages
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import SCAN_FAILURES_MAX
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.query import codec
from iotdb_cluster.query.budget import shortage_key
from iotdb_cluster.query.requests import Pull, Scan
from iotdb_cluster.runtime.world import Pool

CLOSE_TIMEOUT_MS = 5_000
RESUME_MS_FIRST = 20  # the pause after a failure; it doubles with each further one
_ONE_PULL = Pull((0,))  # represents a pull of any single stream when decoding its response


class Interrupted(CallerError):
    """Raised if a query lost a node or its data moved. The query can restart if it has not returned any rows."""

    def __init__(self, message: str) -> None:
        super().__init__(Status.QUERY_PROCESS_ERROR, message)


@dataclass(frozen=True, slots=True)
class ScanContext:
    """The per-statement services that remote cursors use."""

    node: NodeContext
    catalog: Catalog
    owners: Owners
    counters: Counter[str]


class RemoteCursor:
    """A time-ordered stream of rows from some shards, read through one remote cursor at a time."""

    def __init__(self, context: ScanContext, share: Share, request: Scan) -> None:
        self._context = context
        self._request = request
        self._series = sum(len(part.devices) * len(part.measurements) for part in request.parts)
        self._left = deque([share])  # not fully read yet; the open cursor reads the first
        self._last_time: int | None = None  # timestamp of the last row pulled
        self.cursor: tuple[int, int] | None = None  # (node, cursor id) of the open cursor

    def _remaining(self) -> Scan:
        """Return the scan request, restricted to the time range after the last row pulled."""
        wanted = self._request
        if self._last_time is None:
            return wanted
        low, high = wanted.span
        remaining = (self._last_time + 1, high) if wanted.ascending else (low, self._last_time - 1)
        return structs.replace(wanted, intervals=(remaining,))

    async def open(self) -> tuple[int, int]:
        """Open a cursor on the next unread shards, and return its node and id."""
        owners = self._context.owners
        node, answer = await owners.points(self._left[0], messages.SCAN_OPEN, self._remaining())
        self.cursor = node, answer.cursor
        return self.cursor

    async def pull(self) -> RowBatch | None:
        """Return the next batch of rows, or None at the end."""
        failures = 0
        while self._left:
            try:
                rows = await self._pull_once()
            except CallerError as error:
                if shortage_key(error):
                    if failures == SCAN_FAILURES_MAX:
                        raise
                elif type(error) is CallerError and error.code not in LOST_CODES:
                    raise
                if failures == SCAN_FAILURES_MAX:
                    raise Interrupted(
                        f"a node that the query reads from was lost, run the query again ({error.message})"
                    ) from None
                await asyncio.sleep(RESUME_MS_FIRST * 2**failures / 1000)
                failures += 1
                self.cursor = None  # its node is gone, or will close it once it is idle
                await self._context.catalog.following(self._resume, self._context.owners.deadline)
                continue
            if rows is not None:
                self._last_time = int(rows.times[-1])
                return rows
            self.cursor = None
            self._left.popleft()
            failures = 0
        return None

    async def _pull_once(self) -> RowBatch | None:
        node, number = self.cursor or await self.open()
        context, question = self._context, messages.Cursor(number)
        answer = await context.node.calls.call(node, messages.SCAN_PULL, question, context.owners.deadline)
        rows: RowBatch | None
        if self._series <= SERIES_INLINE_MAX:
            (rows,) = codec.decode_answer(_ONE_PULL, answer, context.counters)
        else:
            (rows,) = await context.node.world.workers.run(
                codec.decode_answer, _ONE_PULL, answer, context.counters, pool=Pool.SHORT
            )
        return rows

    async def _resume(self) -> None:
        self._left = deque(self._by_present_owner())
        await self.open()

    def _by_present_owner(self) -> Iterator[Share]:
        """Regroup the unread shards by their current owners, in scan order."""
        share, catalog = self._left[0], self._context.catalog
        units = sorted((unit for share in self._left for unit in share.units), key=lambda unit: key_partition(unit[0]))
        places = [(key, catalog.place_of(slot)) for key, slot, _ in units]
        step = 1 if self._request.ascending else -1
        for owner, run in groupby(places[::step], key=lambda one: one[1].group):
            own = [(key, place.slot, place.epoch) for key, place in run]
            yield replace(share, owner=owner, units=tuple(own[::step]))


async def close_scans(node: NodeContext, scans: Iterable[RemoteCursor]) -> None:
    """Close the cursors of scans, with one call per node."""
    by_node: dict[int, list[int]] = {}
    for scan in scans:
        if scan.cursor is not None:
            other, cursor = scan.cursor
            by_node.setdefault(other, []).append(cursor)
    # Use a separate timeout, since the statement's deadline may have passed. Nodes close idle cursors themselves.
    closing = (
        node.calls.ask_each([other], messages.SCAN_CLOSE, messages.Cursors(cursors), node.deadline(CLOSE_TIMEOUT_MS))
        for other, cursors in by_node.items()
    )
    await asyncio.gather(*closing)
