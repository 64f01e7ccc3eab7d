"""Keeps expiry from erasing rows that a link has not sent, or else records them as a gap. See docs/design/expiry.md.

An expiry entry erases a database's points before a cutoff time, and lists the database's linked tables. When a replica
applies the entry, it lowers the cutoff to the start of the oldest time range that these tables have not sent. The
leader cannot settle this in advance: old rows may be inserted, or arrive with a slot, after it has proposed the entry.

For example, with times in days:

1. The TTL has expired everything before day 100, but a link has not sent days 90 to 95. Only the points before day 90
   may be erased, and the leader proposes an entry for that.
2. A late row for day 80 enters the log just ahead of the entry. Every replica then erases only the points before day
   80, so the link can still send that row.
3. When the TTL reaches day 115, the link has been down for over `HOLD_DAYS` (30). Unsent rows before day 85 are now
   overdue. The leader first records day 80 as a *gap* in the meta state, so that a crash cannot hide the loss. It then
   proposes an entry that *waives* that day, which lets the replicas erase it. Days 90 to 95 are still kept.

If a voter is short of disk space, all expired rows are overdue at once.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

from iotdb_cluster.cluster.maintenance.freezing import source_databases
from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.link_messages import ExpiryDelay
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.link_records import Link
from iotdb_cluster.common.precision import PER_MS, from_ms
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.common.time_ranges import Intervals, intersect, subtract, unite
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.data.entries import Expire, ExpirePaths
from iotdb_cluster.data.link_tracking import SparedRows, TableChanges
from iotdb_cluster.meta import DatabaseRecord, commands
from iotdb_cluster.meta.links import linked_tables
from iotdb_cluster.storage import ShardId, expired_up_to
from iotdb_cluster.tables.catalog import Table

logger = logging.getLogger(__name__)

HOLD_DAYS = 30  # rows are kept for this long after they expire, and after their link was last complete
HOLD_MS = HOLD_DAYS * DAY_MS
RESERVES_MIN = 2  # rows are not kept with less than this many disk reserves free, so that inserts are never refused
PROPOSAL_MS = 5_000

type DueEntries = Sequence[tuple[DatabaseRecord, Expire | ExpirePaths]]


class Gap(NamedTuple):
    """Times at which an entry would erase rows that a link has not sent."""

    link: Link
    table: Table
    ranges: Intervals


class UnsentRows:
    """The unsent rows of one group at one moment. `free_bytes(node)` is the disk space that a node reported last."""

    def __init__(
        self, node: NodeContext, group: RaftGroup, clock_ms: int, free_bytes: Callable[[int], int | None]
    ) -> None:
        self._node = node
        self._data = node.machines[group.id].data
        self._clock_ms = clock_ms
        reported = [free for member in group.voter_nodes() if (free := free_bytes(member)) is not None]
        self._lacks_space = any(free < RESERVES_MIN * node.settings.disk_free_min_bytes for free in reported)

    @cached_property
    def _linked(self) -> dict[int, list[tuple[Link, Table]]]:
        """The linked tables and views that have rows in each database, by its id."""
        state = self._node.meta.state
        linked: dict[int, list[tuple[Link, Table]]] = {}
        for link in state.links.all():
            for table in linked_tables(state.tables, link):
                for database in source_databases(state, table):
                    linked.setdefault(database.id, []).append((link, table))
        return linked

    def cap(self, database_id: int, before: int) -> int:
        """Return the expiry cutoff `before`, lowered as far as needed to keep a database's unsent rows."""
        return self._data.links.capped(database_id, before, self.spared(database_id, before))

    def spared(self, database_id: int, before: int) -> tuple[SparedRows, ...]:
        """Return the linked tables to list in an expiry entry, each with the unsent times that may be erased anyway."""
        spared = []
        for link, table in self._linked.get(database_id, ()):
            overdue = self._overdue(link, before)
            waived = self._data.links.unsent(database_id, link.id, table.id) & TableChanges(overdue, overdue)
            spared.append(SparedRows(link.id, table.id, link.options.since, waived))
        return tuple(spared)

    def _overdue(self, link: Link, before: int) -> Intervals:
        """Return the times before the cutoff `before` at which rows may be erased even if a link has not sent them."""
        if self._data.is_receiving:  # a gap would not include the arriving rows
            return ()
        if not self._lacks_space:
            if self._clock_ms - (link.complete_until_ms or link.created_ms) < HOLD_MS:
                return ()
            before -= from_ms(HOLD_MS, self._node.settings.timestamp_precision)
        return ((link.options.since, before - 1),) if before > link.options.since else ()

    def delays(self) -> Iterator[ExpiryDelay]:
        """Yield the linked tables that have expired rows in this group which a link has not sent."""
        node = self._node
        for database in filter(None, map(node.meta.state.database, self._linked)):
            policy = node.erasure_policy(database)
            before = node.valid_from(self._clock_ms, policy.longest or policy.shortest)
            for link, table in self._linked[database.id]:
                if before <= link.options.since:
                    continue
                unsent = self._data.links.unsent(database.id, link.id, table.id)
                expired = intersect([unite([unsent.history, unsent.changed]), ((link.options.since, before - 1),)])
                if expired and (kept := intersect([expired, self._stored_times(database.id, Expire(before))])):
                    delay_ms = (before - kept[0][0]) // PER_MS[node.settings.timestamp_precision]
                    yield ExpiryDelay(link.id, table.id, min(delay_ms, INT64_MAX))

    def unrecorded_gaps(self, due: DueEntries) -> list[Gap]:
        """Return the gaps that these expiry entries would leave, and that the meta state does not have yet.

        The entries must have been built from the current links. Do not propose them until the result is empty.
        """
        return [gap for database, entry in due for gap in self._gaps(database.id, entry)]

    def _gaps(self, database_id: int, entry: Expire | ExpirePaths) -> Iterator[Gap]:
        for (link, table), rows in zip(self._linked.get(database_id, ()), entry.spared, strict=True):
            if rows.waived:
                waived = unite([rows.waived.history, rows.waived.changed])
                lost = intersect([waived, ((INT64_MIN, entry.before - 1),), self._stored_times(database_id, entry)])
                if ranges := subtract(lost, dict(link.gaps).get(table.id, ())):
                    yield Gap(link, table, ranges)

    def _stored_times(self, database_id: int, entry: Expire | ExpirePaths) -> Intervals:
        """Return the times at which the shards that an entry affects may have points that are not erased yet."""
        store, interval = self._data.store, self._node.partition_interval
        shards = store.shards_up_to(database_id, entry.before // interval)
        pattern = None
        if isinstance(entry, ExpirePaths):
            pattern = entry.pattern
            shards = [shard for shard in shards if shard.shard_key in entry.partitions]
        spans = [span for shard in shards for span in self._spans(shard, pattern)]
        return unite([tuple((low, high) for low, high in spans if low <= high)])

    def _spans(self, shard: ShardId, pattern: str | None) -> Iterator[tuple[int, int]]:
        store, interval = self._data.store, self._node.partition_interval
        start = key_partition(shard.shard_key) * interval
        yield max(start, INT64_MIN if shard in store.corrupt else store.unflushed_floor(shard)), start + interval - 1
        tombstones = store.tombstones_of(shard)
        for info in store.files_of(shard):
            erased = (expired_up_to(info, tombstones, kind) for kind in (None, pattern))
            yield max([info.first_time, *(time + 1 for time in erased if time is not None)]), info.last_time

    async def record_gaps(self, due: DueEntries) -> None:
        """Store the gaps that these entries will leave in the meta state, and warn of them. Raises CallerError."""
        node = self._node
        reason = "disk space is short" if self._lacks_space else f"they were kept for {HOLD_DAYS} days"
        for link, table, ranges in self.unrecorded_gaps(due):
            await node.meta.propose(commands.RecordLinkGap(link.id, table.id, ranges), node.deadline(PROPOSAL_MS))
            logger.error(
                "link %s may not have sent the expired rows of %s from %d to %d, which are erased now because %s: "
                "see SHOW LINKS",
                *(link.name, table.full_name, ranges[0][0], ranges[-1][1], reason),
            )
