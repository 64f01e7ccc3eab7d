"""Reads only the rows that an ASOF join can match, given the times that it looks up.

The times divide a scan's range into windows, and each match is the last or first row of a device in one of them.
Aggregation states have those rows, so one request returns them for all devices and times.
"""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.query.requests import Needs, Steps
from iotdb_cluster.tables.arrays import ARROW_TYPES
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.fragments import DEVICE
from iotdb_cluster.tables.scans import AggregateScan, DeviceList, TableReader
from iotdb_cluster.tables.select.execute.window_grid import RowTimeProbe
from iotdb_cluster.tables.select.plan.scans import NearestRows, ScanPlan

LOOKUPS_MAX = 500_000  # devices times windows; with more, all rows of the range are read


def within_nearest_rows(plan: ScanPlan, nearest: NearestRows, extent: RowTimeProbe) -> Steps[ScanPlan]:
    """Close the open end of a scan's time range at the farthest row that is the nearest of some device."""
    if nearest.newest:
        first = nearest.times[0]
        if plan.low < first:
            edges = yield from extent.edges(plan.low, min(first, plan.high), newest=True)
            return plan.within(int(edges.min(initial=first)), INT64_MAX)
    elif (last := nearest.times[-1]) < plan.high:
        edges = yield from extent.edges(max(last, plan.low), plan.high, newest=False)
        return plan.within(INT64_MIN, int(edges.max(initial=last)))
    return plan


class NearestRowCursor:
    """A `BatchCursor` over each device's last or first row of each window, with `DEVICE`, the time and the fields.

    Its columns have the names that they have in the plan.
    """

    def __init__(self, plan: ScanPlan, nearest: NearestRows, reader: TableReader, devices: DeviceList) -> None:
        self._end = "last" if nearest.newest else "first"
        self._times = [name for name, column in plan.columns.items() if column.category is Category.TIME]
        self._fields = [name for name, column in plan.columns.items() if column.category is Category.FIELD]
        times = np.array(nearest.times, np.int64)
        if nearest.newest:
            inner_starts = times[(times >= plan.low) & (times < plan.high)] + 1
        else:
            inner_starts = times[(times > plan.low) & (times <= plan.high)]
        starts, ends = np.append(plan.low, inner_starts), np.append(inner_starts - 1, plan.high)
        fields = tuple((plan.columns[name].name, Needs.ENDS) for name in self._fields)
        self._states = reader.scan(AggregateScan(devices, fields, starts, ends, np.arange(len(devices))))
        types = {DEVICE: pa.int32(), **dict.fromkeys(self._times, pa.int64())}
        types |= {name: ARROW_TYPES[plan.columns[name].type] for name in self._fields}
        self.schema = pa.schema(types.items())

    def next(self) -> Steps[pa.RecordBatch | None]:
        states = yield from self._states.next()
        return None if states is None else self._rows(states)

    def _rows(self, states: pa.RecordBatch) -> pa.RecordBatch:
        time = states[f"{self._end}_time"]
        columns = {DEVICE: states[DEVICE], **dict.fromkeys(self._times, time)}
        for index, name in enumerate(self._fields):
            values = states[f"{self._end}_{index}"]
            is_in_row = pc.equal(states[f"{self._end}_time_{index}"], time)
            columns[name] = pc.if_else(is_in_row, values, pa.nulls(len(values), values.type))
        return pa.RecordBatch.from_arrays(list(columns.values()), schema=self.schema)
