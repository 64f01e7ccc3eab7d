"""Serves reads of points at the leader of a data group: aggregations, single points, and scans with cursors.

A cursor pins the files and memtables that it began with. It ends when it is exhausted, closed, or idle for too long, or
as the oldest of too many. Pulling from a cursor that has ended is an error, so that no result is silently cut short.
Only the node that opened a cursor can pull from it or close it.
"""

from __future__ import annotations

import logging
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial

from iotdb_cluster.cluster.replicas import NO_COPY_REMEDY, NodeContext, barrier_at_leader
from iotdb_cluster.cluster.serving.fragments import FragmentServing
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.cluster.transport.messages import ReadPoints
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import CallerError, CorruptData, Status, SystemFault
from iotdb_cluster.common.findings import NO_INTACT_COPY
from iotdb_cluster.common.limits import CURSOR_IDLE_MS_MAX, CURSORS_MAX
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.query import codec
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.query.requests import Aggregate, Latest, OpenScan, PointRequest, Pull, ReadPages, RunFragment
from iotdb_cluster.query.shard_reads.cursors import ReadableShard, coalesce, open_cursor
from iotdb_cluster.query.shard_reads.pushdown import execute
from iotdb_cluster.runtime.offload import INLINE_MESSAGE_BYTES_MAX, run_by_cost
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.storage import ScanCounters

logger = logging.getLogger(__name__)

SCARCE_IDLE_MS_MAX = 2_000  # while memory is scarce, idle cursors end early; the coordinator reopens them if needed
_ONE_PULL = Pull((0,))


@dataclass(slots=True)
class _Cursor:
    pins: ExitStack  # also closes the account
    account: MemoryAccount
    rows: Iterator[tuple[RowBatch, bool]]
    used_ms: float
    group: int
    client: str
    coordinator: int
    counters: ScanCounters
    reported: Counter[str] = field(default_factory=Counter)  # the sum of the counts in its responses
    busy: bool = False
    is_drained: bool = False  # the next pull is known to return no rows


