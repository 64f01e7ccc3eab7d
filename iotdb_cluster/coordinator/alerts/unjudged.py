"""Finds the devices whose latest values an alert cannot judge. Importing this module loads Arrow."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.alerts.devices import DeviceGroup, listed_names, tags_of
from iotdb_cluster.alerts.plan import AlertPlan
from iotdb_cluster.alerts.spans import OPEN, TIME_MAX, Spans, no_spans
from iotdb_cluster.cluster.transport import UnjudgedDevices
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.coordinator.alerts.clock import Clock
from iotdb_cluster.coordinator.alerts.dated_attributes import DatedAttributes
from iotdb_cluster.coordinator.alerts.episodes import read_episodes
from iotdb_cluster.coordinator.alerts.queries import AlertQueries, is_true
from iotdb_cluster.coordinator.alerts.readings import edge_values, evaluation_input, in_row_order, is_nan
from iotdb_cluster.coordinator.tables.view_binding import held_cutoffs
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.errors import shorten
from iotdb_cluster.table_sql.execute.hold.readings import ReadingSearch
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.arrays import column_of, to_arrow
from iotdb_cluster.tables.catalog import AlertRule, Category, Exemption, Table, TableColumn
from iotdb_cluster.tables.scans.interface import DeviceFilter, DeviceList, TableReader

REASONS_SHOWN_MAX = 3
GAP_MS_MIN = 30_000  # between two searches
GAP_MS_PER_DEVICE = 5
# The columns in which lines store a key with another type or another spelling.
_VARIANT_SUFFIX = re.compile(r"__(?:string|boolean|double|int64|uint64|\d+)")


class _Latest(NamedTuple):
    """Whether each of the `devices` has a row, and the last value of some fields with its time, by column id."""

    devices: DeviceList
    has_row: BoolArray
    values: dict[int, Column]
    times: dict[int, Int64Array]


def _variants(source: Table, plan: AlertPlan) -> list[tuple[TableColumn, TableColumn]]:
    """Return each field of a plan, by its present name, with every unused column that may get its values."""
    used = {field.id for field in plan.fields}
    return [
        (field, other)
        for field in source.fields
        if field.id in used
        for other in source.fields
        if other.id not in used
        and other.name.startswith(field.name)
        and _VARIANT_SUFFIX.fullmatch(other.name, len(field.name))
    ]


class _Search:
    """Judges the latest values of each device. `source` has the present names and columns of the plan's source."""

    def __init__(
        self, queries: AlertQueries, plan: AlertPlan, source: Table, alert: Table, dates: DatedAttributes | None
    ) -> None:
        self._dates = dates
        self._queries = queries
        self._plan = plan
        self._source = source
        self._alert = alert
        self._columns = {column.id: column for column in source.columns}
        self._variants = _variants(source, plan)

    async def run(self, low: int, high: int, retirements: Sequence[Exemption]) -> UnjudgedDevices | None:
        """Return the devices that cannot be judged by their readings in [low, high], or None if there are none."""
        plan, run = self._plan, partial(self._queries.node.world.workers.run, pool=Pool.LONG)
        latest = await self._queries.scan(self._source, ALL_GROUPS, partial(self._latest, times=(low, high)))
        if not len(latest.devices):
            return None
        if self._dates is not None:
            latest = latest._replace(
                devices=await self._dates.applied(latest.devices, self._reading_times(latest), high)
            )
        rows = await run(self._rows, latest)
        results, error = await self._queries.evaluate_with_error(plan.judgement, plan.rows, rows, in_row_order)
        reasons = await run(lambda: [item for item in self._reasons(latest, results, error) if item[1].any()])
        if not reasons:
            return None
        silent = no_spans()
        if plan.is_silence:  # they have been reported, even if their readings have expired since
            silent = await read_episodes(self._queries, self._alert, ALL_GROUPS, (-TIME_MAX, TIME_MAX), OPEN)
        return await run(self._summary, latest, reasons, retirements, silent)

    def _latest(self, reader: TableReader, times: tuple[int, int]) -> Steps[_Latest]:
        plan, source = self._plan, self._source
        fields = [*(self._columns[field.id] for field in plan.fields), *(other for _, other in self._variants)]
        attributes = (self._columns[column.id] for column in plan.used if column.category is Category.ATTRIBUTE)
        labels = {label.name for label in (*source.tags, *attributes)}
        devices = yield from reader.devices(source, DeviceFilter({}, labels, needs_idle=plan.is_silence))
        search = ReadingSearch(reader, PER_SECOND[self._queries.node.settings.timestamp_precision], "last")
        last = yield from edge_values(search, devices, fields, times)
        if len(plan.fields) > 1 and (cutoffs := held_cutoffs(self._queries.node, source)) is not None:
            # Hidden values complete the visible readings.
            revealed = yield from edge_values(search, devices.revealed_from(cutoffs), fields, (INT64_MIN, times[1]))
            last = last._replace(values=revealed.values)
        ids = [field.id for field in fields]
        values, value_times = dict(zip(ids, last.values, strict=True)), dict(zip(ids, last.times, strict=True))
        return _Latest(devices, last.row_times > INT64_MIN, values, value_times)

    def _reading_times(self, latest: _Latest) -> Int64Array:
        """Return the time of each device's last value in any field, or INT64_MIN. Without fields, any row has one."""
        times = [latest.times[field.id] for field in self._plan.fields]
        newest: Int64Array = np.maximum.reduce(times or [np.where(latest.has_row, 0, INT64_MIN)])
        return newest

    def _rows(self, latest: _Latest) -> pa.Table:
        plan, times = self._plan, self._reading_times(latest)
        columns = {self._source.time.id: to_arrow(Column(DataType.INT64, times, times > INT64_MIN), ClientType.INT64)}
        for field in plan.fields:
            values = latest.values[field.id]
            columns[field.id] = to_arrow(
                values.masked(~is_nan(values)) if field in plan.skip_nan else values, field.type
            )
        for label in (column for column in plan.used if column.id not in columns):
            columns[label.id] = latest.devices.labels[self._columns[label.id].name]
        return evaluation_input(plan, len(times), columns)

    def _reasons(
        self, latest: _Latest, results: Sequence[Column], error: CallerError | None
    ) -> Iterator[tuple[str, BoolArray]]:
        """Yield each reason with the devices to which it applies."""
        plan = self._plan
        may_meet, when, when_is_null, until, until_is_null, *limits = results
        for field, other in self._variants:
            yield f"the values of {field.name} go to {other.name}", latest.times[other.id] > latest.times[field.id]
        has_reading = self._reading_times(latest) > INT64_MIN
        is_doubtful, is_watched = has_reading & ~is_true(when), is_true(may_meet)
        if error is not None:
            fails = ~(when.mask() | when_is_null.mask()) | (is_watched & ~(until.mask() | until_is_null.mask()))
            yield f"the condition fails ({shorten(error.message)})", is_doubtful & fails

        unknown = [
            (plan.when, is_doubtful & is_true(when_is_null)),
            (plan.until, is_doubtful & is_watched & is_true(until_is_null)),
        ]
        for name, is_missing in zip(plan.limits, limits, strict=True):
            label = self._columns[plan.source.by_name[name].id]
            is_set = column_of(latest.devices.labels[label.name]).mask()  # even `limit IS NOT NULL` reads the number
            matters = np.logical_or.reduce(
                [devices for parts, devices in unknown if name in parts.names], initial=False
            )
            yield f"{label.name} is missing or not a number", is_true(is_missing) & (matters | is_doubtful & is_set)
        for field in plan.fields:
            name, values = self._columns[field.id].name, latest.values[field.id]
            for parts, devices in unknown:
                if field.name in parts.names and not parts.has_or:  # otherwise its other fields are still watched
                    yield f"{name} has no value", devices & ~values.mask()
            if field in plan.skip_nan:
                yield f"{name} is NaN", has_reading & is_watched & (plan.is_silence | is_doubtful) & is_nan(values)

        # A silence is there to find a device that was registered and has never reported.
        is_known = latest.has_row | (plan.is_silence and self._source.is_base_table)
        is_excluded = when.mask() & ~is_true(when)
        reason = f"{self._columns[plan.fields[0].id].name} has no value" if plan.fields else "no row has arrived"
        yield reason, is_known & is_watched & ~has_reading & ~is_excluded

    def _summary(
        self,
        latest: _Latest,
        reasons: Sequence[tuple[str, BoolArray]],
        retirements: Sequence[Exemption],
        silent: Spans,
    ) -> UnjudgedDevices | None:
        """Count each device that is neither retired nor `silent` under its first reason."""
        positions = np.flatnonzero(np.logical_or.reduce([devices for _, devices in reasons]))
        group = DeviceGroup(listed_names(latest.devices, positions), len(self._source.tags))
        remains = np.ones(len(group), np.bool_)
        remains[group.own(silent)["position"]] = False
        for retirement in retirements:
            if (is_retired := group.matching(retirement.devices)) is not None:
                remains &= ~is_retired
        count, by_reason = int(remains.sum()), dict[str, list[str]]()
        for reason, devices in reasons:
            by_reason.setdefault(reason, []).extend(group.names[devices[positions] & remains])
            remains &= ~devices[positions]
        texts = [
            f"{reason} for {count_of(len(names), 'devices')}{self._example(min(names))}"
            for reason, names in by_reason.items()
            if names
        ]
        return UnjudgedDevices(count, "; ".join(texts[:REASONS_SHOWN_MAX])) if count else None

    def _example(self, name: str) -> str:
        values = (to_arrow(column, ClientType.STRING)[0].as_py() for column in tags_of([name], len(self._source.tags)))
        tags = [f"{tag.name} {shorten(value)}" for tag, value in zip(self._source.tags, values, strict=True) if value]
        return f" (such as {', '.join(tags)})" if tags else ""


class UnjudgedWatch:
    """Keeps the `devices` that an alert cannot judge. Its owner sets `is_outdated` when they may have changed."""

    def __init__(self, queries: AlertQueries, plan: AlertPlan, alert: Table, dates: DatedAttributes | None) -> None:
        self._dates = dates
        self._queries = queries
        self._plan = plan
        self._alert = alert
        self._clock = queries.node.world.clock
        self._due_ms = -math.inf
        self.is_outdated = True
        self.devices: UnjudgedDevices | None = None

    @property
    def is_due(self) -> bool:
        return self.is_outdated and self._clock.monotonic_ms() >= self._due_ms

    async def update(self, source: Table, rule: AlertRule, first: int, clock: Clock, device_count: int) -> None:
        """Judge the readings from `first` on. `source` is the newest definition of the plan's source."""
        self._due_ms = self._clock.monotonic_ms() + max(GAP_MS_MIN, GAP_MS_PER_DEVICE * device_count)
        retirements = [item for item in rule.retirements if item.end > clock.last]
        search = _Search(self._queries, self._plan, source, self._alert, self._dates)
        self.devices = await search.run(first, clock.last_read, retirements)
        self.is_outdated = False
