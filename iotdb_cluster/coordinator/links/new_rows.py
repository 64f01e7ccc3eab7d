"""Sends the rows that the data groups have buffered for a link. Importing this module loads Arrow."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.link_records import SiteReport
from iotdb_cluster.coordinator.links.backlog import TableBacklog, declare_tables
from iotdb_cluster.coordinator.links.connection import CenterConnection
from iotdb_cluster.coordinator.links.linked_table import DeclaredTable
from iotdb_cluster.coordinator.links.trackers import BufferedRows, LinkTrackers
from iotdb_cluster.links.blocks import OutdatedBlocks, rows_of_blocks
from iotdb_cluster.links.messages import BATCHES_MAX, Append, Appended, Batch, Reason
from iotdb_cluster.links.pages import ROWS_BYTES_MAX
from iotdb_cluster.links.schemas import first_linked_time
from iotdb_cluster.runtime.channels import RequestTooLarge
from iotdb_cluster.runtime.tasks import gather_all
from iotdb_cluster.runtime.world import Pool

logger = logging.getLogger(__name__)

KEEP_MS = 120_000  # beyond the link's interval, for which groups buffer rows that the sender does not read
ATTEMPTS_MAX = 3  # per batch; after that, its rows are compared
REQUEST_BYTES = 4 * MIB  # unless it has a single batch
BATCH_HEADER_BYTES = 16  # besides the name of its table


class NewRows:
    """Reads each group's buffer from a cursor on, and remembers where it had gaps.

    `current_tables` returns the linked tables by id, according to this node's catalog.
    """

    def __init__(
        self,
        node: NodeContext,
        connection: CenterConnection,
        trackers: LinkTrackers,
        current_tables: Callable[[], Mapping[int, TableBacklog]],
        next_report: Callable[[], SiteReport | None],
    ) -> None:
        self._node = node
        self._connection = connection
        self._trackers = trackers
        self._current_tables = current_tables
        self._next_report = next_report
        self.cursors: dict[int, int] = {}
        self._gap_ends: dict[int, int] = {}

    def is_unbroken_since(self, group: int, index: int) -> bool:
        """Return whether every buffered row between a log index and the group's cursor has been read."""
        return group in self._gap_ends and self._gap_ends[group] <= index

    async def send(self) -> bool:
        """Send the rows that are buffered now. Return whether some are left."""
        node = self._node
        keep_ms = self._connection.link().options.interval_ms + KEEP_MS
        groups = [group.id for group in node.meta.state.groups]
        responses = await gather_all(
            self._trackers.buffered(group, self.cursors.get(group), keep_ms) for group in groups
        )
        if any(response.blocks for response in responses):
            await self._connection.confirm()  # the catalog must have every column of these rows
            for chunk in _chunks(responses):
                await self._send_blocks(chunk)
        by_group = dict(zip(groups, responses, strict=True))
        self.cursors = {group: response.end for group, response in by_group.items()}
        self._gap_ends = {
            group: response.end if response.is_gap else self._gap_ends[group] for group, response in by_group.items()
        }
        return any(response.has_more for response in responses)

    async def check_declarations(self) -> None:
        """Ask whether the center still has each table as it was declared. Without new rows, nothing else would."""
        tables = self._current_tables().values()
        await self._send_batches({table: (b"", 0) for table in tables if table.declared.mapping is not None})

    async def _send_blocks(self, responses: Sequence[BufferedRows]) -> None:
        unsent: dict[TableBacklog, list[Block]] = {}
        for table in self._current_tables().values():
            databases = table.declared.tracked.databases if table.declared.tracked.is_buffered else ()
            blocks = [block for item in responses for database in databases for block in item.blocks.get(database, ())]
            if blocks:
                unsent[table] = blocks
        for _ in range(ATTEMPTS_MAX):
            await declare_tables(self._node, self._connection, unsent)
            batches = {table: batch for table, blocks in unsent.items() if (batch := await self._encode(table, blocks))}
            unsent = {table: unsent[table] for table in await self._send_batches(batches)}
        for table in unsent:
            table.skip_rows()

    async def _encode(self, table: TableBacklog, blocks: Sequence[Block]) -> tuple[bytes, int] | None:
        """Return the encoded rows and their number, or None if there are none or they have to be compared instead."""
        declared = table.declared
        since = first_linked_time(self._connection.link(), declared.table)
        try:
            return await self._node.world.workers.run(_encode, declared, blocks, since, pool=Pool.SHORT)
        except (CallerError, OutdatedBlocks, _NotSendable) as error:  # the comparison reports what is lasting
            logger.debug("new rows of %s are left to a comparison: %r", declared.table.full_name, error)
            _leave_to_comparison(table)
            return None

    async def _send_batches(self, batches: Mapping[TableBacklog, tuple[bytes, int]]) -> list[TableBacklog]:
        """Send batches in requests that the line can carry, and return the tables that have to be sent again."""
        sizes = self._connection.sizes
        unsent = dict(batches)
        repeated = []
        count_max = BATCHES_MAX
        while unsent:
            request = _first_batches(unsent, count_max, min(REQUEST_BYTES, sizes.limit_bytes))
            first, (data, _) = next(iter(request.items()))
            try:
                if len(data) > sizes.limit_bytes:
                    _leave_to_comparison(first)
                else:
                    repeated += await self._append(request)
            except RequestTooLarge:
                if len(request) > 1:
                    count_max = len(request) // 2
                    continue
                if not data:
                    raise
                _leave_to_comparison(first)
            for table in request:
                del unsent[table]
        return repeated

    async def _append(self, batches: Mapping[TableBacklog, tuple[bytes, int]]) -> list[TableBacklog]:
        """Send batches in one request, and return the tables whose rows have to be encoded and sent again."""
        sent = tuple(Batch(table.declared.key, data) for table, (data, _) in batches.items())
        request = Append(self._connection.token, sent, self._next_report())
        response, _ = await self._connection.request(request, Appended)
        repeated = []
        for table, (data, rows) in batches.items():
            table.progress.sent_bytes += len(data)
            if (refusal := response.refused.get(table.declared.name)) is None:
                table.progress.sent_rows += rows
                continue
            table.declared.encoder.reset()
            if refusal.reason is Reason.UNDECLARED:
                table.declared.mapping = None
            if refusal.reason is Reason.TABLE:
                table.skip_rows()
            else:
                repeated.append(table)
        return repeated


