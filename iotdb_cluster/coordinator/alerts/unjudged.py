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
from iotdb_cluster.alerts.plan import FLOATS, AlertPlan
from iotdb_cluster.cluster.transport import UnjudgedDevices
from iotdb_cluster.common.columns import BoolArray, Int64Array, RowBatch, concat_rows
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.coordinator.alerts.clock import Clock
from iotdb_cluster.coordinator.alerts.queries import AlertQueries, is_true
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.errors import shorten
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.arrays import column_of, integer_array, single_array, to_arrow, to_int64
from iotdb_cluster.tables.catalog import AlertRule, Category, Exemption, Table, TableColumn
from iotdb_cluster.tables.scans.interface import DeviceFilter, DeviceList, LatestScan, TableReader

REASONS_SHOWN_MAX = 3
GAP_MS_MIN = 30_000  # between two searches
GAP_MS_PER_DEVICE = 5
# The columns in which lines store a key with another type or another spelling.
_VARIANT_SUFFIX = re.compile(r"__(?:string|boolean|double|int64|uint64|\d+)")


class _Latest(NamedTuple):
    """The last value of some fields, and its time or INT64_MIN, for each of the `devices`. Both are by column id."""

    devices: DeviceList
    values: dict[int, pa.Array]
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


def _latest(reader: TableReader, source: Table, columns: Sequence[TableColumn], low: int, high: int) -> Steps[_Latest]:
    fields = [column for column in columns if column.category is Category.FIELD]
    labels = {
        column.name for column in (*source.tags, *columns) if column.category in (Category.TAG, Category.ATTRIBUTE)
    }
    devices = yield from reader.devices(source, DeviceFilter({}, labels))
    cursor = reader.scan(LatestScan(devices, tuple(field.name for field in fields), low, high))
    batches = []
    while len(devices) and (batch := (yield from cursor.next())) is not None:
        batches.append(batch)
    table = pa.Table.from_batches(batches, cursor.schema)
    latest = _Latest(devices.take(to_int64(table["device"])), {}, {})
    for index, field in enumerate(fields):
        times = column_of(single_array(table[f"last_time_{index}"]))
        latest.values[field.id] = single_array(table[f"last_{index}"])
        latest.times[field.id] = np.where(times.mask(), np.asarray(times.values), INT64_MIN)
    return latest