class PointServing:
    """Serves point reads, scan cursors and read indexes."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._cursors: OrderedDict[int, _Cursor] = OrderedDict()
        # Start at a random number, because coordinators may still hold ids of this node's previous process.
        self._next_cursor_id = 1 + node.world.random.getrandbits(62)
        self._fragments = FragmentServing(node)
        self._close_reasons: OrderedDict[int, str] = OrderedDict()  # why the latest cursors were closed early, by id
        node.calls.serve(messages.POINTS, self.points)
        node.calls.serve(messages.SCAN_OPEN, self.open_scan)
        node.calls.serve(messages.SCAN_START, self.start_scan)
        node.calls.serve(messages.READ_INDEX, self.read_index)
        node.calls.serve(messages.SCAN_PULL, self.pull)
        node.calls.serve(messages.SCAN_CLOSE, self.close_scans)

    @property
    def open_cursors(self) -> int:
        return len(self._cursors)

    async def read_index(self, request: messages.GroupRequest, deadline: Deadline) -> messages.ConfirmedIndex:
        group = await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        return messages.ConfirmedIndex(group.generation, group.applied)

    async def _pin_shards(self, message: ReadPoints, pins: ExitStack, deadline: Deadline) -> list[ReadableShard]:
        """Pin the shards that a request names, and return those that have points, in time order."""
        node, group_id, interval = self._node, message.group, message.interval
        await barrier_at_leader(
            node.driver, group_id, message.consistency, deadline, node.settings.read_lag_max, message.confirmed
        )
        data = node.machines[group_id].data
        shards = sorted(message.shards, key=lambda shard: key_partition(shard[0]))
        try:
            readers = data.readers(message.database_id, shards, message.schema_epoch, pins)
        except SystemFault as error:
            raise read_error(node, group_id, error) from None
        return [ReadableShard.of_shard(reader, key, interval) for key, reader in readers.items()]

    async def _decode(self, message: ReadPoints) -> PointRequest:
        (body,) = message.buffers
        cost = len(body) / INLINE_MESSAGE_BYTES_MAX
        return await run_by_cost(self._node.world.workers, cost, codec.decode_request, body)

    async def points(self, message: ReadPoints, deadline: Deadline) -> memoryview | bytes:
        """Execute a point request that needs no cursor, and return its encoded response."""
        request = await self._decode(message)
        if isinstance(request, OpenScan):
            raise CallerError(Status.INTERNAL_SERVER_ERROR, "a cursor cannot be opened by a single read")
        with ExitStack() as pins:
            shards = await self._pin_shards(message, pins, deadline)
            try:
                if isinstance(request, RunFragment):
                    return await self._fragments.execute(shards, request, self._account(pins))
                return await self._run(partial(self._account(pins).run, _compute, shards, request), message.is_inline)
            except SystemFault as error:
                raise read_error(self._node, message.group, error) from None

    def _run[T](self, work: Callable[[], T], is_inline: bool) -> Awaitable[T]:
        return self._node.run_inline(work) if is_inline else self._node.world.workers.run(work, pool=Pool.LONG)

    def _account(self, pins: ExitStack) -> MemoryAccount:
        """Open an account in the node's query budget, which is closed together with the pins."""
        account = MemoryAccount(self._node.query_budget, self._node.settings)
        pins.callback(account.close)
        return account

    async def open_scan(self, message: ReadPoints, deadline: Deadline) -> messages.CursorId:
        request = await self._decode(message)
        if not isinstance(request, OpenScan):
            raise CallerError(Status.INTERNAL_SERVER_ERROR, f"a scan cannot be opened by {type(request).__name__}")
        self.expire()
        pins = ExitStack()
        try:
            shards = await self._pin_shards(message, pins, deadline)
        except BaseException:
            pins.close()
            raise
        counters = ScanCounters()
        rows = coalesce(open_cursor(shards, request, counters), request.batch_rows)
        cursor_id = self._next_cursor_id
        self._next_cursor_id += 1
        now_ms = self._node.world.clock.monotonic_ms()
        self._cursors[cursor_id] = _Cursor(
            pins, self._account(pins), rows, now_ms, message.group, message.client, message.coordinator, counters
        )
        return messages.CursorId(cursor_id, message.coordinator)

    async def start_scan(self, message: ReadPoints, deadline: Deadline) -> messages.StartedScan:
        """Open a cursor and pull its first batch, so that a small scan takes a single call."""
        opened = await self.open_scan(message, deadline)
        cursor = self._cursors[opened.cursor]
        first = await self.pull(opened, deadline, is_inline=message.is_inline)
        if cursor.is_drained:
            self._end(opened.cursor)
        return messages.StartedScan(cursor=None if cursor.is_drained else opened.cursor, buffers=[first])

    async def pull(self, message: messages.CursorId, _: Deadline, *, is_inline: bool = False) -> memoryview | bytes:
        cursor_id = message.cursor
        cursor = self._opened_by(message.coordinator, cursor_id)
        if cursor is None or cursor.busy:
            reason = self._close_reasons.get(cursor_id, "it was idle too long, or its node restarted")
            raise CallerError(
                Status.QUERY_ID_NOT_EXIST, f"the query's cursor was closed ({reason}): run the query again"
            )
        cursor.busy = True
        try:
            encoded, more = await self._run(partial(cursor.account.run, _pull_one, cursor), is_inline)
        except SystemFault as error:
            self._end(cursor_id)
            # With other copies, the coordinator starts the statement again if the client has no rows yet.
            raise read_error(self._node, cursor.group, error) from None
        except BaseException:
            self._end(cursor_id)
            raise
        finally:
            cursor.busy = False
            if cursor_id not in self._cursors:  # it was ended meanwhile
                cursor.pins.close()
        cursor.used_ms = self._node.world.clock.monotonic_ms()
        if not more:
            self._end(cursor_id)
        elif cursor_id in self._cursors:
            self._cursors.move_to_end(cursor_id)
        return encoded

    async def close_scans(self, message: messages.CursorIds, _: Deadline) -> None:
        for cursor_id in message.cursors:
            if self._opened_by(message.coordinator, cursor_id) is not None:
                self._end(cursor_id)

    def _opened_by(self, coordinator: int, cursor_id: int) -> _Cursor | None:
        cursor = self._cursors.get(cursor_id)
        return cursor if cursor is not None and cursor.coordinator == coordinator else None

    def _end(self, cursor_id: int) -> None:
        cursor = self._cursors.pop(cursor_id, None)
        if cursor is not None and not cursor.busy:  # otherwise `pull` closes the pins
            cursor.pins.close()

    def end_oldest(self, reason: str) -> None:
        """Close the oldest cursor of the client with the most open cursors. Later pulls fail with `reason`."""
        if self._cursors:
            ((client, _),) = Counter(cursor.client for cursor in self._cursors.values()).most_common(1)
            client_cursors = [cursor_id for cursor_id, cursor in self._cursors.items() if cursor.client == client]
            self._end_with_reason(
                min(client_cursors, key=lambda cursor_id: (self._cursors[cursor_id].busy, cursor_id)), reason
            )

    def end_group(self, group: int, reason: str) -> None:
        """Close all cursors on a group's shards. Later pulls fail with `reason`."""
        for cursor_id in [cursor_id for cursor_id, cursor in self._cursors.items() if cursor.group == group]:
            self._end_with_reason(cursor_id, reason)

    def _end_with_reason(self, cursor_id: int, reason: str) -> None:
        self._end(cursor_id)
        self._close_reasons[cursor_id] = reason
        while len(self._close_reasons) > CURSORS_MAX:
            self._close_reasons.popitem(last=False)

    @property
    def _is_short_of_memory(self) -> bool:
        return self._node.query_budget.reserved_bytes > self._node.settings.node_query_memory_bytes // 2

    def expire(self) -> None:
        """Close the cursors that have been idle too long, and one more if the cursor limit is reached."""
        now = self._node.world.clock.monotonic_ms()
        for cursor_id, cursor in list(self._cursors.items()):
            if cursor.busy:
                continue
            if now - cursor.used_ms <= (SCARCE_IDLE_MS_MAX if self._is_short_of_memory else CURSOR_IDLE_MS_MAX):
                break
            self._end(cursor_id)
        if len(self._cursors) >= CURSORS_MAX:
            self.end_oldest("its client has left too many results open")

    def close(self) -> None:
        for cursor_id in list(self._cursors):
            self._end(cursor_id)


