"""One table on one connection of a link: its declaration to the center. Importing this module loads Arrow."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from msgspec import structs

from iotdb_cluster.cluster.maintenance import source_databases
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.link_records import Link, LinkedTable, TableCopy
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import Intervals, intersect, subtract, unite
from iotdb_cluster.coordinator.links.connection import CenterConnection, TableRefused
from iotdb_cluster.coordinator.links.histories import history_of, may_regain_source, outdated_before, view_sources
from iotdb_cluster.coordinator.links.kept_rows import kept_findings
from iotdb_cluster.coordinator.links.trackers import LinkTrackers, complete_from
from iotdb_cluster.data.link_tracking import TrackedTable
from iotdb_cluster.links.messages import (
    Declaration,
    Declarations,
    Declare,
    Declared,
    DeclaredColumn,
    Refusal,
    Scope,
    TableKey,
)
from iotdb_cluster.links.pages import RowEncoder
from iotdb_cluster.links.rows import TableMapping
from iotdb_cluster.links.schemas import (
    columns_by_sent_name,
    first_linked_time,
    merged_origins,
    sent_private_tags,
    updated_record,
)
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.runtime.channels import ChannelError
from iotdb_cluster.tables.catalog import Category, Table
from iotdb_cluster.tables.errors import semantic_error

logger = logging.getLogger(__name__)

KEY_BITS = 32


def tracked_table(state: MetaState, link: Link, table: Table) -> TrackedTable:
    """Return what the data groups track for a linked table. If that changes, all of its rows are compared."""
    center_version = next((record.center_version for record in link.tables if record.id == table.id), "")
    # A new column of a view over the tree has values already.
    view_columns = "" if table.view is None else table.next_column_id
    databases = tuple(sorted(database.id for database in source_databases(state, table)))
    version = f"{link.identity} {center_version} {link.options.since} {view_columns}"
    copy = link.copy_of(table.id)
    if copy.overwrites:
        version += f" {copy.overwrites}"
    if copy.revivals:
        version += f" r{copy.revivals}"
    outdated = outdated_before(link, table)
    return TrackedTable(table.id, databases, version, is_buffered=table.view is None, outdated_before=outdated)


async def send_declarations(
    node: NodeContext, connection: CenterConnection, declarations: Sequence[Declaration]
) -> Sequence[Declared | Refusal]:
    """Send declarations in one request, and return the outcome of each."""
    request = Declare(connection.token, tuple(declarations), node.world.clock.wall_ms())
    response, _ = await connection.request(request, Declarations)
    if len(response.tables) != len(declarations):
        raise ChannelError("the center has responded to other declarations", is_lasting=True)
    return response.tables


class DeclaredTable:
    """A table as the center has accepted it. `mapping` is None while it has to be declared.

    `horizon` is the time of its last break. The center `holds_deletes` until an administrator decides on them.
    """

    def __init__(self, node: NodeContext, connection: CenterConnection, table: Table, name: str) -> None:
        self._node = node
        self._connection = connection
        self.table = table
        self.name = name
        self.tracked = tracked_table(node.meta.state, connection.link(), table)
        self.key = TableKey(name, 0)
        self.mapping: TableMapping | None = None
        self._record = LinkedTable(table.id, name)
        self.encoder = RowEncoder()
        self._sources = view_sources(node.meta.state, table)
        self._origin = ""
        self._merges = self.copy.merged_columns, self.copy.merged_tables
        self.horizon = INT64_MIN
        self.source_horizon = INT64_MIN  # of a materialized view: the latest one of its linked sources
        self.holds_deletes = False
        self._center_ttl_ms: int | None = None

    def follow(self, table: Table, name: str) -> bool:
        """Adopt the table's present definition and name. Return whether they have changed."""
        tracked = tracked_table(self._node.meta.state, self._connection.link(), table)
        sources = view_sources(self._node.meta.state, table)
        merges = self.copy.merged_columns, self.copy.merged_tables
        if (table, name, tracked, sources, merges) == (
            self.table,
            self.name,
            self.tracked,
            self._sources,
            self._merges,
        ):
            return False
        self._merges = merges
        self._sources = sources
        self.table = table
        self.name = name
        self.tracked = tracked
        self.mapping = None
        return True

    async def declare(self) -> TableMapping:
        """Return the mapping, after declaring the table if necessary. Raises CallerError or TableRefused."""
        if self.mapping is not None:
            return self.mapping
        (outcome,) = await send_declarations(self._node, self._connection, [await self.declaration()])
        return await self.accept(outcome)

    async def declaration(self) -> Declaration:
        """Record any break, and return the table's next declaration. Raises CallerError."""
        node = self._node
        table = self.table
        if node.meta.state.sites.receives(table.database, table.name):
            raise semantic_error("the table receives the rows of sites, and cannot pass them on: link other tables")
        if table.is_reference and not self._connection.has_level_12:
            raise semantic_error("the center would let a reference table expire: upgrade all its nodes to 0.10.0")
        if table.private_tags is not None and not self._connection.has_level_12:
            text = "grants by tag at the center would reveal the values of neighbors or of joined tables"
            raise semantic_error(f"{text}: upgrade all its nodes to 0.10.0")
        link = self._connection.link()
        record = next((item for item in link.tables if item.id == table.id), LinkedTable(table.id, self.name))
        arguments = structs.replace(record, name=self.name), table, self.tracked.databases
        self._record = updated_record(*arguments, lists_replacements=node.meta.state.features.exact_undo)
        # A new column's name is fixed only once the center accepts it, so that a rename can resolve a conflict.
        accepted = set(record.columns)
        kept = tuple(column for column in self._record.columns if column in accepted)
        await self._store(structs.replace(self._record, columns=kept))
        columns = columns_by_sent_name(self._record, table)
        declared = tuple(DeclaredColumn(name, column.type, column.category) for name, column in columns.items())
        self.key = TableKey(self.name, node.world.random.getrandbits(KEY_BITS))
        edge_table = f"{cluster_id}/{table.id}" if (cluster_id := node.meta.state.cluster.id) else ""
        if self._sources != self.copy.sources and not may_regain_source(node.meta.state, table):
            await self._change_copy(commands.RecordViewSources(link.id, table.id, self._sources))
        source_breaks = self.copy.source_breaks
        self._origin = f"{link.identity}/{table.id}/{self._record.breaks + source_breaks}"
        merged = merged_origins(link, self._record)
        keeps_future = source_breaks > 0 or table.is_dated
        private = sent_private_tags(table, columns)
        return Declaration(self.key, self._origin, declared, edge_table, keeps_future, merged, table.kind, private)

    async def accept(self, response: Declared | Refusal) -> TableMapping:
        """Apply the center's response to the last declaration. Raises CallerError or TableRefused."""
        node = self._node
        table = self.table
        if isinstance(response, Refusal):
            raise TableRefused(response)
        columns = columns_by_sent_name(self._record, table)
        if len(response.types) != len(columns):
            raise ChannelError("the center has responded with the types of other columns", is_lasting=True)

        # The center has accepted the names of the columns, so they are fixed before any row is sent under them. A new
        # version of its copy makes the trackers compare all times.
        self._record = structs.replace(self._record, center_version=response.version)
        await self._store(self._record)

        # The horizon is recorded once per history: one that the center moves later makes no more of this edge's values
        # outdated. It is rounded up to this cluster's precision, and does not apply to a table that began empty.
        link = self._connection.link()
        if (history := history_of(link, table)) != self.copy.history:
            horizon = (
                INT64_MIN if response.horizon == INT64_MIN else -(-response.horizon // self._connection.time_factor)
            )
            horizon = min(horizon, outdated_before(link, table))
            await self._change_copy(commands.RecordTableHistory(link.id, table.id, history, horizon))

        # Only the fields that these records affect are updated. The others stay as declared, so that `follow` notices
        # if they have changed meanwhile.
        tracked = tracked_table(node.meta.state, self._connection.link(), table)
        self.tracked = structs.replace(self.tracked, version=tracked.version, outdated_before=tracked.outdated_before)
        self.horizon = response.horizon
        self.holds_deletes = response.held > 0
        self._center_ttl_ms = response.ttl_ms

        # The center starts a new dictionary with each declaration. The mapping is set last, because it allows rows to
        # be sent.
        self.encoder.reset()
        types = dict(zip(columns, response.types, strict=True))
        self.mapping = TableMapping(
            table,
            {name: column for name, column in columns.items() if column.category is not Category.TIME},
            {name: types[name] for name, column in columns.items() if column.category is Category.FIELD},
            self._connection.time_factor,
        )
        return self.mapping

    async def _store(self, record: LinkedTable) -> None:
        if record not in (link := self._connection.link()).tables:
            await self._node.meta.propose(commands.RecordLinkedTable(link.id, record), self._node.write_deadline())
            await self._connection.confirm()

    @property
    def copy(self) -> TableCopy:
        return self._connection.link().copy_of(self.table.id)

    @property
    def versions(self) -> tuple[str, str]:
        """The table's declared origin, and the version of the center's copy."""
        return self._origin, self._record.center_version

    async def _change_copy(self, command: commands.CopyCommand) -> None:
        await self._node.meta.propose(command, self._node.write_deadline())
        await self._connection.confirm()

    async def record_kept(self, *, deletes: Intervals = (), values: Intervals = ()) -> None:
        """Record the times, in the center's precision, at which it has kept deleted rows or different values."""
        if not (deletes or values):
            return
        link = self._connection.link()
        earlier = self.copy
        deletes = subtract(self.local_ranges(deletes), earlier.kept_deletes)
        if values := subtract(self.local_ranges(values), earlier.kept_values):
            groups = await LinkTrackers(self._node, link.id).read([self.tracked])
            pending = (
                item for group in groups.values() for changes in group.pending.values() for item in changes.selections
            )
            if intersect([values, unite([((item.low, item.high),) for item in pending if not item.removes])]):
                values = ()  # the difference may be a write that the next round sends
        if deletes or values:
            await self._change_copy(commands.RecordKeptRows(link.id, self.table.id, deletes, values, ()))
            known = kept_findings(link, earlier, self.table.name)
            for finding in kept_findings(link, TableCopy(0, kept_deletes=deletes, kept_values=values), self.table.name):
                if finding not in known:
                    logger.warning("link %s: %s", link.name, finding.sentence)

    async def forget_kept(self, deletes: Intervals, values: Intervals) -> None:
        """Remove the times, in this cluster's precision, at which a verification has found no such rows."""
        if deletes or values:
            remaining = subtract(self.copy.kept_deletes, deletes), subtract(self.copy.kept_values, values)
            verified = unite([deletes, values])
            await self._change_copy(
                commands.RecordKeptRows(self._connection.link().id, self.table.id, *remaining, verified)
            )

    async def confirm_read(self) -> None:
        """Raise unless the rows that were just read are those of the declared definition and history."""
        link = await self._connection.confirm()
        state = self._node.meta.state
        table = state.tables.by_id(self.table.database, self.table.id)
        current = table and (table, tracked_table(state, link, table), view_sources(state, table))
        if current != (self.table, self.tracked, self._sources):
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, "the table was altered while it was read")

    # --- times, in the center's precision -----------------------------------------------------------------------------

    def first_wanted(self) -> int:
        """Return the earliest time that the link sends. Only the center's own clock proves that rows expire there."""
        return self._first_unexpired(self._connection.center_clock.now_ms())

    def first_retained(self) -> int:
        """Like `first_wanted`, but by this node's clock if the center does not state its time."""
        return self._first_unexpired(self._connection.center_clock.now_ms() or self._node.world.clock.wall_ms())

    def _first_unexpired(self, now_ms: int | None) -> int:
        since = self._scaled(first_linked_time(self._connection.link(), self.table))
        if self._center_ttl_ms is None or now_ms is None:
            return since
        return max(since, from_ms(now_ms - self._center_ttl_ms, self._connection.precision))

    def first_current(self) -> int:
        """Return the time from which the center has no newer values than this edge."""
        return self._scaled(outdated_before(self._connection.link(), self.table))

    def cutoffs(self) -> Cutoffs:
        """Return the times, in this cluster's precision, from which no row of a device can have expired."""
        return complete_from(self._node, self.table, self._node.world.clock.wall_ms())

    def first_unexpired(self) -> int:
        """Return the earliest time at which either end still has the rows of some device."""
        return max(self._scaled(self.cutoffs().earliest), self.first_wanted())

    def limited(self, mapping: TableMapping, scope: Scope) -> Scope:
        """Return a scope of rows with the horizon of the table's sources, and the times at which its devices expire."""
        cutoffs = tuple((path, self._scaled(time)) for path, time in self.cutoffs().by_path.items())
        tags = sorted(mapping.tag_positions, key=mapping.tag_positions.__getitem__) if len(cutoffs) > 1 else ()
        return structs.replace(scope, horizon=self.source_horizon, cutoff_tags=tuple(tags), cutoffs=cutoffs)

    def _scaled(self, time: int) -> int:
        return min(max(time * self._connection.time_factor, INT64_MIN), INT64_MAX)

    def center_ranges(self, ranges: Intervals) -> Intervals:
        rest = self._connection.time_factor - 1
        return unite([tuple((self._scaled(low), min(self._scaled(high) + rest, INT64_MAX)) for low, high in ranges)])

    def local_ranges(self, ranges: Intervals) -> Intervals:
        """Return the ranges of this cluster's timestamps that cover some of the center's."""

        def local(time: int) -> int:
            return time if time in (INT64_MIN, INT64_MAX) else time // self._connection.time_factor

        return unite([tuple((local(low), local(high)) for low, high in ranges)])