class _Search:
    """Judges the latest values of each device. `source` has the present names and columns of the plan's source."""

    def __init__(self, queries: AlertQueries, plan: AlertPlan, source: Table) -> None:
        self._queries = queries
        self._plan = plan
        self._source = source
        self._columns = {column.id: column for column in source.columns}
        self._variants = _variants(source, plan)

    async def run(self, low: int, high: int, retirements: Sequence[Exemption]) -> UnjudgedDevices | None:
        """Return the devices that cannot be judged by their readings in [low, high], or None if there are none."""
        plan, run = self._plan, partial(self._queries.node.world.workers.run, pool=Pool.LONG)
        columns = [*(self._columns[column.id] for column in plan.used), *(other for _, other in self._variants)]
        steps = partial(_latest, source=self._source, columns=columns, low=low, high=high)
        latest = await self._queries.scan(self._source, ALL_GROUPS, steps)
        if not len(latest.devices):
            return None
        rows = await run(self._rows, latest)
        results, error = await self._queries.evaluate(plan.judgement, plan.rows, rows, concat_rows)
        return await run(lambda: self._summary(latest, list(self._reasons(latest, results, error)), retirements))

    def _reading_times(self, latest: _Latest) -> Int64Array:
        times: Int64Array = np.maximum.reduce([latest.times[field.id] for field in self._plan.fields])
        return times

    def _rows(self, latest: _Latest) -> pa.Table:
        values = latest.values | {self._source.time.id: integer_array(self._reading_times(latest))}
        arrays = [
            values[column.id] if column.id in values else latest.devices.labels[self._columns[column.id].name]
            for column in self._plan.used
        ]
        return pa.Table.from_arrays(
            [integer_array(np.arange(len(latest.devices))), *arrays], list(self._plan.rows.by_name)
        )

    def _reasons(
        self, latest: _Latest, results: RowBatch, error: CallerError | None
    ) -> Iterator[tuple[str, BoolArray]]:
        """Yield each reason with the devices to which it applies."""
        plan = self._plan
        _, when, is_null, *limits = results[np.argsort(np.asarray(results.columns[0].values))].columns
        for field, other in self._variants:
            yield f"the values of {field.name} go to {other.name}", latest.times[other.id] > latest.times[field.id]
        is_doubtful = (self._reading_times(latest) > INT64_MIN) & ~is_true(when)
        if error is not None:
            yield f"the condition fails ({shorten(error.message)})", is_doubtful & ~when.mask() & ~is_null.mask()
        is_unknown = is_doubtful & is_true(is_null)
        for name, is_missing in zip(plan.limits, limits, strict=True):
            label = self._columns[plan.source.by_name[name].id]
            is_set = column_of(latest.devices.labels[label.name]).mask()  # even `limit IS NOT NULL` reads the number
            yield f"{label.name} is missing or not a number", is_true(is_missing) & (is_unknown | is_doubtful & is_set)
        for field in (self._columns[field.id] for field in plan.fields):
            values = column_of(latest.values[field.id])
            if "OR" not in plan.keywords:  # otherwise the device's other fields are still watched
                yield f"{field.name} has no value", is_unknown & ~values.mask()
            if field.type in FLOATS and "ISNAN" not in plan.keywords:
                yield f"{field.name} is NaN", is_doubtful & values.mask() & np.isnan(np.asarray(values.values))

    def _summary(
        self, latest: _Latest, reasons: Sequence[tuple[str, BoolArray]], retirements: Sequence[Exemption]
    ) -> UnjudgedDevices | None:
        """Count each device that is not retired under its first reason."""
        positions = np.flatnonzero(np.logical_or.reduce([devices for _, devices in reasons]))
        group = DeviceGroup(listed_names(latest.devices, positions), len(self._source.tags))
        remains = np.ones(len(group), np.bool_)
        for retirement in retirements if len(group) else ():
            if (is_retired := group.matching(retirement.devices)) is not None:
                remains &= ~is_retired
        count, texts = int(remains.sum()), []
        for reason, devices in reasons:
            if len(names := group.names[devices[positions] & remains]):
                texts.append(f"{reason} for {count_of(len(names), 'devices')}{self._example(min(names))}")
                remains &= ~devices[positions]
        return UnjudgedDevices(count, "; ".join(texts[:REASONS_SHOWN_MAX])) if count else None

    def _example(self, name: str) -> str:
        values = (to_arrow(column, ClientType.STRING)[0].as_py() for column in tags_of([name], len(self._source.tags)))
        tags = [f"{tag.name} {shorten(value)}" for tag, value in zip(self._source.tags, values, strict=True) if value]
        return f" (such as {', '.join(tags)})" if tags else ""


class UnjudgedWatch:
    """Keeps the `devices` that an alert cannot judge. Its owner sets `is_outdated` when they may have changed."""

    def __init__(self, queries: AlertQueries, plan: AlertPlan) -> None:
        self._queries = queries
        self._plan = plan
        self._clock = queries.node.world.clock
        self._due_ms = -math.inf
        self.is_outdated = True
        self.devices: UnjudgedDevices | None = None

    @property
    def is_due(self) -> bool:
        return self.is_outdated and not self._plan.is_silence and self._clock.monotonic_ms() >= self._due_ms

    async def update(self, source: Table, rule: AlertRule, first: int, clock: Clock, device_count: int) -> None:
        """Judge the readings from `first` on. `source` is the newest definition of the plan's source."""
        self._due_ms = self._clock.monotonic_ms() + max(GAP_MS_MIN, GAP_MS_PER_DEVICE * device_count)
        retirements = [item for item in rule.exemptions if item.is_retirement and item.end > clock.last]
        self.devices = await _Search(self._queries, self._plan, source).run(first, clock.last_read, retirements)
        self.is_outdated = False
