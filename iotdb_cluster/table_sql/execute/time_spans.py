"""Reads separate time ranges of a scan with a request for each, so that the shards between them are skipped."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.time_ranges import Intervals, intersect
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.scans.fragments import UNCONDITIONAL
from iotdb_cluster.tables.scans.interface import (
    AggregateScan,
    BatchCursor,
    DeviceFilter,
    DeviceList,
    FragmentScan,
    LatestScan,
    TableReader,
    TableScan,
)


def skipping_spans(spans: Intervals, partition_interval: int) -> Intervals:
    """Close the gaps between spans that skip no whole time partition, and so are not worth another request."""
    merged: list[tuple[int, int]] = []
    for low, high in spans:
        is_near = merged and low // partition_interval <= merged[-1][1] // partition_interval + 1
        merged.append((merged.pop()[0] if is_near else low, high))
    return tuple(merged)


class ChainedCursor:
    """A `BatchCursor` that returns the batches of several others, each of which is opened when it is reached."""

    def __init__(self, schema: pa.Schema, cursors: Iterable[BatchCursor]) -> None:
        self.schema = schema
        self._cursors = iter(cursors)
        self._current: BatchCursor | None = None

    def next(self) -> Steps[pa.RecordBatch | None]:
        while (cursor := self._current or next(self._cursors, None)) is not None:
            batch = yield from cursor.next()
            self._current = None if batch is None else cursor
            if batch is not None:
                return batch
        return None


@dataclass(frozen=True, slots=True)
class SpanReader:
    """A `TableReader` that divides each request among the `spans`, and may leave out all other rows."""

    reader: TableReader
    spans: Intervals

    @property
    def partition_interval(self) -> int:
        return self.reader.partition_interval

    def table(self, database: str | None, name: str) -> Table:
        return self.reader.table(database, name)

    def devices(self, table: Table, wanted: DeviceFilter) -> Steps[DeviceList]:
        return self.reader.devices(table, wanted)

    def partition_span(self, devices: DeviceList, low: int, high: int) -> Steps[tuple[int, int] | None]:
        return self.reader.partition_span(devices, low, high)

    def warning_about(self, table: Table, low: int, high: int) -> WarningText | None:
        return self.reader.warning_about(table, low, high)

    def counters(self) -> Steps[Counter[str]]:
        return self.reader.counters()

    def system_rows(self, table: Table) -> Steps[pa.Table]:
        return self.reader.system_rows(table)

    def scan(self, request: TableScan) -> BatchCursor:
        whole = self.reader.scan(request)
        return ChainedCursor(
            whole.schema, (whole if part is request else self.reader.scan(part) for part in self._parts(request))
        )

    def _parts(self, request: TableScan) -> Iterator[TableScan]:
        if isinstance(request, AggregateScan):
            yield from self._window_runs(request)
        elif isinstance(request, LatestScan) or (isinstance(request, FragmentScan) and request.conditions.cost_max):
            yield request  # each device has one result, or the whole range must be small
        elif request.low <= request.high:
            for low, high in intersect([self.spans, ((request.low, request.high),)]):
                yield replace(request, low=low, high=high)
                if isinstance(request, FragmentScan):  # only the first batch may be declined
                    request = replace(request, conditions=UNCONDITIONAL)

    def _window_runs(self, request: AggregateScan) -> Iterator[AggregateScan]:
        """Yield requests for the runs of windows that overlap a span. No window is cut, or requested twice."""
        lows, highs = np.array(self.spans, np.int64).T
        firsts, stops = request.ends.searchsorted(lows), request.starts.searchsorted(highs, "right")
        firsts[1:] = np.maximum(firsts[1:], stops[:-1])
        for first, stop in zip(firsts.tolist(), stops.tolist(), strict=True):
            if first < stop:
                yield replace(request, starts=request.starts[first:stop], ends=request.ends[first:stop])
