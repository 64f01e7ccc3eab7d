"""Finds the readings of a view's counters that skipped values separate from a time range. Importing this loads Arrow.

Storage returns a device's first or last value without a scan, but a counter skips it if it is NaN, or in the tolerant
form not above 0. Only such devices are searched, in growing time spans, so that the cost follows the length of the gap
instead of the history.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.counters import End, Lookback, TagChoices, ViewCounter, ViewCounters
from iotdb_cluster.tables.arrays import to_arrow

FIRST_SPAN_MS = 3_600_000
SPAN_GROWTH = 16
CHOICES_CHARS_MAX = 20_000  # a tag with a longer list of values does not narrow a search

type _Device = tuple[str | None, ...]
type _DeviceTimes = dict[_Device, int]


@dataclass(frozen=True, slots=True)
class NanGaps:
    """Searches the source of a view. `select` runs a query on its rows in an inclusive time range."""

    node: NodeContext
    counters: ViewCounters
    select: Callable[[str, tuple[int, int]], Awaitable[list[RowBatch]]]

    async def lookbacks(self, low: int, high: int) -> tuple[Lookback, ...]:
        """Return where the readings are that precede those in [low, high], if skipped values lie between them."""
        lookbacks = []
        for counter in self.counters.skipping() if low > INT64_MIN else ():
            devices = await self._skipped_ends(counter, "last", INT64_MIN, low - 1)
            # A broken meter that keeps sending such values has no step, and must not cause a search each time.
            resumed, _ = await self._probe(counter, "first", devices, low, high)
            if times := await self._search(counter, "last", resumed, INT64_MIN, low - 1):
                choices = await self.node.world.workers.run(_tag_choices, resumed, pool=Pool.LONG)
                lookbacks.append(Lookback(counter.field.id, counter.is_tolerant, min(times), choices))
        return tuple(lookbacks)

    async def first_reading_times(self, low: int, high: int) -> list[int]:
        """Return the time of the first reading in [low, high] wherever the first value is skipped."""
        times = []
        for counter in self.counters.skipping():
            devices = await self._skipped_ends(counter, "first", low, high)
            times += await self._search(counter, "first", devices, low, high)
        return times

    async def _skipped_ends(self, counter: ViewCounter, end: End, low: int, high: int) -> _DeviceTimes:
        batches = await self.select(self.counters.skipped_ends(counter, end), (low, high))
        return await self.node.world.workers.run(_device_times, batches, pool=Pool.LONG) if batches else {}

    async def _search(
        self, counter: ViewCounter, end: End, devices: Collection[_Device], low: int, high: int
    ) -> list[int]:
        """Return the times of the first or last readings that some devices have in [low, high]."""
        times: list[int] = []
        length = from_ms(FIRST_SPAN_MS, self.node.settings.timestamp_precision)
        while devices and low <= high:
            if end == "first":
                span = low, min(low + length - 1, high)
                low += length
            else:
                span = max(high - length + 1, low), high
                high -= length
            readings, devices = await self._probe(counter, end, devices, *span)
            times += readings.values()
            length *= SPAN_GROWTH
        return times

    async def _probe(
        self, counter: ViewCounter, end: End, devices: Collection[_Device], low: int, high: int
    ) -> tuple[_DeviceTimes, Collection[_Device]]:
        """Scan [low, high]. Return the time of each device's first or last reading, and the devices without one."""
        if not devices:
            return {}, ()
        workers = self.node.world.workers
        choices = await workers.run(_tag_choices, devices, pool=Pool.LONG)
        batches = await self.select(self.counters.reading_ends(counter, end, choices), (low, high))

        def split() -> tuple[_DeviceTimes, Collection[_Device]]:
            times = {device: time for device, time in _device_times(batches).items() if device in devices}
            return times, set(devices).difference(times)

        return await workers.run(split, pool=Pool.LONG)


def _device_times(batches: Sequence[RowBatch]) -> _DeviceTimes:
    """Convert rows that consist of a time and all tags."""
    times: _DeviceTimes = {}
    for batch in batches:
        tags = [to_arrow(tag, ClientType.STRING).to_pylist() for tag in batch.columns[1:]]
        times.update((row[1:], row[0]) for row in zip(batch.columns[0].tolist(), *tags, strict=True))
    return times


def _tag_choices(devices: Collection[_Device]) -> TagChoices:
    """Return values of the tags that select at least these devices."""
    return tuple(
        None if None in values or sum(map(len, values)) > CHOICES_CHARS_MAX else values
        for values in map(frozenset, zip(*devices, strict=True))
    )
