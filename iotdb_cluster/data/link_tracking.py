"""Records which time ranges of a linked table its center may lack. See docs/design/links.md.

Each data group has one tracker per link and table, as part of its replicated state. They exist since cluster level 8.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Annotated, Any, ClassVar, Final, TypeAlias

import msgspec
from msgspec.structs import astuple, replace

from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.packing import convert_json
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, coarsen, intersect, subtract, unite
from iotdb_cluster.data.bodies import Count, EntryBody, EntryKind, Time
from iotdb_cluster.data.changed_ranges import RANGES_MAX, merge_ranges, occupied_cells, with_rows
from iotdb_cluster.data.link_buffers import RowBuffer

CELL_MS: Final = 60_000  # inserts are recorded as whole cells of this width
ClaimId: TypeAlias = tuple[int, int, int]  # the node, start number and sequence of a claim's request id
TrackerKey: TypeAlias = tuple[int, int]  # the ids of a link and a table


class TrackedTable(msgspec.Struct, frozen=True):
    """A linked table or view, and the ids of the databases with its rows. If any field changes, all rows are unsent."""

    table: int
    databases: tuple[int, ...]
    version: str
    is_buffered: bool


class TableChanges(msgspec.Struct, frozen=True, omit_defaults=True):
    """The changes of one table that a center may lack.

    Nothing is known about the times in `history`. Rows were inserted or updated in `changed`, and rows or values were
    removed in `deleted`, other than by expiry. The three flags say the same about the table's attributes.
    """

    history: Intervals = ()
    changed: Intervals = ()
    deleted: Intervals = ()
    attributes: bool = False
    attribute_history: bool = False
    attributes_removed: bool = False

    def __bool__(self) -> bool:
        return any(astuple(self))

    def __or__(self, other: TableChanges) -> TableChanges:
        if not (self and other):
            return self or other
        return TableChanges(
            merge_ranges(self.history, other.history),
            merge_ranges(self.changed, other.changed),
            merge_ranges(self.deleted, other.deleted),
            self.attributes or other.attributes,
            self.attribute_history or other.attribute_history,
            self.attributes_removed or other.attributes_removed,
        )

    def __and__(self, other: TableChanges) -> TableChanges:
        return TableChanges(
            coarsen(intersect([self.history, other.history]), RANGES_MAX),
            coarsen(intersect([self.changed, other.changed]), RANGES_MAX),
            coarsen(intersect([self.deleted, other.deleted]), RANGES_MAX),
            self.attributes and other.attributes,
            self.attribute_history and other.attribute_history,
            self.attributes_removed and other.attributes_removed,
        )


NO_CHANGES: Final = TableChanges()
UNKNOWN_HISTORY: Final = TableChanges(history=ALL_TIME, attribute_history=True)


class ClaimLinkChanges(EntryBody, frozen=True):
    """An entry that creates the missing trackers of these tables, and claims their pending changes.

    `cell` is `CELL_MS` in the cluster's precision. The link and the tables existed at the meta index `meta_index`.
    """

    kind: ClassVar = EntryKind.CLAIM_LINK_CHANGES
    link: Count
    tables: tuple[TrackedTable, ...]
    cell: Annotated[int, msgspec.Meta(ge=1, le=INT64_MAX)]
    meta_index: Count


class GroupClaim(msgspec.Struct, frozen=True):
    """The result of the claim `id` at a log index of one group. Tables without changes are left out.

    * `tables` has all that is claimed and not released, by table id, and `new` what was pending until this claim.
    * `previous` are the claims that it replaced. It `is_continuous` if those were the caller's last one, so that the
      caller already knows everything but `new`.
    * While the group `is_receiving` slots, it may lack their changes.
    """

    index: int
    id: ClaimId
    tables: dict[int, TableChanges]
    new: dict[int, TableChanges]
    previous: tuple[ClaimId, ...]
    is_receiving: bool = False
    is_continuous: bool = False


class ReleaseLinkChanges(EntryBody, frozen=True):
    """An entry that reduces a claim to the `kept` changes, by table id, unless a later claim has replaced it."""

    kind: ClassVar = EntryKind.RELEASE_LINK_CHANGES
    link: Count
    claim: ClaimId
    kept: tuple[tuple[int, TableChanges], ...]


class ForgetLinkTrackers(EntryBody, frozen=True):
    """An entry that removes the trackers of dropped links and tables."""

    kind: ClassVar = EntryKind.FORGET_LINK_TRACKERS
    trackers: tuple[TrackerKey, ...]


class SparedRows(msgspec.Struct, frozen=True, omit_defaults=True):
    """The unsent rows of a linked table, from `since` on, at which an expiry stops. `waived` ones may be erased."""

    link: Count
    table: Count
    since: Time
    waived: TableChanges = NO_CHANGES


class LinkTracker(msgspec.Struct):
    """One group's record of the changes of one table. Those since the last claim are pending, earlier ones claimed."""

    link: int
    source: TrackedTable
    cell: int
    meta_index: int
    claim: ClaimId | None = None
    pending: TableChanges = NO_CHANGES
    claimed: TableChanges = NO_CHANGES
    has_deleted_devices: bool = False

    def add_rows(self, blocks: Sequence[Block]) -> None:
        changed = with_rows(self.pending.changed, blocks, self.cell)
        if changed is not self.pending.changed:
            self.pending = replace(self.pending, changed=changed)


