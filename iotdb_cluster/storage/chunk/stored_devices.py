"""A range of devices in an existing group, which a writer takes over without decoding most of its pages."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from typing import NamedTuple

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.chunk.page_filters import WORD_BYTES
from iotdb_cluster.storage.chunk.pages import SEALED_CRC, PageRecord
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet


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

    def copy_page(self, record: PageRecord, write: Callable[[bytes], int]) -> PageRecord:
        """Verify a page and its filter, and write them unchanged. Return the new record, or raise CorruptData."""
        offset, length, crc, *_, filter_words = record
        data = self.group.pages.read(offset, length, crc, "a page")
        if filter_words:
            data += self.group.pages.read(offset + length, WORD_BYTES * filter_words, SEALED_CRC, "a page's filter")
        return record._replace(offset=write(data))
