"""Records which times and groups of a materialized view are out of date. See docs/design/materialized-views.md.

Each data group has one tracker per view, identified by the id of the view's hidden database. Trackers are part of the
replicated state, so a change and its record are applied atomically.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import product
from typing import Any, ClassVar, assert_never

import msgspec

from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.packing import convert_json
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, bounded, intersect, subtract, unite
from iotdb_cluster.data.bodies import Count, EntryBody, EntryKind, EntryScope
from iotdb_cluster.data.changed_devices import (
    BLOCK_DEVICES_MAX,
    ChangeGrid,
    DeviceChange,
    add_change,
    block_changes,
    selector_of,
    without_times,
)
from iotdb_cluster.data.changed_ranges import merge_ranges, with_rows
from iotdb_cluster.data.changes import (
    AttributesSet,
    DataChange,
    DevicesChanged,
    PointsExpired,
    RangeDeleted,
    RowsDeleted,
    RowsWritten,
)
from iotdb_cluster.data.link_tracking import ClaimLinkChanges, GroupClaim, GroupLinks, TrackerKey

DEVICE_CHARS_MAX = 200_000  # names of devices with changed attributes; beyond that, all windows are out of date


class TrackedSource(msgspec.Struct, frozen=True):
    """The data that a view depends on. If any field changes, all of the view's windows are out of date.

    Inserts are recorded as whole cells of a time grid with this `width` and `origin`. `attributes` are the keys that
    the view uses, and `version` covers whatever else affects its rows.
    """

    databases: tuple[int, ...]
    attributes: tuple[str, ...]
    width: int
    origin: int
    version: str


class TrackerDetail(msgspec.Struct):
    """The changes of a tracker that concern only some devices. Since cluster level 10.

    `new_common` and `new` are the changes that were pending at the last claim, which has `replaced` an earlier one.
    The holder of both claims thus knows exactly what has changed between them.
    """

    step: int  # of the `ChangeGrid`
    pending: list[DeviceChange] = []
    claimed: list[DeviceChange] = []
    replaced: tuple[int, int, int] = (0, 0, 0)
    new_common: Intervals = ()
    new: list[DeviceChange] = []
    # The times at which rows may have left a group. A device's current attributes do not show which group that was.
    pending_removals: Intervals = ()
    claimed_removals: Intervals = ()
    pending_inserts: Intervals = ()  # into the source; unlike deletes, they leave a gap if their windows freeze


class ChangeTracker(msgspec.Struct):
    """One data group's record of the changes that a view may not reflect yet.

    `claim` is the node, start number and sequence of the last claim's request id. Changes since then are pending, and
    earlier ones are claimed. The times in `pending` and `claimed` apply to all devices. The two lists of devices have
    those whose attributes have changed.

    Each further source has a tracker of its own in `joined`, which is claimed and released with this one. Since cluster
    level 12.
    """

    source: TrackedSource
    claim: tuple[int, int, int] = (0, 0, 0)
    pending: Intervals = ()
    claimed: Intervals = ()
    pending_devices: tuple[str, ...] = ()
    claimed_devices: tuple[str, ...] = ()
    detail: TrackerDetail | msgspec.UnsetType = msgspec.UNSET
    joined: list[ChangeTracker] | msgspec.UnsetType = msgspec.UNSET

    @property
    def joined_sources(self) -> tuple[TrackedSource, ...]:
        return tuple(tracker.source for tracker in self.joined or ())

    @property
    def has_changes(self) -> bool:
        """Whether any change of its own source is pending or claimed."""
        by_device = self.detail and (self.detail.pending or self.detail.claimed)
        return bool(self.pending or self.claimed or self.pending_devices or self.claimed_devices or by_device)

    @property
    def has_joined_changes(self) -> bool:
        return any(tracker.has_changes for tracker in self.joined or ())

    def summary(self) -> ChangeTracker:
        """Return a copy in which all changes apply to all devices. Of the detail, it has only the pending inserts."""
        detail = self.detail or TrackerDetail(0)
        pending = unite([self.pending, *(change.times for change in detail.pending)])
        claimed = unite([self.claimed, *(change.times for change in detail.claimed)])
        inserts = self.detail and TrackerDetail(detail.step, pending_inserts=detail.pending_inserts)
        joined = self.joined and [tracker.summary() for tracker in self.joined]
        return msgspec.structs.replace(self, pending=pending, claimed=claimed, detail=inserts, joined=joined)

    def has_changes_within(self, low: int, high: int) -> bool:
        """Return whether a summary has any pending change, or a claimed one in a time range."""
        has_others = self.pending_devices or self.claimed_devices or self.has_joined_changes
        return bool(self.pending or has_others or intersect([self.claimed, ((low, high),)]))

    def has_changed_since(self, claim: tuple[int, int, int]) -> bool:
        """Return whether a claim has been replaced, or any change is pending."""
        return self.claim != claim or bool(
            self.pending or self.pending_devices or (self.detail and self.detail.pending) or self.has_joined_changes
        )

    def insert_times(self) -> Intervals:
        """Return the pending times of new rows. Without the detail, those of deletes with two bounds count too."""
        return self.detail.pending_inserts if self.detail else bounded(self.pending)

    def record(self, change: DataChange, *, is_own: bool) -> None:
        """Record a change of a source, or if it `is_own`, of the view's rows: an earlier refresh may still write."""
        match change:
            case RowsWritten() | RowsDeleted():
                if not is_own or not self.is_from_claimant(change.request):
                    self.add_rows(change.blocks)
                if isinstance(change, RowsDeleted):
                    self.add_removals(with_rows((), change.blocks, self.source.width, self.source.origin))
                elif not is_own and (detail := self.detail):
                    grid = self.source.width, self.source.origin
                    detail.pending_inserts = with_rows(detail.pending_inserts, change.blocks, *grid)
            case RangeDeleted():
                self.add_selected(((change.low, change.high),), map(selector_of, change.patterns))
                self.add_removals(((change.low, change.high),))
            case AttributesSet():
                for key in self.source.attributes:
                    if key in change.outdated_devices:
                        self.add_devices(change.outdated_devices[key])
            case PointsExpired():
                if is_own:  # a longer TTL brings these rows back, whereas a view outlives the rows of its source
                    self.add_ranges(((INT64_MIN, change.before - 1),))
            case DevicesChanged():
                pass  # their rows are reported separately
            case _:
                assert_never(change)

    def add_ranges(self, ranges: Intervals) -> None:
        self.pending = merge_ranges(self.pending, ranges)

    def add_selected(self, times: Intervals, selectors: Iterable[str]) -> None:
        if self.detail:
            self.pending = add_change(self.detail.pending, self.pending, times, selectors)
        else:
            self.add_ranges(times)

    def add_removals(self, times: Intervals) -> None:
        if self.detail:
            self.detail.pending_removals = merge_ranges(self.detail.pending_removals, times)

    def add_rows(self, blocks: Sequence[Block]) -> None:
        """Record the devices of these blocks, and the grid cells in which they have rows."""
        if not self.detail:
            self.pending = with_rows(self.pending, blocks, self.source.width, self.source.origin)
            return
        grid = ChangeGrid(self.source.width, self.source.origin, self.detail.step)
        for block in filter(len, blocks):
            for times, devices in block_changes(block, self.pending, grid):
                if len(devices) > BLOCK_DEVICES_MAX:
                    self.add_ranges(times)
                else:
                    self.add_selected(times, devices)

    def add_devices(self, devices: Iterable[str]) -> None:
        if self.pending == ALL_TIME:
            return
        self.pending_devices = tuple(sorted({*self.pending_devices, *devices}))
        if sum(map(len, self.pending_devices + self.claimed_devices)) > DEVICE_CHARS_MAX:
            self.pending, self.pending_devices = ALL_TIME, ()

    def is_from_claimant(self, request: RequestId) -> bool:
        """Return whether the process that holds the claim issued a request after claiming."""
        node, start, sequence = self.claim
        return (request.node, request.start) == (node, start) and request.sequence > sequence

    def claim_pending(self, request: RequestId, step: int) -> ChangeTracker:
        """Claim the pending changes. Return a copy whose `pending_inserts` are those that were just claimed."""
        if step:
            self.detail = self.detail or TrackerDetail(step)
            self.detail.step = step
        self.claimed = merge_ranges(self.claimed, self.pending)
        inserts = self.insert_times()
        if detail := self.detail:
            for change in detail.pending:
                self.claimed = add_change(detail.claimed, self.claimed, change.times, change.selectors)
            detail.replaced = self.claim
            detail.new_common, detail.new = self.pending, detail.pending
            detail.claimed_removals = merge_ranges(detail.claimed_removals, detail.pending_removals)
            detail.pending = []
            detail.pending_removals = detail.pending_inserts = ()
        self.claim = request.node, request.start, request.sequence
        self.claimed_devices = tuple(sorted({*self.claimed_devices, *self.pending_devices}))
        self.pending, self.pending_devices = (), ()
        joined = self.joined and [tracker.claim_pending(request, step) for tracker in self.joined]
        return msgspec.structs.replace(
            self, detail=detail and msgspec.structs.replace(detail, pending_inserts=inserts), joined=joined
        )

    def release(self, body: ReleaseChanges) -> None:
        self.claimed = merge_ranges(subtract(unite([self.claimed, body.device_ranges]), body.refreshed))
        self.claimed_devices = ()
        if detail := self.detail:
            detail.claimed = without_times(detail.claimed, body.refreshed)
            detail.new_common, detail.new = (), []
            derived = (times for times, _ in body.device_changes)
            detail.claimed_removals = merge_ranges(subtract(detail.claimed_removals, body.refreshed), *derived)
            for times, selectors in body.device_changes:
                self.claimed = add_change(detail.claimed, self.claimed, times, selectors)
        for tracker in self.joined or ():  # what their changes make stale has just joined this claim
            tracker.release(ReleaseChanges(body.claim, ALL_TIME, ()))

    def absorb(self, other: ChangeTracker) -> None:
        """Add the changes of another data group's tracker."""
        inserts = merge_ranges(self.insert_times(), other.insert_times())
        self.add_ranges(other.pending)
        self.claimed = merge_ranges(self.claimed, other.claimed)
        self.add_devices(other.pending_devices + other.claimed_devices)
        if other.detail:
            self.detail = self.detail or TrackerDetail(other.detail.step)
            self.add_removals(unite([other.detail.pending_removals, other.detail.claimed_removals]))
            for change in other.detail.pending + other.detail.claimed:
                self.add_selected(change.times, change.selectors)
        if self.detail:
            self.detail.pending_inserts = inserts
        for tracker, imported in product(self.joined or (), other.joined or ()):
            if tracker.source == imported.source:  # a release would drop claimed changes that its holder has not seen
                pending = merge_ranges(imported.pending, imported.claimed)
                tracker.absorb(msgspec.structs.replace(imported, pending=pending, claimed=()))


