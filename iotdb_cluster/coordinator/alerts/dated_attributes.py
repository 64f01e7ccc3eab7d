"""Gives an alert the values that attributes had at the times of its readings. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Int64Array, pick
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, unite
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.alerts.queries import AlertQueries
from iotdb_cluster.coordinator.histories.dating import delete_entries
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.coordinator.views.trackers import TrackerClient, ViewClaim
from iotdb_cluster.data.change_tracking import TrackedSource
from iotdb_cluster.data.changed_devices import ANY_NODE, DeviceChange
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.histories.expiry import ended_entries
from iotdb_cluster.tables.histories.reads import Detail, read_history, read_some_entries
from iotdb_cluster.tables.histories.timelines import History
from iotdb_cluster.tables.layout import STORAGE_NODES, moved_paths
from iotdb_cluster.tables.scans.interface import DeviceList

COPIED_ROWS_MAX = tunable(100_000, tests=(0, 3))  # a longer history is read by time range
TRIMMED_ROWS_MAX = 100_000  # that one upkeep looks at
CELL_MS = 1_000  # of the tracker's grid
NO_HISTORY = History((), {})


class DatedAttributes:
    """Reads the history of an alert's source whenever it is needed."""

    def __init__(self, queries: AlertQueries, source: Table) -> None:
        self._queries = queries
        self._node = queries.node
        self._source = source

    @property
    def _history(self) -> Table | None:
        return self._node.meta.state.tables.history_of(self._source)

    async def read(self, paths: Callable[[], Sequence[str]] | None, times: tuple[int, int], detail: Detail) -> History:
        """Return at least the entries of `read_history`. They include those of all rows that have been read before."""
        if (history := self._history) is None:
            return NO_HISTORY
        return await self._queries.scan(
            self._source,
            ALL_GROUPS,
            lambda reader: read_history(reader, history, self._source, paths and sorted(paths()), times, detail),
        )

    async def for_search(self, low: int, high: int) -> History:
        """Return the values at `low`, and the first changes up to `high`. Those since the claim may be missing."""
        return await self.read(None, (low, high), Detail.FIRST)

    async def applied(self, devices: DeviceList, times: Int64Array, last: int) -> DeviceList:
        """Return devices with the attributes that they had at their `times`. INT64_MIN stands for the `last` time."""
        run, paths = partial(self._node.world.workers.run, pool=Pool.LONG), devices.selection.devices
        times = np.where(times == INT64_MIN, last, times)

        def apply(history: History) -> tuple[DeviceList, Int64Array]:
            numbers, labels = history.numbers_of(paths), dict(devices.labels)
            has_changed = np.zeros(len(paths), np.bool_)
            for column in (column for column in devices.table.attributes if column.name in labels):
                labels[column.name] = history.dated(column.id, labels[column.name], numbers, times)
                has_changed |= history.timeline(column.id).next_times(numbers, times) <= last
            return replace(devices, labels=labels), np.flatnonzero(has_changed)

        if not (latest := await self.for_search(last, last)):
            return devices
        devices, changed = await run(apply, latest)
        if len(changed):  # the entries before their last one may be missing
            earlier = await self.read(lambda: pick(paths, changed), (int(times[changed].min()), last), Detail.ALL)
            devices, _ = await run(apply, earlier)
        return devices


