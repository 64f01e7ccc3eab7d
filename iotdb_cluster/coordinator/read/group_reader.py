"""Sends reads to the data groups that own the shards, choosing a member according to the consistency level."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from iotdb_cluster.cluster.replicas import ConfirmedReads, NodeContext
from iotdb_cluster.cluster.transport import Deadline, PeerMethod, encode_body, messages
from iotdb_cluster.common.errors import CallerError, StaleSchema, Status
from iotdb_cluster.common.limits import INLINE_PIECES_MAX, INT64_MAX
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.query import codec
from iotdb_cluster.query.budget import shortage_key
from iotdb_cluster.query.requests import PointRequest, RunFragment
from iotdb_cluster.runtime.cancellation import Abandoned
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX, run_by_cost
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.layout import INTERNAL_SERIES, field_series

DEVICES_PER_LOOKUP = tunable(1_000, tests=(3,))
ENCODED_INLINE_MAX = tunable(20_000, tests=(2,))  # devices of a request that is encoded on the event loop


MID_TIMEOUT_MS = 1_000  # at consistency `mid`, other members are read if no leader is found within this time
SHORTAGE_PAUSES_MS = (20, 50, 100, 200, 400, 800, 1_600)  # delays between retries while a node lacks memory
LOST_CODES = (Status.NO_CONNECTION, Status.NO_LEADER, Status.QUERY_ID_NOT_EXIST)


def _columns(request: PointRequest) -> list[tuple[dict[str, str], list[str]]]:
    """Return the declared type of each measurement that a request reads, with the devices that it is read from."""
    return [({item.name: item.declared_type for item in part.measurements}, part.devices) for part in request.parts]


async def is_still_valid(node: NodeContext, database: DatabaseRef, request: PointRequest, deadline: Deadline) -> bool:
    """Return whether the columns that a request has read still match its plan's schema. Raises CallerError.

    A read continues although series or devices were deleted after it was planned. Deleted points are then missing from
    the rest of the result, as after a concurrent DELETE. The plan is outdated only if it reads a column that was
    dropped, or a series that was created again with another type.
    """
    columns = await node.world.workers.run(_columns, request, pool=Pool.SHORT)
    if is_table_path(database.path):
        await node.meta.barrier(deadline)
        tables = node.meta.state.tables.stored_at(database.path)
        names = INTERNAL_SERIES.union(*(field_series(*table.fields) for table in tables))
        return all(names.issuperset(types) for types, _ in columns)
    for types, devices in columns:
        for start in range(0, len(devices), DEVICES_PER_LOOKUP):
            batch = dict.fromkeys(devices[start : start + DEVICES_PER_LOOKUP], types)
            by_device = (await SchemaCatalog(node).look_up(database, batch, deadline)).types.values()
            distinct = dict(zip(map(id, by_device), by_device, strict=True)).values()  # devices share these maps
            if any(ClientType(kind).name != types[name] for current in distinct for name, kind in current.items()):
                return False
    return True


@dataclass(frozen=True, slots=True)
class OwnedShards:
    """The shards of one database that one data group owns, with the schema epoch at which the query was planned."""

    database: DatabaseRef
    schema_epoch: int
    owner: int
    shards: tuple[tuple[int, int, int], ...]  # (shard key, slot, slot epoch), in order of time and not overlapping


class InlineSteps:
    """The number of further steps and reads that a statement may try on the event loop.

    Their cost is unknown, so they are tried only while all that the statement has read is small.
    """

    def __init__(self) -> None:
        self.left = 0

    def end(self) -> None:
        self.left = 0

    @contextmanager
    def spend(self) -> Iterator[None]:
        """Count the block as one step. If it is abandoned, it was the last."""
        self.left = max(0, self.left - 1)
        try:
            yield
        except Abandoned:
            self.end()
            raise


class GroupReader:
    """Sends the reads of one statement to the leaders of data groups. `deadline` is that of the current fetch."""

    def __init__(self, node: NodeContext, deadline: Deadline, client: str, indexes: ReadIndexes | None = None) -> None:
        self._node = node
        self._indexes = indexes
        self._client = client
        self.consistency = node.settings.consistency
        self.deadline = deadline
        self.inline_steps = InlineSteps()
        self.confirmed_reads: ConfirmedReads | None = None  # set if the result will overwrite or delete rows

    async def confirm_replicas(self, target: OwnedShards) -> None:
        """Have the replicas of shards compared before they are read, if the statement needs that."""
        if self.confirmed_reads is not None:
            await self.confirmed_reads.confirm(target.owner, target.database.id, (key for key, _, _ in target.shards))

    async def wait_for_index(self, owner: int) -> None:
        if self._indexes is not None:
            await self._indexes.wait_for(owner)

    def confirmed(self, owner: int) -> messages.ConfirmedIndex | None:
        """Return the read index to send with a request to a group, if the statement has one."""
        return None if self._indexes is None else self._indexes.required_of(owner)

    async def read_nearby[T](self, owner: int, attempt: Callable[[int, Deadline, str], Awaitable[T]]) -> T:
        """Run a read like `read`, but on this node's replica if that is up to date."""
        if self._is_readable_here(owner):
            with suppress(CallerError):  # the leader has the final word, for example on a slot that is moving
                return await attempt(self._node.id, self.deadline, "strong")
        return await self.read(owner, attempt)

    def _is_readable_here(self, owner: int) -> bool:
        return self._indexes is not None and self._indexes.is_current(owner)

    async def read[T](self, owner: int, attempt: Callable[[int, Deadline, str], Awaitable[T]]) -> T:
        """Run a read on the leader of group `owner`, or on another member if the consistency level allows it.

        At `weak` the fastest member responds from its applied state. At `mid` that happens only if there is no leader.
        """

        async def read(node: int, deadline: Deadline) -> T:
            return await attempt(node, deadline, "strong" if self.consistency == "mid" else self.consistency)

        await self.wait_for_index(owner)
        if self.consistency == "weak":
            return await self._node.leaders.nearest(owner, read, self.deadline)
        if self.consistency == "strong":
            return await self._node.leaders.run(owner, read, self.deadline, repeatable=True)
        try:
            return await self._node.leaders.run(owner, read, self.deadline, repeatable=True, search_ms=MID_TIMEOUT_MS)
        except CallerError as error:
            if error.code not in (*LOST_CODES, Status.CONSISTENCY_FAILURE, Status.TIME_OUT):
                raise

        async def read_any(node: int, deadline: Deadline) -> T:
            return await attempt(node, deadline, "mid")

        return await self._node.leaders.nearest(owner, read_any, self.deadline)

    async def read_points[ResponseT](
        self, target: OwnedShards, method: PeerMethod[messages.ReadPoints, ResponseT], request: PointRequest
    ) -> tuple[int, ResponseT]:
        """Send a point request to the owner of the shards. Return the node that responded, and its response."""

        async def attempt(
            node: int, deadline: Deadline, consistency: str, is_inline: bool = False
        ) -> tuple[int, ResponseT]:
            cost = max(len(request.parts) / INLINE_ITEMS_MAX, _device_count(request) / ENCODED_INLINE_MAX)
            arguments = target, request, consistency, self.confirmed(target.owner), is_inline
            body = await run_by_cost(self._node.world.workers, cost, self._encode, *arguments)
            return node, await self._node.calls.call(node, method, body, deadline)

        await self.confirm_replicas(target)
        if self.inline_steps.left and _is_small(target, request):
            await self.wait_for_index(target.owner)
            if self._indexes is not None and not self._indexes.unconfirmed([target.owner]):
                with suppress(Abandoned, CallerError), self.inline_steps.spend():  # the leader's workers take over
                    return await attempt(self._node.id, self.deadline, self.consistency, is_inline=True)
        self.inline_steps.end()
        try:
            return await self.read_with_memory_retries(target.owner, attempt)
        except StaleSchema:
            target = replace(target, schema_epoch=INT64_MAX)
            node, response = await self.read_with_memory_retries(target.owner, attempt)
            if await is_still_valid(self._node, target.database, request, self.deadline):
                return node, response
            if isinstance(response, messages.CursorId | messages.StartedScan) and response.cursor is not None:
                await self._node.calls.collect_responses(
                    [node], messages.SCAN_CLOSE, messages.CursorIds([response.cursor], self._node.id), self.deadline
                )
            raise

    async def read_with_memory_retries[T](self, owner: int, attempt: Callable[[int, Deadline, str], Awaitable[T]]) -> T:
        """Run a read like `read`, retrying a few times while the serving node is short of query memory."""
        for pause_ms in SHORTAGE_PAUSES_MS:
            try:
                return await self.read(owner, attempt)
            except CallerError as error:
                if not shortage_key(error):
                    raise
            await asyncio.sleep(pause_ms / 1000)
        return await self.read(owner, attempt)

    def _encode(
        self,
        target: OwnedShards,
        request: PointRequest,
        consistency: str,
        confirmed: messages.ConfirmedIndex | None,
        is_inline: bool,
    ) -> bytes:
        message = messages.ReadPoints(
            group=target.owner,
            consistency=consistency,
            database_id=target.database.id,
            schema_epoch=target.schema_epoch,
            shards=target.shards,
            interval=self._node.partition_interval,
            client=self._client,
            confirmed=confirmed,
            coordinator=self._node.id,
            is_inline=is_inline,
            buffers=[codec.encode_request(request)],
        )
        return bytes(encode_body(message))


def _device_count(request: PointRequest) -> int:
    return sum([len(part.devices) for part in request.parts])


def _is_small(target: OwnedShards, request: PointRequest) -> bool:
    """Return whether a read may take only a few milliseconds."""
    if isinstance(request, RunFragment) or request.parts[0].is_whole_database:
        return False
    return len(target.shards) * _device_count(request) <= INLINE_PIECES_MAX
