"""Finds the few devices whose readings an alert must evaluate. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

import numpy as np
from msgspec import structs

from iotdb_cluster.alerts.devices import all_names, listed_names, names_of
from iotdb_cluster.alerts.plan import FLOATS, AlertPlan, search_query
from iotdb_cluster.alerts.spans import EpisodeRules
from iotdb_cluster.common.columns import BoolArray, RowBatch
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.alerts.dated_attributes import NO_HISTORY, DatedAttributes
from iotdb_cluster.coordinator.alerts.queries import AlertQueries, DatedLabels, is_true
from iotdb_cluster.coordinator.alerts.readings import edge_values, is_nan
from iotdb_cluster.coordinator.alerts.screening import screened_devices
from iotdb_cluster.coordinator.alerts.shared_searches import SearchRequest
from iotdb_cluster.coordinator.jobs.scheduler import is_permanent
from iotdb_cluster.query.requests import Needs, Steps
from iotdb_cluster.table_sql.execute.hold.readings import ReadingSearch
from iotdb_cluster.table_sql.execute.window_grid import RowTimeProbe
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS, GroupScope
from iotdb_cluster.tables.arrays import column_of, to_int64
from iotdb_cluster.tables.catalog import Exemption, Table
from iotdb_cluster.tables.histories.reads import Detail
from iotdb_cluster.tables.scans.devices import device_count
from iotdb_cluster.tables.scans.interface import (
    AggregateScan,
    DeviceFilter,
    DeviceList,
    ListForm,
    TableReader,
)

DEVICE_SECONDS_MAX = 200_000_000  # of one query: its devices times the length of its time range
SCREENED_S_MIN = tunable(600, tests=(0,))  # a shorter range has few summaries
SCREENED_LENGTHS = 16  # of such queries in one screening
WINDOWS_MAX = tunable(4_096, tests=(3,))  # of a search for silence; with more, reading the rows costs less
CELLS_MAX = 16_000_000  # of that search: its devices times its windows


class DeviceSearch:
    """Searches the source of an alert. Its results are names of devices, and may include others."""

    def __init__(self, queries: AlertQueries, plan: AlertPlan, dates: DatedAttributes | None) -> None:
        self._queries = queries
        self._dates = dates
        self._plan = plan
        self._source = plan.source
        self._tag_names = {tag.name for tag in plan.source.tags}
        self._has_failed = False  # the condition, for some row
        self._is_screening = plan.screen is not None  # until it leaves too many devices in doubt

    def longest_range(self, device_count: int) -> int:
        """Return the length of the longest time range that one query should search for so many devices."""
        return PER_SECOND[self._queries.node.settings.timestamp_precision] * (
            DEVICE_SECONDS_MAX // max(device_count, 1) + 1
        )

    def longest_slice(self, device_count: int) -> int:
        """Return the same for a slice of the past. Each slice decodes the pages of its devices again."""
        return self.longest_range(device_count) * (SCREENED_LENGTHS if self._is_screening else 1)

    async def device_count(self) -> int:
        source = self._source

        def steps(reader: TableReader) -> Steps[int]:
            if source.view is None:
                return (yield from device_count(source))
            return len((yield from reader.devices(source, DeviceFilter({}, ()))))

        return await self._queries.scan(source, GroupScope(), steps)

    async def first_row_time(self, scope: GroupScope, low: int, high: int) -> int | None:
        def steps(reader: TableReader) -> Steps[int | None]:
            devices = yield from reader.devices(self._source, DeviceFilter({}, (), low, high, ListForm.MERGED))
            times = yield from RowTimeProbe(reader, devices).edges(low, high, newest=False, any_device=True)
            return times.item(0) if len(times) else None

        return await self._queries.scan(self._source, scope, steps)

    async def onsets(self, rules: EpisodeRules, scope: GroupScope, low: int, high: int, device_count: int) -> set[str]:
        """Return the devices with a span that begins in [low, high], or whose length becomes apparent there."""
        if self._plan.is_silence:
            return await self._falling_silent(rules, scope, low, high)
        names: set[str] = set()
        length = self.longest_slice(device_count)
        async for first, last in self._ranges(scope, low, high, length):
            if (screened := await self._screened(scope, first, last)) is not None:
                names |= screened
                continue
            async for bounds in self._ranges(scope, first, last, self.longest_range(device_count)):
                names |= await self._meeting(scope, *bounds)
        return names

    async def _ranges(self, scope: GroupScope, low: int, high: int, length: int) -> AsyncIterator[tuple[int, int]]:
        """Yield ranges of less than twice a length that have all rows in [low, high]."""
        first: int | None = low if high - low < 2 * length else await self.first_row_time(scope, low, high)
        while first is not None:
            last = high if high - first < 2 * length else first + length
            yield first, last
            first = await self.first_row_time(scope, last + 1, high) if last < high else None

    async def _dated_labels(self, low: int, high: int) -> DatedLabels:
        return DatedLabels(NO_HISTORY if self._dates is None else await self._dates.for_search(low, high), low, high)

    async def _screened(self, scope: GroupScope, low: int, high: int) -> set[str] | None:
        """Return the result of `_meeting` from summaries, or None if the rows must be searched."""
        is_long = high - low >= SCREENED_S_MIN * PER_SECOND[self._queries.node.settings.timestamp_precision]
        if self._plan.screen is None or not (self._is_screening and is_long):
            return None
        dated = await self._dated_labels(low, high)
        names = await screened_devices(self._queries, self._plan, self._plan.screen, scope, dated)
        self._is_screening = names is not None or not scope.is_all
        return None if names is None else names | dated.changing

    async def _meeting(self, scope: GroupScope, low: int, high: int) -> set[str]:
        """Return the devices that may meet WHEN in a time range: all of them, if it fails for some row."""

        def steps(reader: TableReader) -> Steps[set[str]]:
            devices = yield from self._devices(reader, low, high)
            return all_names(devices)

        dated = await self._dated_labels(low, high)
        try:
            query = search_query(self._source, self._plan.rows.name, [self._plan.search])
            names = await self._queries.select(query, self._source, scope, (low, high), self._names, dated)
            return names | dated.changing
        except CallerError as error:
            if not is_permanent(error):
                raise
            self._has_failed = True
            return await self._queries.scan(self._source, scope, steps)

    def can_share(self, source: Table) -> bool:
        """Return whether the search can be part of a query on the newest definition of the source."""
        names = {column.id: column.name for column in source.columns}
        has_same_names = all(names.get(column.id) == column.name for column in self._plan.used)
        return (
            has_same_names
            and len(source.tags) == len(self._tag_names)
            and not (self._has_failed or self._plan.is_silence)
        )

    async def meeting_each(
        self, source: Table, requests: Sequence[SearchRequest], low: int, high: int
    ) -> list[set[str]]:
        """Return the devices for each of several requests in a time range. Their tests use the names of `source`."""
        tests = [request.test for request in requests]
        dates = next((request.dates for request in requests if request.dates is not None), None)
        # The alerts have claimed at different moments, so only a history that is current serves all of them.
        history = NO_HISTORY if dates is None else await dates.read(None, (low, high), Detail.FIRST)
        dated = DatedLabels(history, low, high)
        source = structs.replace(source, columns=tuple(structs.replace(each, spelling=None) for each in source.columns))
        tag_count = len(source.tags)

        def convert(batches: list[RowBatch]) -> list[set[str]]:
            found = [set[str]() for _ in tests]
            for batch in batches:
                names = names_of(batch.columns[:tag_count], len(batch))
                for devices, passes in zip(found, batch.columns[tag_count:], strict=True):
                    devices.update(names[is_true(passes)])
            return found

        query = search_query(source, self._plan.rows.name, tests)
        found = await self._queries.select(query, source, ALL_GROUPS, (low, high), convert, dated)
        return [
            names | dated.changing if request.dates else names for request, names in zip(requests, found, strict=True)
        ]

    def _names(self, batches: list[RowBatch]) -> set[str]:
        tag_count = len(self._tag_names)
        return {name for batch in batches for name in names_of(batch.columns[:tag_count], len(batch))}

    def _devices(self, reader: TableReader, low: int, high: int) -> Steps[DeviceList]:
        return reader.devices(self._source, DeviceFilter({}, self._tag_names, low, high))

    async def _falling_silent(self, rules: EpisodeRules, scope: GroupScope, low: int, high: int) -> set[str]:
        """Return the devices with a reading in one window, and none in the next. Only windows that have ended count."""
        length = rules.window
        first = low // length - 1
        last = min(high // length + 1, (rules.now + 1) // length - 1)
        if last <= first:
            return set()

        def steps(reader: TableReader) -> Steps[set[str]]:
            devices = yield from self._devices(reader, first * length, last * length - 1)
            count = last + 1 - first
            if not len(devices) or count > WINDOWS_MAX or count * len(devices) > CELLS_MAX:
                return all_names(devices)
            has_readings = yield from self._presence(reader, devices, first * length, length, count)
            falls_silent = (has_readings[:, :-1] & ~has_readings[:, 1:]).any(axis=1)
            return set(listed_names(devices, np.flatnonzero(falls_silent)))

        return await self._queries.scan(self._source, scope, steps)

    def _presence(
        self, reader: TableReader, devices: DeviceList, start: int, length: int, count: int
    ) -> Steps[BoolArray]:
        """Return for each device and each of `count` windows whether it has a reading."""
        has_floats = any(field.type in FLOATS for field in self._plan.fields)
        fields = tuple((field.name, Needs.EXTREMES if has_floats else Needs.COUNT) for field in self._plan.fields)
        starts = start + length * np.arange(count)
        groups = devices.groups(self._tag_names)
        cursor = reader.scan(AggregateScan(devices, fields, starts, starts + length - 1, groups, row_times=False))
        has_readings = np.zeros((len(devices), count), np.bool_)
        while (batch := (yield from cursor.next())) is not None:
            is_present = to_int64(batch["count_0" if fields else "rows"]) > 0
            if has_floats:  # NaN is the greatest value, so it is the least only if there is no other
                is_present &= ~np.isnan(np.asarray(column_of(batch["min_0"]).values))
            has_readings[to_int64(batch["device"]), (to_int64(batch["time"]) - start) // length] = is_present
        return has_readings

    async def carrying_values(self, scope: GroupScope, low: int, high: int) -> set[str]:
        """Return the devices whose first reading in [low, high] lacks a field, and so takes an earlier value."""
        plan = self._plan

        def steps(reader: TableReader) -> Steps[set[str]]:
            devices = yield from self._devices(reader, low, high)
            search = ReadingSearch(reader, PER_SECOND[self._queries.node.settings.timestamp_precision], "first")
            first = yield from edge_values(search, devices, plan.fields, (low, high))
            carries = (np.array(first.times) != first.times[0]).any(axis=0)
            for field, values in zip(plan.fields, first.values, strict=True):
                carries |= field in plan.skip_nan and is_nan(values)
            return set(listed_names(devices, np.flatnonzero(carries)))

        return await self._queries.scan(self._source, scope, steps) if len(plan.fields) > 1 and low <= high else set()

    async def resumed(self, retirements: Sequence[Exemption], scope: GroupScope, low: int, high: int) -> set[str]:
        """Return the devices of the retirements that end in [low, high]."""
        tags = self._source.tags
        ended = [item.devices for item in retirements if low <= item.end <= high and item.devices[-1][0] < len(tags)]

        def steps(reader: TableReader) -> Steps[set[str]]:
            names: set[str] = set()
            for tests in ended:
                values = {tags[position].name: values for position, values in tests}
                names |= all_names((yield from reader.devices(self._source, DeviceFilter(values, self._tag_names))))
            return names

        return await self._queries.scan(self._source, scope, steps) if ended else set()