class FollowedAttributes(DatedAttributes):
    """Keeps a copy of a short history, and finds out from the alert's trackers what its changes affect."""

    def __init__(
        self,
        services: RefreshServices,
        copies: Cache[object, History],
        queries: AlertQueries,
        source: Table,
        attribute_ids: Collection[int],
        trackers: TrackerClient,
    ) -> None:
        super().__init__(queries, source)
        self._services = services
        self._copies = copies
        self._attribute_ids = attribute_ids
        self._trackers = trackers
        self._key = object()  # of the copy in the node's cache
        self._claims: dict[int, tuple[int, int, int]] = {}  # that the copy reflects
        self._is_outdated = True  # by a change since then
        self._is_long = False
        self._tracked: Table | None = None

    def close(self) -> None:
        self._copies.pop(self._key)

    def tracked(self) -> tuple[TrackedSource, ...]:
        """Return the further sources for the next claim."""
        history = self._tracked = self._history
        if history is None:
            return ()
        storage = self._services.catalog.table_storage(history.storage_path)
        return (TrackedSource((storage.id,), (), from_ms(CELL_MS, self._node.settings.timestamp_precision), 0, ""),)

    async def _some_entries(self, history: Table, high: int, rows_max: int) -> tuple[History, bool]:
        steps = partial(read_some_entries, history=history, source=self._source, high=high, rows_max=rows_max)
        return await self._queries.scan(self._source, ALL_GROUPS, steps)

    async def follow(self, claim: ViewClaim, first: int) -> ViewChanges:
        """Update the copy after a claim, and return the times from `first` on that must be evaluated again."""
        if (history := self._tracked) is None:
            self.close()
            return relabeled_changes(claim.relabeled)
        own, cache, run = claim.of_joined(0), self._copies, self._node.world.workers.run
        changes = own.changes
        is_continued = claim.replaced_ids == self._claims
        self._claims = {}
        self._is_long &= is_continued and not own.removals
        if changes.times or not is_continued:
            self.close()
        if (copy := cache.get(self._key)) is None and not self._is_long:
            entries, is_whole = await self._some_entries(history, INT64_MAX, COPIED_ROWS_MAX)
            if is_whole:
                cache.put(self._key, copy := entries, await run(lambda: entries.size, pool=Pool.LONG))
            self._is_long = cache.peek(self._key) is None
        self._claims, self._is_outdated = claim.ids, False
        if not (changes.times or claim.relabeled):
            return ViewChanges()
        if copy is None:  # with fewer entries, more times count as affected
            copy = (
                await super().read(lambda: list(claim.relabeled), (first, first), Detail.FIRST)
                if claim.relabeled
                else NO_HISTORY
            )
        return await run(self._affected, history, copy, changes, claim.relabeled, first, pool=Pool.LONG)

    def _affected(
        self, history: Table, copy: History, changes: ViewChanges, relabeled: set[str], first: int
    ) -> ViewChanges:
        """An entry affects the times until the next one, and an attribute those without an entry."""
        timelines = list(map(copy.timeline, self._attribute_ids))
        by_device = []
        for change in changes.by_device:
            selectors = moved_paths(change.selectors, history.storage_path, self._source.storage_path)
            dots = STORAGE_NODES + len(history.tags) - 1
            are_devices = all(item.count(".") == dots and ANY_NODE not in item for item in selectors)
            numbers = copy.numbers_of(selectors) if are_devices else np.full(1, -1)
            ends = [max(int(own.next_times(numbers, high).max()) for own in timelines) for _, high in change.times]
            by_device.append(DeviceChange.of(_lasting(change.times, ends), selectors))
        devices = list(relabeled)
        numbers = copy.numbers_of(devices)
        is_undated = np.logical_or.reduce([own.latest(numbers, max(first, 0)) < 0 for own in timelines])
        common = _lasting(changes.common, [INT64_MAX] * len(changes.common))
        undated = {device for device, flag in zip(devices, is_undated.tolist(), strict=True) if flag}
        return ViewChanges(common, tuple(by_device)) | relabeled_changes(undated)

    async def _is_current(self) -> bool:
        """Return whether the history has not changed since the claim. Its entries are written before their rows."""
        if not self._is_outdated:
            responses, groups = await self._trackers.read(), self._node.meta.state.groups
            self._is_outdated = len(groups) != len(responses) or any(
                response.is_receiving
                or response.tracker is None
                or response.tracker.claim != self._claims.get(group.id)
                or any(joined.pending for joined in response.tracker.joined or ())
                for group, response in zip(groups, responses, strict=False)
            )
        return not self._is_outdated

    async def read(self, paths: Callable[[], Sequence[str]] | None, times: tuple[int, int], detail: Detail) -> History:
        copy = self._copies.get(self._key)
        return copy if copy is not None and await self._is_current() else await super().read(paths, times, detail)

    async def for_search(self, low: int, high: int) -> History:
        copy = self._copies.get(self._key)
        return await super().for_search(low, high) if copy is None else copy

    async def trim(self, before: int, confirm: Callable[[], Awaitable[None]]) -> None:
        """Delete the entries that were replaced by a time before which the source has no rows."""
        if (history := self._history) is None or before <= 0:
            return
        entries, _ = await self._some_entries(history, before, TRIMMED_ROWS_MAX)
        precision = self._node.settings.timestamp_precision
        grids = 1, *(from_ms(length_ms, precision) for length_ms in (HOUR_MS, DAY_MS))
        if ranges := await self._node.world.workers.run(ended_entries, entries, grids, pool=Pool.LONG):
            await confirm()
            await delete_entries(self._services, self._source, history, ranges)


def relabeled_changes(devices: set[str]) -> ViewChanges:
    """Return the changes for devices whose new attributes apply to all their readings."""
    return ViewChanges((), (DeviceChange.of(ALL_TIME, devices),) if devices else ())


def _lasting(times: Intervals, ends: Sequence[int]) -> Intervals:
    """Extend each range to its end. An entry at time 0 or before can apply backward."""
    return unite([((INT64_MIN if low <= 0 else low, end),) for (low, _), end in zip(times, ends, strict=True)])
