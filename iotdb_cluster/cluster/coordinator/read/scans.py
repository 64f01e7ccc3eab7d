"""Rows of a scan, read from the owners of its units. Where a node is lost, they go on behind the last row elsewhere."""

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
_ONE_PULL = Pull((0,))  # stands for a pull of any single stream when decoding its answer


class Interrupted(CallerError):
    """A query lost its node or its data moved. The statement can be restarted if no row has been sent to the client."""

    def __init__(self, message: str) -> None:
        super().__init__(Status.QUERY_PROCESS_ERROR, message)


@dataclass(frozen=True, slots=True)
class ScanContext:
    """What scans need from their statement."""

    node: NodeContext
    catalog: Catalog
    owners: Owners
    counters: Counter[str]


class RemoteCursor:
    """One stream of rows in the order of time: the units of a share, read through one cursor at a time."""

    def __init__(self, context: ScanContext, share: Share, request: Scan) -> None:
        self._context = context
        self._request = request
        self._series = sum(len(part.devices) * len(part.measurements) for part in request.parts)
        self._left = deque([share])  # what is not read to its end; the cursor reads the first one
        self._last_time: int | None = None  # of the rows pulled so far
        self.cursor: tuple[int, int] | None = None  # (node, its number there) of the cursor that is open

    def _remaining(self) -> Scan:
        """What is left of the request behind the last row."""
        wanted = self._request
        if self._last_time is None:
            return wanted
        low, high = wanted.span
        remaining = (self._last_time + 1, high) if wanted.ascending else (low, self._last_time - 1)
        return structs.replace(wanted, intervals=(remaining,))

    async def open(self) -> tuple[int, int]:
        """Open the next cursor."""
        owners = self._context.owners
        node, answer = await owners.points(self._left[0], messages.SCAN_OPEN, self._remaining())
        self.cursor = node, answer.cursor
        return self.cursor

    async def pull(self) -> RowBatch | None:
        """The next rows; None at the end."""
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
                self.cursor = None  # its node is gone, or ends it when it is idle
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
        """What is left, in the order of the scan."""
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
    # With a separate timeout: the statement's deadline may have passed. Nodes close idle cursors themselves.
    closing = (
        node.calls.ask_each([other], messages.SCAN_CLOSE, messages.Cursors(cursors), node.deadline(CLOSE_TIMEOUT_MS))
        for other, cursors in by_node.items()
    )
    await asyncio.gather(*closing)