class GroupLinks:
    """The link trackers of one data group, and this replica's `buffers` by link id, which are not replicated."""

    def __init__(self, trackers: Iterable[LinkTracker] = ()) -> None:
        self.trackers: dict[TrackerKey, LinkTracker] = {(item.link, item.source.table): item for item in trackers}
        self.buffers: dict[int, RowBuffer] = {}
        self.watching: dict[int, list[LinkTracker]] = {}  # by database id
        self._reindex()

    def _reindex(self) -> None:
        self.watching = {}
        for tracker in self.trackers.values():
            for database_id in tracker.source.databases:
                self.watching.setdefault(database_id, []).append(tracker)

    # --- changes ------------------------------------------------------------------------------------------------------

    def record_insert(self, database_id: int, index: int, entry_bytes: int, blocks: Sequence[Block]) -> None:
        """Record and buffer the rows that the entry at a log index has inserted or updated."""
        for tracker in self.watching.get(database_id, ()):
            tracker.add_rows(blocks)
            if tracker.source.is_buffered and (buffer := self.buffers.get(tracker.link)) is not None:
                buffer.append(index, entry_bytes, database_id, blocks)

    def record_removals(self, database_id: int, times: Iterable[Int64Array]) -> None:
        """Record the times at which a correction has removed rows or values."""
        trackers = self.watching.get(database_id, ())
        for removed in filter(len, times) if trackers else ():
            for tracker in trackers:
                cells = occupied_cells(removed, int(removed.min()), int(removed.max()), tracker.cell)
                tracker.pending |= TableChanges(deleted=cells)

    def record(self, database_id: int, changes: TableChanges) -> None:
        for tracker in self.watching.get(database_id, ()):
            tracker.pending |= changes

    def record_devices(self, database_id: int, added: int) -> None:
        """Record a change in the number of devices, other than by cleanup.

        The center keeps the attributes of a deleted device, so they have to be removed if it returns without them.
        """
        for tracker in self.watching.get(database_id, ()) if added else ():
            tracker.has_deleted_devices |= added < 0
            if tracker.has_deleted_devices:
                tracker.pending |= TableChanges(attributes=True, attributes_removed=True)

    def close_buffers(self) -> None:
        """Make each link's next read report a gap, because some rows of this group's slots are in another log."""
        for buffer in list(self.buffers.values()):
            buffer.close()

    # --- senders ------------------------------------------------------------------------------------------------------

    def claim(self, body: ClaimLinkChanges, request: RequestId, index: int, stored: Iterable[int]) -> GroupClaim:
        """Claim the pending changes of some tables. `stored` are the ids of the databases with data in this group."""
        if new := [table for table in body.tables if not self.tracks(body.link, table)]:
            stored_ids = set(stored)
            for table in new:
                self._start(LinkTracker(body.link, table, body.cell, body.meta_index), stored_ids)
            self._reindex()
        trackers = {table.table: self.trackers[body.link, table.table] for table in body.tables}
        claim = request.node, request.start, request.sequence
        previous = tuple(sorted({tracker.claim for tracker in trackers.values() if tracker.claim}))
        pending = {table: tracker.pending for table, tracker in trackers.items() if tracker.pending}
        for tracker in trackers.values():
            tracker.claim = claim
            tracker.claimed |= tracker.pending
            tracker.pending = NO_CHANGES
        return replace(self.claimed(body, request, index), new=pending, previous=previous)

    def claimed(self, body: ClaimLinkChanges, request: RequestId, index: int) -> GroupClaim:
        """Return the result of a repeated claim. It must take no further changes, which its release would discard."""
        trackers = (self.trackers.get((body.link, table.table)) for table in body.tables)
        claimed = {tracker.source.table: tracker.claimed for tracker in trackers if tracker and tracker.claimed}
        return GroupClaim(index, (request.node, request.start, request.sequence), claimed, claimed, ())

    def tracks(self, link: int, table: TrackedTable) -> bool:
        """Return whether there is a tracker for this version of a table."""
        tracker = self.trackers.get((link, table.table))
        return tracker is not None and tracker.source == table

    def _start(self, new: LinkTracker, stored: Collection[int]) -> LinkTracker:
        """Add a tracker, or give the existing one another version. That keeps its deletes."""
        tracker = self.trackers.setdefault((new.link, new.source.table), new)
        tracker.source = new.source
        if any(database_id in stored for database_id in new.source.databases):
            tracker.pending |= UNKNOWN_HISTORY
            # A new tracker has no changes that the buffer lacks, and a gap would cost all tables a comparison.
            if tracker is not new and new.link in self.buffers:
                self.buffers[new.link].close()
        return tracker

    def release(self, body: ReleaseLinkChanges) -> None:
        kept = dict(body.kept)
        for tracker in self.trackers.values():
            if (tracker.link, tracker.claim) == (body.link, body.claim) and tracker.claimed:
                tracker.claimed &= kept.get(tracker.source.table, NO_CHANGES)

    # --- expiry -------------------------------------------------------------------------------------------------------

    def unsent(self, database_id: int, link: int, table: int) -> TableChanges:
        """Return the changes of a table in one of its databases that the center may lack."""
        tracker = self.trackers.get((link, table))
        if tracker is None or database_id not in tracker.source.databases:
            return UNKNOWN_HISTORY
        return tracker.pending | tracker.claimed

    def capped(self, database_id: int, before: int, spared: Iterable[SparedRows]) -> int:
        """Return `before`, or the time of the oldest spared row if that is earlier."""
        for rows in spared:
            unsent = self.unsent(database_id, rows.link, rows.table)
            held = unite([subtract(unsent.history, rows.waived.history), subtract(unsent.changed, rows.waived.changed)])
            before = min([before, *(max(low, rows.since) for low, high in held if high >= rows.since)])
        return before

    # --- moves, drops and checkpoints ---------------------------------------------------------------------------------

    def adopt(self, imported: GroupLinks, arriving: Collection[int], stored: Collection[int]) -> None:
        """Merge the trackers of a slot move's source group. Its claims become pending: they name another log.

        `arriving` are the ids of the databases in the moved slots, and `stored` those that were already here.
        """
        for key, other in imported.trackers.items():
            new = LinkTracker(other.link, other.source, other.cell, other.meta_index)
            tracker = self.trackers.get(key) or self._start(new, stored)
            tracker.pending |= other.pending | other.claimed
            tracker.has_deleted_devices |= other.has_deleted_devices
        self._reindex()
        for database_id in arriving:
            for tracker in self.watching.get(database_id, ()):
                if not imported.tracks(tracker.link, tracker.source):
                    tracker.pending |= UNKNOWN_HISTORY

    def forget(self, keys: Iterable[TrackerKey]) -> None:
        for key in keys:
            self.trackers.pop(key, None)
        self._reindex()

    def to_json(self) -> dict[str, Any]:
        """Return the "links" field of a checkpoint or an export. It is omitted if empty, as older nodes expect."""
        trackers = [tracker for _, tracker in sorted(self.trackers.items())]
        return {"links": msgspec.to_builtins(trackers)} if trackers else {}

    @classmethod
    def from_json(cls, head: Mapping[str, Any]) -> GroupLinks:
        return cls(convert_json(head.get("links", []), list[LinkTracker]))