class ClaimChanges(EntryBody[ChangeTracker], frozen=True, omit_defaults=True):
    """A log entry that begins a refresh: it creates the tracker if necessary, and claims its pending changes."""

    kind: ClassVar = EntryKind.CLAIM_CHANGES
    scope: ClassVar = EntryScope.DATABASE
    needs_request: ClassVar = True
    source: TrackedSource
    step: Count = 0  # since cluster level 10: unless it is 0, the tracker gets a `TrackerDetail`
    joined: tuple[TrackedSource, ...] = ()  # since cluster level 12


class ReleaseChanges(EntryBody[None], frozen=True, omit_defaults=True):
    """A log entry that removes the `refreshed` ranges from a claim, unless a later claim has replaced it.

    The claimed devices are replaced by `device_ranges`, the times of their rows and of the counter readings that
    follow a change. Since cluster level 10, `device_changes` has such times with the selectors of their devices.
    These must include what the claimed changes of joined sources make stale, because all of those are removed.
    """

    kind: ClassVar = EntryKind.RELEASE_CHANGES
    scope: ClassVar = EntryScope.DATABASE
    needs_request: ClassVar = False
    claim: tuple[int, int, int]
    refreshed: Intervals
    device_ranges: Intervals
    device_changes: tuple[tuple[Intervals, tuple[str, ...]], ...] = ()


