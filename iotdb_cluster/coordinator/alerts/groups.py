"""Divides the devices of a time range into the groups that are swept together. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Iterator, Set

from iotdb_cluster.alerts.devices import DeviceGroup
from iotdb_cluster.common.tunables import tunable

GROUP_DEVICES_MAX = tunable(10_000, tests=(2,))
GROUP_ROWS = 200_000  # of all of a group's devices, so that one read usually takes them through the whole range
GROUP_GROWTH_MAX = 8
SLICE_ROWS = tunable(4_000_000, tests=(1,))  # after which a slice of the past ends
DEVICE_ROWS_MIN = tunable(1_024, tests=(3,))  # of a slice; with fewer, each page would be decoded for several


class DeviceGroups:
    """Divides devices in the order of their names, because neighbors are usually stored together.

    A page has a long run of one device, so a read of few devices and a long time decodes the least. The size of each
    group follows from the rows of the previous one. With `is_brief`, every device has only a few rows in the range.
    """

    def __init__(self, names: Set[str], tag_count: int, *, is_brief: bool) -> None:
        self._names = sorted(names)
        self._tag_count = tag_count
        self.device_rows_max = max(DEVICE_ROWS_MIN, SLICE_ROWS // max(len(names), 1))
        self._size = GROUP_DEVICES_MAX if is_brief else GROUP_ROWS // self.device_rows_max

    def __iter__(self) -> Iterator[DeviceGroup]:
        first = 0
        while first < len(self._names):
            size = min(max(self._size, 1), GROUP_DEVICES_MAX)
            yield DeviceGroup(self._names[first : first + size], self._tag_count)
            first += size

    def record(self, group: DeviceGroup, row_count: int) -> None:
        """Size the next group by the number of rows that one has had."""
        self._size = len(group) * GROUP_ROWS // max(row_count, GROUP_ROWS // GROUP_GROWTH_MAX)