def read_error(node: NodeContext, group_id: int, error: SystemFault) -> CallerError:
    """Return the error for a read of a corrupt or unreadable file. It is retryable if another replica has a copy."""
    machine = node.machines[group_id]
    is_only_copy = machine.is_only_voter
    if not isinstance(error, CorruptData):
        logger.warning("group %d: a read failed: %s", group_id, error)
        text = f"a file cannot be read on node {node.id}: {error}. Check its disk, and try again"
        return CallerError(Status.INTERNAL_SERVER_ERROR, text) if is_only_copy else NotReady(text)
    logger.warning("group %d: a read found corrupt data: %s", group_id, error)
    damage = machine.damage
    shards = [shard for shard, reason in list(machine.data.store.corrupt.items()) if reason == str(error)]
    obstacles = set(map(damage.obstacle, shards))
    if damage.accepted.isdisjoint(shards) and (is_only_copy or obstacles == {NO_INTACT_COPY}):
        obstacle = "there is no other copy" if is_only_copy else NO_INTACT_COPY
        text = f"a file is corrupt, and {obstacle}: {error}. {NO_COPY_REMEDY}"
        return CallerError(Status.INTERNAL_SERVER_ERROR, text)
    obstacle = min(obstacles, default="") or "its repair has not finished"
    return NotReady(
        f"group {group_id}: a file on node {node.id} is corrupt, and {obstacle}: try again, or run `iotdb doctor`"
    )


def _pull_one(cursor: _Cursor) -> tuple[bytes, bool]:
    """Pull one batch from a cursor. Return the encoded response, and whether it has rows."""
    batch, cursor.is_drained = next(cursor.rows, (None, True))
    counts = cursor.counters.by_name()
    counts.subtract(cursor.reported)
    cursor.reported.update(counts)
    return codec.encode_response(_ONE_PULL, [batch], counts), batch is not None


def _compute(shards: list[ReadableShard], request: ReadPages | Aggregate | Latest) -> bytes:
    counters = ScanCounters()
    result = execute(shards, request, counters)
    return codec.encode_response(request, result, counters.by_name())
