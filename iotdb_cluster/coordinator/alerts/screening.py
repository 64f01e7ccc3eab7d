"""Finds the devices that may meet a condition from the summaries of their rows. Importing this module loads Arrow."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.alerts.devices import listed_names
from iotdb_cluster.alerts.plan import FLOATS, NUMBERS, AlertPlan, Screen
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.alerts.queries import AlertQueries, DatedLabels, is_true
from iotdb_cluster.coordinator.alerts.readings import in_row_order, is_nan
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.requests import Needs, Steps
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import GroupScope
from iotdb_cluster.tables.arrays import column_of, integer_array, single_array, to_int64
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.scans.interface import AggregateScan, DeviceFilter, DeviceList, TableReader

SEGMENT_MS = tunable(1_800_000, tests=(1, 60_000))  # a range grows to its multiples, so that it cuts few segments
DOUBTFUL_SHARE_MAX = tunable(0.05, tests=(1.0,))  # of the devices; with more, a search of rows saves reading theirs


class _Extremes(NamedTuple):
    """The `rows` for a screen's query, for the devices at some `positions`. Those with null or NaN are `uncertain`."""

    devices: DeviceList
    positions: Int64Array
    rows: pa.Table
    uncertain: BoolArray


async def screened_devices(
    queries: AlertQueries, plan: AlertPlan, screen: Screen, scope: GroupScope, dated: DatedLabels
) -> set[str] | None:
    """Return at least the devices that pass a plan's search in the range of `dated`, or None if that is too many."""
    length = from_ms(SEGMENT_MS, queries.node.settings.timestamp_precision)
    times = dated.low // length * length, dated.high // length * length + length - 1
    extremes = await queries.scan(plan.source, scope, partial(_extremes, plan, screen, dated, times))
    if not len(extremes.positions):
        return set()
    (passes,), error = await queries.evaluate_with_error(screen.query, screen.rows, extremes.rows, in_row_order)
    if error is not None:
        return None

    def names(passes: Column) -> set[str] | None:
        may_meet = is_true(passes) | extremes.uncertain
        doubtful = extremes.uncertain & ~is_true(passes) if screen.is_exact else may_meet
        if np.count_nonzero(doubtful) > DOUBTFUL_SHARE_MAX * len(may_meet):
            return None
        return set(listed_names(extremes.devices, extremes.positions[may_meet]))

    return await queries.node.world.workers.run(names, passes, pool=Pool.LONG)


def _extremes(
    plan: AlertPlan, screen: Screen, dated: DatedLabels, times: tuple[int, int], reader: TableReader
) -> Steps[_Extremes]:
    labels = [column.name for column in plan.used if column.category in (Category.TAG, Category.ATTRIBUTE)]
    tags = [tag.name for tag in plan.source.tags]
    devices = yield from reader.devices(plan.source, DeviceFilter({}, {*tags, *labels}, *times))
    devices = dated.apply(devices) if dated.history else devices
    needs = tuple((field.name, Needs.EXTREMES if field.type in NUMBERS else Needs.COUNT) for field in plan.fields)
    starts, ends = np.array(times, np.int64).reshape(2, 1)
    cursor = reader.scan(AggregateScan(devices, needs, starts, ends, devices.groups(tags), row_times=False))
    batches, memory = [], Reservation("the extremes of an alert's devices")
    while len(devices) and (batch := (yield from cursor.next())) is not None:
        memory.add(2 * batch.nbytes)
        batches.append(batch)
    found = pa.Table.from_batches(batches, cursor.schema)

    positions, row_counts = (to_int64(single_array(found[name])) for name in ("device", "rows"))
    uncertain = np.zeros(len(positions), np.bool_)
    arrays = [integer_array(np.arange(len(positions)))]
    arrays += (devices.labels[name].take(integer_array(positions)) for name in labels)
    for index, field in enumerate(plan.fields):
        if len(plan.fields) > 1:  # a row that lacks a field takes a value from before the range
            uncertain |= to_int64(single_array(found[f"count_{index}"])) < row_counts
        if field.type in NUMBERS:
            arrays += (single_array(found[f"{end}_{index}"]) for end in ("min", "max"))
            uncertain |= field.type in FLOATS and is_nan(column_of(arrays[-1]))  # NaN hides the greatest number
    return _Extremes(devices, positions, pa.Table.from_arrays(arrays, list(screen.rows.by_name)), uncertain)
