"""A range of devices in an existing group, which a writer takes over without decoding most of its pages."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.chunk.page_copies import stored_sizes
from iotdb_cluster.storage.rows.device_set import group_starts
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet

COPY_STEP_BYTES = tunable(MIB, tiny_pages=300)


class StoredDevices(NamedTuple):
    """Consecutive devices of a group, with their numbers in the new file. Their `rows` include a whole page."""

    group: MultiDeviceGroup
    devices: Int64Array
    counts: Int64Array
    rows: slice

    @property
    def whole_pages(self) -> range:
        """The pages that have no rows of other devices."""
        starts = self.group.head.page_starts
        return range(bisect_left(starts, self.rows.start), bisect_right(starts, self.rows.stop) - 1)

    def decode(self, keys: Sequence[SeriesKey], rows: slice) -> RowSet:
        with self.group.sequential(cached=False):
            return RowSet(self.group.times(rows), self.group.columns(keys, rows))

    def page_steps(self) -> Iterator[tuple[slice, Array]]:
        """Yield the whole pages in ranges of bounded size, with the records of their times, values and bitmaps."""
        head = self.group.head
        pages = self.whole_pages
        records = np.vstack((head.times, np.asarray(head.values), np.asarray(head.bitmaps)))
        sizes = stored_sizes(records[:, pages.start : pages.stop]).sum(axis=0)
        for first, end in pairwise((pages.start + group_starts(sizes.cumsum() // COPY_STEP_BYTES)).tolist()):
            yield slice(first, end), records[:, first:end]