class ChangeTrackers:
    """The trackers of one data group: those of materialized views, and those of `links`.

    `watching` lists, by database id, the (view, tracker) pairs that it affects. It also has the ids of linked
    databases, so that an insert into any other one needs a single look-up.
    """

    def __init__(self) -> None:
        self.by_view: dict[int, ChangeTracker] = {}
        self.links = GroupLinks()
        self.watching: dict[int, list[tuple[int, ChangeTracker]]] = {}

    def _reindex(self) -> None:
        self.watching = {database_id: [] for database_id in self.links.watching}
        for view, tracker in self.by_view.items():
            for database_id in (view, *tracker.source.databases):
                self.watching.setdefault(database_id, []).append((view, tracker))
            for joined in tracker.joined or ():
                for database_id in joined.source.databases:
                    self.watching.setdefault(database_id, []).append((view, joined))

    # --- changes ------------------------------------------------------------------------------------------------------

    def record(self, database_id: int, change: DataChange) -> None:
        """Record a change of a database for all views and links that depend on it."""
        self.links.record(database_id, change)
        for view, tracker in self.watching.get(database_id, ()):
            tracker.record(change, is_own=view == database_id)

    # --- refreshes ----------------------------------------------------------------------------------------------------

    def claim(self, view: int, body: ClaimChanges, request: RequestId, stored: Iterable[int]) -> ChangeTracker:
        """Claim a view's pending changes. `stored` are the ids of the databases that have data in this group.

        Returns the tracker, but with the inserts that were just claimed as its `pending_inserts`.
        """
        tracker = self.by_view.get(view)
        if tracker is None or (tracker.source, tracker.joined_sources) != (body.source, body.joined):
            tracker = self._start(view, body.source, body.joined, set(stored))
        return tracker.claim_pending(request, body.step)

    def _start(
        self, view: int, source: TrackedSource, joined: Sequence[TrackedSource], stored: Collection[int]
    ) -> ChangeTracker:
        """Let a view's tracker follow these sources. All times count as changed in those that are new to it."""
        old = self.by_view.get(view)
        tracker = self.by_view.setdefault(view, ChangeTracker(source))
        if (old is None or old.source != source) and not {view, *source.databases}.isdisjoint(stored):
            tracker.claimed = ALL_TIME
        tracker.source = source
        kept = {item.source: item for item in tracker.joined or ()}
        tracker.joined = [
            kept.get(item) or ChangeTracker(item, claimed=() if set(item.databases).isdisjoint(stored) else ALL_TIME)
            for item in joined
        ] or msgspec.UNSET
        self._reindex()
        return tracker

    def release(self, view: int, body: ReleaseChanges) -> None:
        tracker = self.by_view.get(view)
        if tracker is not None and tracker.claim == body.claim:
            tracker.release(body)

    # --- links --------------------------------------------------------------------------------------------------------

    def claim_for_link(
        self, body: ClaimLinkChanges, request: RequestId, index: int, stored: Iterable[int]
    ) -> GroupClaim:
        claim = self.links.claim(body, request, index, stored)
        self._reindex()
        return claim

    def forget_links(self, keys: Iterable[TrackerKey]) -> None:
        self.links.forget(keys)
        self._reindex()

    # --- moves, drops and checkpoints ---------------------------------------------------------------------------------

    def adopt(self, imported: ChangeTrackers, arriving: Collection[int], stored: Collection[int]) -> None:
        """Merge the trackers of a slot move's source group, which may be dissolved before the next refresh.

        `arriving` are the ids of the databases in the moved slots, and `stored` those that were already here.
        """
        self.links.adopt(imported.links, arriving, stored)
        self._reindex()
        for view, other in imported.by_view.items():
            (self.by_view.get(view) or self._start(view, other.source, other.joined_sources, stored)).absorb(other)
        for database_id in arriving:
            for view, tracker in self.watching.get(database_id, ()):
                known = imported.by_view.get(view)
                if known is None or tracker.source not in (known.source, *known.joined_sources):
                    tracker.add_ranges(ALL_TIME)

    def drop(self, view: int) -> None:
        if self.by_view.pop(view, None) is not None:
            self._reindex()

    def to_json(self) -> dict[str, Any]:
        """Return the fields of a checkpoint or an export. Empty ones are omitted, as older nodes expect."""
        trackers = msgspec.to_builtins(sorted(self.by_view.items()), order="deterministic")
        views = {"trackers": trackers} if self.by_view else {}
        return views | self.links.to_json()

    @classmethod
    def from_json(cls, head: Mapping[str, Any]) -> ChangeTrackers:
        trackers = cls()
        trackers.by_view = dict(convert_json(head.get("trackers", []), list[tuple[int, ChangeTracker]]))
        trackers.links = GroupLinks.from_json(head)
        trackers._reindex()
        return trackers