class _NotSendable(Exception):
    """Raised for rows of a table that is stopped, or that do not fit in a page."""


def _leave_to_comparison(table: TableBacklog) -> None:
    """Give up a table's batch. A comparison will send its rows, in slices of any size."""
    table.declared.encoder.reset()
    table.skip_rows()


def _encode(declared: DeclaredTable, blocks: Sequence[Block], since: int) -> tuple[bytes, int] | None:
    if declared.mapping is None:
        raise _NotSendable
    rows = rows_of_blocks(declared.mapping, blocks, since)
    if rows is None:
        return None
    if rows.nbytes > ROWS_BYTES_MAX:
        raise _NotSendable
    return declared.encoder.encode(declared.mapping, rows), len(rows)


def _chunks(responses: Sequence[BufferedRows]) -> Iterator[Sequence[BufferedRows]]:
    """Yield the responses whose rows are sent together. One that is full goes alone."""
    yield from ([response] for response in responses if response.has_more)
    yield [response for response in responses if not response.has_more]


def _first_batches(
    batches: Mapping[TableBacklog, tuple[bytes, int]], count_max: int, bytes_max: int
) -> dict[TableBacklog, tuple[bytes, int]]:
    """Return the first batch, and as many further ones as fit in the same request."""
    request: dict[TableBacklog, tuple[bytes, int]] = {}
    size = 0
    for table, batch in batches.items():
        size += len(batch[0]) + len(table.declared.name) + BATCH_HEADER_BYTES
        if request and (size > bytes_max or len(request) == count_max):
            break
        request[table] = batch
    return request
