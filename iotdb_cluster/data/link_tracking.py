"""Records which time ranges of a linked table its center may lack. See docs/design/links.md.

Each data group has one tracker per link and table, as part of its replicated state. They exist since cluster level 8.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Annotated, Any, ClassVar, Final, NamedTuple, assert_never

import msgspec
from msgspec.structs import astuple, replace

from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, KIB, MIB
from iotdb_cluster.common.packing import convert_json
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, coarsen, intersect, subtract, unite
from iotdb_cluster.data.bodies import Count, EntryBody, EntryKind, EntryScope, Time
from iotdb_cluster.data.changed_ranges import RANGES_MAX, merge_ranges, occupied_cells, with_rows
from iotdb_cluster.data.changes import (
    AttributesSet,
    DataChange,
    DevicesChanged,
    PointsExpired,
    RangeDeleted,
    RowsDeleted,
    RowsWritten,
)
from iotdb_cluster.data.link_buffers import RowBuffer
from iotdb_cluster.data.link_selections import (
    CellSelection,
    changed_attributes,
    deleted_devices,
    deleted_series,
    removal_times,
    removed_cells,
    spans_of,
    written_cells,
)
from iotdb_cluster.schema import PathPattern

CELL_MS: Final = 60_000  # inserts are recorded as whole cells of this width
# From these sizes on, no more selections are recorded. Removals and writes are counted separately.
TRACKER_SELECTION_BYTES_MAX = 2 * MIB
GROUP_SELECTION_BYTES_MAX = 8 * MIB
DELETED_DEVICES_BYTES_MAX: Final = 128 * KIB  # per tracker; beyond that, the oldest deletes are forgotten
type TrackerKey = tuple[int, int]  # the ids of a link and a table


class ClaimId(NamedTuple):
    """The fields of a request id that identify the claim which the request has made."""

    node: int
    start: int
    sequence: int

    @classmethod
    def of(cls, request: RequestId) -> ClaimId:
        return cls(request.node, request.start, request.sequence)


class TrackedTable(msgspec.Struct, frozen=True, omit_defaults=True):
    """A linked table or view, and the ids of the databases with its rows."""

    table: int
    databases: tuple[int, ...]
    version: str
    is_buffered: bool
    # The center may have newer values before this time, so writes there are recorded as selections.
    # None before cluster level 9, when no selections are recorded at all.
    outdated_before: int | None = None

    def has_rows_of(self, other: TrackedTable) -> bool:
        """Return whether the rows that were sent for another version of the table count as sent for this one."""
        return replace(self, outdated_before=other.outdated_before) == other


class TableChanges(msgspec.Struct, frozen=True, omit_defaults=True):
    """The changes of one table that a center may lack.

    Nothing is known about the times in `history`. Rows were inserted or updated in `changed`. `selections` say which
    cells were removed, and which outdated ones were overwritten. `deleted` has the times of the removals for which no
    selection was recorded. The three flags are for the table's attributes.
    """

    history: Intervals = ()
    changed: Intervals = ()
    deleted: Intervals = ()
    attributes: bool = False
    attribute_history: bool = False
    attributes_removed: bool = False
    selections: tuple[CellSelection, ...] = ()

    @property
    def times(self) -> Intervals:
        """The times in which rows are known to have been written or removed."""
        return unite([self.changed, self.deleted, spans_of(item for item in self.selections if item.removes)])

    def selected(self, *, removes: bool, of_attributes: bool = False) -> tuple[CellSelection, ...]:
        return tuple(item for item in self.selections if (item.removes, item.of_attributes) == (removes, of_attributes))

    def with_known_origin(self, parts: Iterable[CellSelection]) -> tuple[CellSelection, ...]:
        """Return those of some selections that are parts of these, or of what these are parts of."""
        origins = {item.origin or item.id for item in self.selections}
        return tuple(part for part in parts if part.origin in origins)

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
            tuple({item.id: item for item in self.selections + other.selections}.values()),
        )

    def __and__(self, other: TableChanges) -> TableChanges:
        """Return the common times and flags, without selections."""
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


class ClaimLinkChanges(EntryBody[GroupClaim], frozen=True):
    """An entry that creates the missing trackers of these tables, and claims their pending changes.

    `cell` is `CELL_MS` in the cluster's precision. The link and the tables existed at the meta index `meta_index`.
    """

    kind: ClassVar = EntryKind.CLAIM_LINK_CHANGES
    scope: ClassVar = EntryScope.GROUP
    needs_request: ClassVar = True
    link: Count
    tables: tuple[TrackedTable, ...]
    cell: Annotated[int, msgspec.Meta(ge=1, le=INT64_MAX)]
    meta_index: Count


class ReleaseLinkChanges(EntryBody[None], frozen=True, omit_defaults=True):
    """An entry that reduces a claim to the `kept` changes, by table id, unless a later claim has replaced it."""

    kind: ClassVar = EntryKind.RELEASE_LINK_CHANGES
    scope: ClassVar = EntryScope.GROUP
    needs_request: ClassVar = False
    link: Count
    claim: ClaimId
    kept: tuple[tuple[int, TableChanges], ...]
    kept_selections: tuple[tuple[int, tuple[str, ...]], ...] = ()  # their ids; `kept` has none
    # New selections, which are added if the claim has one of the same origin. Since cluster level 12.
    parts: tuple[tuple[int, tuple[CellSelection, ...]], ...] = ()


class ForgetLinkTrackers(EntryBody[None], frozen=True):
    """An entry that removes the trackers of dropped links and tables."""

    kind: ClassVar = EntryKind.FORGET_LINK_TRACKERS
    scope: ClassVar = EntryScope.GROUP
    needs_request: ClassVar = False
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
    deleted_devices: tuple[CellSelection, ...] | msgspec.UnsetType = msgspec.UNSET  # omitted until cluster level 9

    @property
    def key(self) -> TrackerKey:
        return self.link, self.source.table

    @property
    def records_selections(self) -> bool:
        return self.source.outdated_before is not None

    @property
    def outdated_before(self) -> int:
        return INT64_MIN if self.source.outdated_before is None else self.source.outdated_before

    def add_deleted_devices(self, selections: Iterable[CellSelection]) -> None:
        kept = list({item.id: item for item in (*(self.deleted_devices or ()), *selections)}.values())
        size = sum(item.size for item in kept)
        while size > DELETED_DEVICES_BYTES_MAX:
            size -= kept.pop(0).size
        self.deleted_devices = tuple(kept) or msgspec.UNSET

    def add_rows(self, blocks: Sequence[Block]) -> None:
        changed = with_rows(self.pending.changed, blocks, self.cell)
        if changed is not self.pending.changed:
            self.pending = replace(self.pending, changed=changed)


class GroupLinks:
    """The link trackers of one data group, and this replica's `buffers` by link id, which are not replicated."""

    def __init__(self, trackers: Iterable[LinkTracker] = ()) -> None:
        self.trackers: dict[TrackerKey, LinkTracker] = {item.key: item for item in trackers}
        self.buffers: dict[int, RowBuffer] = {}
        self.watching: dict[int, list[LinkTracker]] = {}  # by database id
        # The sizes of selections by tracker, or None for the group, and by `removes`. None if they must be counted.
        self._selected_bytes: Counter[tuple[TrackerKey | None, bool]] | None = None
        self._reindex()

    def _reindex(self) -> None:
        self._selected_bytes = None
        self.watching = {}
        for tracker in self.trackers.values():
            for database_id in tracker.source.databases:
                self.watching.setdefault(database_id, []).append(tracker)

    # --- selections ---------------------------------------------------------------------------------------------------

    def _has_room(self, tracker: LinkTracker, *, removes: bool) -> bool:
        if self._selected_bytes is None:
            self._selected_bytes = Counter()
            for other in self.trackers.values():
                for selection in other.pending.selections + other.claimed.selections:
                    self._count(other, selection)
        return (
            self._selected_bytes[tracker.key, removes] < TRACKER_SELECTION_BYTES_MAX
            and self._selected_bytes[None, removes] < GROUP_SELECTION_BYTES_MAX
        )

    def _records_writes(self, tracker: LinkTracker) -> bool:
        return tracker.outdated_before > INT64_MIN and self._has_room(tracker, removes=False)

    def _count(self, tracker: LinkTracker, selection: CellSelection) -> None:
        if self._selected_bytes is not None:
            self._selected_bytes[tracker.key, selection.removes] += selection.size
            self._selected_bytes[None, selection.removes] += selection.size

    def _select(self, tracker: LinkTracker, selections: Iterable[CellSelection]) -> None:
        """Add selections to the pending changes. Of a removal that does not fit, only the times are recorded."""
        pending = {item.id: item for item in tracker.pending.selections}
        overflow = []
        for selection in selections:
            if selection.id in pending:
                continue
            if self._has_room(tracker, removes=selection.removes):
                pending[selection.id] = selection
                self._count(tracker, selection)
            elif selection.removes:
                overflow.append(selection)
        deleted = merge_ranges(tracker.pending.deleted, spans_of(overflow))
        tracker.pending = replace(tracker.pending, deleted=deleted, selections=tuple(pending.values()))

    # --- changes ------------------------------------------------------------------------------------------------------

    def record(self, database_id: int, change: DataChange) -> None:
        """Record a change of a database for its links. Entries call `ChangeTrackers.record`, which calls this."""
        trackers = self.watching.get(database_id)
        if trackers is None:
            return
        match change:
            case RowsWritten():
                self._record_rows(trackers, database_id, change)
                if change.nulls_remove:
                    self._record_correction(trackers, change.blocks, deletes=False)
            case RowsDeleted():
                self._record_correction(trackers, change.blocks, deletes=True)
            case RangeDeleted():
                self._record_delete(trackers, change)
            case AttributesSet():
                self._record_attributes(trackers, change.values)
            case DevicesChanged():
                if change.added:
                    self._record_devices(trackers, change.added, change.deleted)
            case PointsExpired():
                pass  # the center has its own TTL
            case _:
                assert_never(change)

    def _record_rows(self, trackers: list[LinkTracker], database_id: int, change: RowsWritten) -> None:
        """Record and buffer inserted or updated rows."""
        blocks = change.blocks
        for tracker in trackers:
            tracker.add_rows(blocks)
            if self._records_writes(tracker) and (written := list(written_cells(blocks, tracker.outdated_before))):
                self._select(tracker, written)
            if tracker.source.is_buffered and (buffer := self.buffers.get(tracker.link)) is not None:
                buffer.append(change.index, change.entry_bytes, database_id, blocks)

    def _record_correction(self, trackers: list[LinkTracker], blocks: Sequence[Block], *, deletes: bool) -> None:
        """Record the rows that a correction has deleted, or else the values that it has set to null."""
        for tracker in trackers:
            if tracker.records_selections and self._has_room(tracker, removes=True):
                self._select(tracker, removed_cells(blocks, deletes=deletes))
                continue
            for removed in filter(len, removal_times(blocks, deletes=deletes)):
                cells = occupied_cells(removed, int(removed.min()), int(removed.max()), tracker.cell)
                tracker.pending |= TableChanges(deleted=cells)

    def _record_delete(self, trackers: list[LinkTracker], change: RangeDeleted) -> None:
        for tracker in trackers:
            if tracker.records_selections:
                self._select(tracker, [deleted_series(change.patterns, change.low, change.high)])
            else:
                tracker.pending |= TableChanges(deleted=((change.low, change.high),))

    def _record_attributes(self, trackers: list[LinkTracker], values: Mapping[str, Mapping[str, str | None]]) -> None:
        """Record the new values of attributes, which are given by key and device."""
        for tracker in trackers:
            removes = any(None in by_device.values() for by_device in values.values())
            tracker.pending |= TableChanges(attributes=bool(values), attributes_removed=removes)
            if removes and tracker.records_selections:
                self._select(tracker, changed_attributes(values, removes=True))
            if self._records_writes(tracker):
                self._select(tracker, changed_attributes(values, removes=False))

    def _record_devices(self, trackers: list[LinkTracker], added: int, deleted: Sequence[PathPattern]) -> None:
        """Record a change in the number of devices, other than by cleanup. `deleted` are the patterns of a delete.

        The center keeps the attributes of a deleted device, so they have to be removed if it returns without them.
        """
        for tracker in trackers:
            tracker.has_deleted_devices |= added < 0
            if deleted and tracker.records_selections and tracker.source.is_buffered:  # tree views have no attributes
                tracker.add_deleted_devices([deleted_devices(deleted)])
            if tracker.has_deleted_devices:
                tracker.pending |= TableChanges(attributes=True, attributes_removed=True)
                self._select(tracker, tracker.deleted_devices or ())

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
        claim = ClaimId.of(request)
        previous = tuple(sorted({tracker.claim for tracker in trackers.values() if tracker.claim}))
        pending = {table: tracker.pending for table, tracker in trackers.items() if tracker.pending}
        self._selected_bytes = None
        for table in body.tables:
            tracker = trackers[table.table]
            tracker.source = table
            tracker.claim = claim
            tracker.claimed |= tracker.pending
            tracker.pending = NO_CHANGES
        return replace(self.claimed(body, request, index), new=pending, previous=previous)

    def claimed(self, body: ClaimLinkChanges, request: RequestId, index: int) -> GroupClaim:
        """Return the result of a repeated claim. It must take no further changes, which its release would discard."""
        trackers = (self.trackers.get((body.link, table.table)) for table in body.tables)
        claimed = {tracker.source.table: tracker.claimed for tracker in trackers if tracker and tracker.claimed}
        return GroupClaim(index, ClaimId.of(request), claimed, claimed, ())

    def tracks(self, link: int, table: TrackedTable) -> bool:
        """Return whether there is a tracker for this version of a table."""
        tracker = self.trackers.get((link, table.table))
        return tracker is not None and tracker.source.has_rows_of(table)

    def _start(self, new: LinkTracker, stored: Collection[int]) -> LinkTracker:
        """Add a tracker, or give the existing one another version. That keeps its deletes."""
        tracker = self.trackers.setdefault(new.key, new)
        tracker.source = new.source
        if any(database_id in stored for database_id in new.source.databases):
            tracker.pending |= UNKNOWN_HISTORY
            # A new tracker has no changes that the buffer lacks, and a gap would cost all tables a comparison.
            if tracker is not new and new.link in self.buffers:
                self.buffers[new.link].close()
        return tracker

    def release(self, body: ReleaseLinkChanges) -> None:
        kept = dict(body.kept)
        kept_ids, parts = dict(body.kept_selections), dict(body.parts)
        self._selected_bytes = None
        for tracker in self.trackers.values():
            if (tracker.link, tracker.claim) == (body.link, body.claim) and tracker.claimed:
                ids = set(kept_ids.get(tracker.source.table, ()))
                selections = tuple(item for item in tracker.claimed.selections if item.id in ids)
                selections += tracker.claimed.with_known_origin(parts.get(tracker.source.table, ()))
                tracker.claimed &= kept.get(tracker.source.table, NO_CHANGES)
                tracker.claimed = replace(tracker.claimed, selections=selections)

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
            changes = other.pending | other.claimed
            tracker.pending |= replace(changes, selections=())
            self._select(tracker, changes.selections)
            tracker.add_deleted_devices(other.deleted_devices or ())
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
