"""A sender's access to the trackers and buffers of its link in all data groups."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from iotdb_cluster.cluster.maintenance import SourceTtls, erased_cutoffs
from iotdb_cluster.cluster.replicas import NodeContext, read_buffer
from iotdb_cluster.cluster.transport import (
    AWAIT_BUFFER,
    READ_BUFFER,
    READ_LINK_TRACKERS,
    AwaitBuffer,
    Deadline,
    EncodedRows,
    ReadBuffer,
    ReadLinkTrackers,
)
from iotdb_cluster.cluster.transport import GroupPending as GroupPending
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.data.blocks import decode_blocks
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.link_buffers import BufferedRows as BufferedRows
from iotdb_cluster.data.link_tracking import (
    CELL_MS,
    ClaimId,
    ClaimLinkChanges,
    ReleaseLinkChanges,
    TableChanges,
    TrackedTable,
)
from iotdb_cluster.data.link_tracking import GroupClaim as GroupClaim
from iotdb_cluster.runtime.tasks import cancel_and_wait, gather_all
from iotdb_cluster.tables.catalog import Table

logger = logging.getLogger(__name__)

CALL_TIMEOUT_MS = 10_000


class LinkTrackers:
    """A client of one link's trackers and buffers. All methods but `wait_for_rows` raise CallerError."""

    def __init__(self, node: NodeContext, link_id: int) -> None:
        self._node = node
        self._link = link_id
        self._last_claims: dict[int, ClaimId] = {}  # by group, as `claim` last returned them

    async def read(self, tables: Sequence[TrackedTable]) -> dict[int, GroupPending]:
        """Return the changes since the last claim, by group. This writes no log entry."""
        node, deadline = self._node, self._node.deadline(CALL_TIMEOUT_MS)
        groups = [group.id for group in node.meta.state.groups]
        responses = await gather_all(
            node.send_to_leader(group, READ_LINK_TRACKERS, ReadLinkTrackers(group, self._link, tuple(tables)), deadline)
            for group in groups
        )
        return dict(zip(groups, responses, strict=True))

    async def claim(self, tables: Sequence[TrackedTable]) -> dict[int, GroupClaim]:
        """Claim the pending changes of these tables, and return all of their claimed changes by group."""
        node = self._node
        cell = from_ms(CELL_MS, node.settings.timestamp_precision)
        body = ClaimLinkChanges(self._link, tuple(tables), cell, node.meta.index)
        groups = [group.id for group in node.meta.state.groups]
        claims = {}
        for group, claim in zip(groups, await gather_all(self._propose(group, body) for group in groups), strict=True):
            last = self._last_claims.get(group)
            claims[group] = replace(claim, is_continuous=claim.previous == (last,))
        self._last_claims = {group: claim.id for group, claim in claims.items()}
        return claims

    async def release(self, claims: Mapping[int, GroupClaim], kept: Mapping[int, TableChanges]) -> None:
        """Reduce claims to the `kept` changes, by table id. This has no effect where a later claim has been made."""
        await gather_all(
            self._propose(group, self._release_entry(claim, kept))
            for group, claim in claims.items()
            if claim.tables and self._node.meta.state.group(group) is not None
        )

    def _release_entry(self, claim: GroupClaim, kept: Mapping[int, TableChanges]) -> ReleaseLinkChanges:
        tables = [table for table in claim.tables if table in kept]
        selections, parts = [], []
        for table in tables:
            claimed = {item.id for item in claim.tables[table].selections}
            if ids := tuple(item.id for item in kept[table].selections if item.id in claimed):
                selections.append((table, ids))
            new = (item for item in kept[table].selections if item.id not in claimed)
            if known := claim.tables[table].with_known_origin(new):
                parts.append((table, known))
        times = tuple((table, replace(kept[table], selections=())) for table in tables)
        return ReleaseLinkChanges(self._link, claim.id, times, tuple(selections), tuple(parts))

    async def _propose[Outcome](self, group: int, body: EntryBody[Outcome]) -> Outcome:
        return await self._node.proposals.propose_body_once(group, body, self._node.deadline(CALL_TIMEOUT_MS))

    async def buffered(self, group: int, after: int | None, keep_ms: float) -> BufferedRows:
        """Return a group's rows after a log index, or a gap, as for None. The rows up to that index are freed."""
        node, request = self._node, ReadBuffer(group, self._link, after, keep_ms)

        async def attempt(leader: int, deadline: Deadline) -> BufferedRows:
            if leader == node.id:
                return await read_buffer(node, request, deadline)
            rows = await node.calls.call(leader, READ_BUFFER, request, deadline)
            return await node.world.workers.run(_decode_rows, rows) if rows.databases else _decode_rows(rows)

        return await node.leaders.run(group, attempt, node.deadline(CALL_TIMEOUT_MS), repeatable=True)

    async def wait_for_rows(self, cursors: Mapping[int, int], wait_ms: float) -> None:
        """Wait for `wait_ms`, or until any group has buffered many rows after its cursor."""
        loop = asyncio.get_running_loop()
        watches = [loop.create_task(self._watch(group, after, wait_ms)) for group, after in cursors.items()]
        watches.append(loop.create_task(asyncio.sleep(wait_ms / 1000)))
        try:
            done, _ = await asyncio.wait(watches, return_when=asyncio.FIRST_COMPLETED)
            await gather_all(done)
        finally:
            await cancel_and_wait(*watches)

    async def _watch(self, group: int, after: int, wait_ms: float) -> None:
        """Return once a group has many rows, or else after at least `wait_ms`."""
        request, deadline = (
            AwaitBuffer(group, self._link, after, wait_ms),
            self._node.deadline(wait_ms + CALL_TIMEOUT_MS),
        )
        try:
            if await self._node.send_to_leader(group, AWAIT_BUFFER, request, deadline):
                return
        except CallerError as error:  # the next read reports it, if it lasts
            logger.debug("cannot wait for the rows of group %d: %s", group, error)
        await asyncio.sleep(wait_ms / 1000)


def _decode_rows(rows: EncodedRows) -> BufferedRows:
    blocks = [decode_blocks(bytes(buffer), 0, strict=False) for buffer in rows.buffers]
    return BufferedRows(rows.end, rows.is_gap, dict(zip(rows.databases, blocks, strict=True)), rows.has_more)


def complete_from(node: NodeContext, table: Table, now_ms: int) -> Cutoffs:
    """Return for each device the time from which no row can have expired, under any TTL that it has had."""
    hidden = SourceTtls.of(node.meta.state, table).cutoffs(now_ms, node.settings.timestamp_precision)
    return hidden | Cutoffs.uniform(node.valid_from(now_ms, table.ttl_ms)) | erased_cutoffs(node, table)
