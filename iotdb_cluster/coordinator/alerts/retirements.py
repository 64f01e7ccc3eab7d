"""Applies the retirements of an alert to its readings. Importing this module loads Arrow.

A retirement ends any span, and hides the readings within its times. At its end, the *resumption*, each of its devices
has a reading with its latest values.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from iotdb_cluster.alerts.devices import DeviceGroup
from iotdb_cluster.alerts.spans import TIME_MAX, Readings, Spans
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.time_ranges import Intervals, covers
from iotdb_cluster.coordinator.alerts.readings import ReadingSource
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.data.changed_devices import ANY_NODE, DeviceChange
from iotdb_cluster.tables.catalog import Exemption, Table
from iotdb_cluster.tables.layout import tag_node


class RetiredDevices:
    """The retirements that concern a group of devices. Create it on a worker."""

    def __init__(self, retirements: Iterable[Exemption], group: DeviceGroup) -> None:
        self._group = group
        matches = ((group.matching(retirement.devices), retirement) for retirement in retirements)
        self._retired = [(devices, retirement) for devices, retirement in matches if devices is not None]

    async def resumptions(
        self, source: ReadingSource, is_wanted: BoolArray, low: int, high: int, lasting: Spans
    ) -> list[Readings]:
        """Return the readings of the wanted devices at each resumption in [low, high].

        A `lasting` span that began at one stays if its device has no values, because those may have expired.
        """
        by_time: dict[int, BoolArray] = {}
        for devices, retirement in self._retired:
            if low <= retirement.end <= high and (devices & is_wanted).any():
                by_time[retirement.end] = (devices & is_wanted) | by_time.get(retirement.end, False)
        parts = []
        for time, devices in by_time.items():
            readings = await source.latest(self._group, devices, time)
            spans = lasting[(lasting["start"] == time) & devices[lasting["position"]]]
            spans = spans[~np.isin(spans["position"], readings.positions)]
            parts.append(Readings.merged([readings, Readings.first_of(spans)]))
        return [part for part in parts if len(part.times)]

    def applied(
        self, readings: Readings, resumptions: Sequence[Readings], is_wanted: BoolArray, low: int, high: int
    ) -> Readings:
        """Return the readings that count, given those of the wanted devices in [low, high]."""
        for resumed in resumptions:
            is_repeated = (readings.times == resumed.times[0]) & np.isin(readings.positions, resumed.positions)
            readings = Readings.merged([readings.take(~is_repeated), resumed])
        for is_retired, retirement in self._retired:
            if retirement.start <= high and retirement.end > low:
                times = readings.times
                is_hidden = is_retired[readings.positions] & (times >= retirement.start) & (times < retirement.end)
                resets = Readings.resets(np.flatnonzero(is_retired & is_wanted), retirement.start)
                readings = Readings.merged([readings.take(~is_hidden), resets])
        return readings


class Resumptions:
    """Remembers the resumptions that this leader has evaluated since the last change of any earlier row.

    No tracker records them: one can reach the leader after its time, and its reading depends on rows of any age.
    """

    def __init__(self, alert: Table) -> None:
        self._path = alert.storage_path
        self._evaluated: set[Exemption] = set()

    def outdate_after(self, time: int) -> None:
        self._evaluated = {retirement for retirement in self._evaluated if retirement.end <= time}

    def record(self, retirements: Sequence[Exemption], evaluated: Intervals) -> None:
        self._evaluated = {
            item for item in retirements if item in self._evaluated or covers(evaluated, item.end, item.end)
        }

    def pending(self, retirements: Sequence[Exemption], first: int) -> ViewChanges:
        """Return the resumptions from `first` on that remain to be evaluated, as changes of their devices."""
        ended = (item for item in retirements if first <= item.end <= TIME_MAX and item not in self._evaluated)
        return ViewChanges((), tuple(DeviceChange.of(((item.end, item.end),), self._selectors(item)) for item in ended))

    def _selectors(self, retirement: Exemption) -> list[str]:
        position, values = retirement.devices[-1]  # the last tag selects best
        return [".".join([self._path, *[ANY_NODE] * position, tag_node(value)]) for value in values]
