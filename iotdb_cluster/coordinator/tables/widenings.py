"""Keeps a node that lags from writing to a field's old series after another node has written to the new one.

The new series hides the old one, so such an overwrite would be lost. ALTER COLUMN is therefore announced to all nodes
before it is proposed. Until a node has applied it, that node starts each write to a table with a barrier.

A restart forgets the announcement. So the meta group refuses the change if a node has registered a start since then,
and a node also uses barriers until it has applied its own registration, and with it every earlier change.
"""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import ANNOUNCE_WIDENING, Widening
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.tables.changes import SetColumnType

ANNOUNCEMENTS_MAX = 1_000
EXPIRY_FACTOR = 2  # times the statement's timeout, because a proposal can be committed after it has timed out


class UnannouncedWidening(CallerError):
    """A type was not changed, because a node is down. The same change succeeds once that node is back."""


class AnnouncedWidenings:
    """The changes of column types that may have been committed, although this node has not applied them."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._expiry_ms: dict[Widening, float] = {}
        self._is_registered = False
        node.calls.serve(ANNOUNCE_WIDENING, self._expect)

    async def announce(self, change: SetColumnType, deadline: Deadline) -> list[tuple[int, int]]:
        """Announce a change that will be proposed before the deadline. Raises CallerError unless all nodes respond.

        Returns the (node, start number) pairs that the proposal must name.
        """
        node = self._node
        starts = [(member.id, member.start) for member in node.meta.state.nodes if member.registered]
        nodes = {node_id for node_id, _ in starts}
        request = Widening(change.database, change.table, change.column, change.new_type)
        responses = await node.calls.collect_responses(sorted(nodes), ANNOUNCE_WIDENING, request, deadline)
        if silent := nodes - responses.keys():  # the first call to a restarted machine can find a dead connection
            responses |= await node.calls.collect_responses(sorted(silent), ANNOUNCE_WIDENING, request, deadline)
        if silent := nodes - responses.keys():
            raise UnannouncedWidening(
                Status.EXECUTE_STATEMENT_ERROR,
                f"the type was not changed, because node {min(silent)} did not respond: try again when all nodes are "
                "running, or remove that node",
            )
        return starts

    async def _expect(self, widening: Widening, deadline: Deadline) -> None:
        await self.catch_up()  # forgets the announcements that have ended
        await self._node.meta.barrier(deadline)  # a dropped table of the same name must not count as widened
        if len(self._expiry_ms) >= ANNOUNCEMENTS_MAX:
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, f"{ANNOUNCEMENTS_MAX} changes of types are in progress")
        expiry_ms = self._node.world.clock.monotonic_ms() + EXPIRY_FACTOR * deadline.left_ms
        self._expiry_ms[widening] = max(expiry_ms, self._expiry_ms.get(widening, expiry_ms))

    async def catch_up(self) -> None:
        """Wait until this node's catalog has each widening that other nodes may know. Raises CallerError."""
        node = self._node
        if not self._is_registered:
            record = node.meta.state.node(node.id)
            self._is_registered = record is not None and record.start == node.requests.start
            if not self._is_registered:
                await node.meta.barrier(node.write_deadline())
        if not self._expiry_ms:
            return
        self._expiry_ms = {item: expiry for item, expiry in self._expiry_ms.items() if not self._is_applied(item)}
        if self._expiry_ms:
            began_ms = node.world.clock.monotonic_ms()
            await node.meta.barrier(node.write_deadline())
            self._expiry_ms = {item: expiry for item, expiry in self._expiry_ms.items() if expiry > began_ms}

    def _is_applied(self, widening: Widening) -> bool:
        table = self._node.meta.state.tables.get(widening.database, widening.table)
        column = None if table is None else table.by_name.get(widening.column)
        return column is not None and widening.type in (column.type, *column.earlier_types)
