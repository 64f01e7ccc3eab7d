"""Packs records whose types are known from an earlier one, with a step for each string instead of each value."""

from __future__ import annotations

import struct
from itertools import pairwise
from operator import itemgetter

import numpy as np

from iotdb_cluster.common.blocks import Devices, RowBlock, Shape
from iotdb_cluster.common.columns import Int64Array, TextColumn
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.rpc.codec.wire import Buffer
from iotdb_cluster.rpc.ingest.lists import Extents, unaligned

_LENGTH = struct.Struct(">I").unpack_from
_TIME = struct.Struct(">q").pack


class RecordFormat:
    """The byte layout of the records of a shape that have no nulls.

    Such a record is a packed row without its time, except that each string follows its length. The bytes between two
    strings are a *stretch*. The caller must check that the strings are UTF-8.
    """

    __slots__ = ("_booleans", "_codes", "_last_stretch", "_pick_codes", "_picked_codes", "_stretches", "shape")

    def __init__(self, shape: Shape) -> None:
        self.shape = shape
        heads = shape.type_offsets.tolist()
        self._codes = bytes(shape.client_types)
        self._pick_codes = itemgetter(*heads)
        self._picked_codes = itemgetter(*range(len(shape)))(self._codes)
        self._booleans = [head + 1 for head, kind in zip(heads, shape.types, strict=True) if kind is DataType.BOOLEAN]
        cuts = [head + 5 for head, kind in zip(heads, shape.types, strict=True) if kind is DataType.TEXT]
        *self._stretches, self._last_stretch = (end - start for start, end in pairwise([8, *cuts, shape.row_bytes]))

    def pack(self, device: str, cells: Buffer, time: int) -> RowBlock | None:
        """Return a record as a packed row, or None if it does not have this format."""
        row = bytearray(_TIME(time))
        strings = []
        offset = 0
        size = len(cells)
        for stretch in self._stretches:
            if (start := offset + stretch) > size:
                return None
            row += cells[offset:start]
            offset = start + _LENGTH(cells, start - 4)[0]
            strings.append(cells[start:offset])
        if offset + self._last_stretch != size:
            return None
        row += cells[offset:]
        if self._pick_codes(row) != self._picked_codes:
            return None
        for boolean in self._booleans:
            if row[boolean] > 1:
                row[boolean] = 0
        return RowBlock(device, self.shape, bytes(row), b"".join(strings))

    def pack_all(self, devices: Devices, frame: Buffer, values: Extents, times: Int64Array) -> RowBlock | None:
        """Return records as packed rows, or None unless all have this format."""
        count = len(times)
        lengths_at = unaligned(frame, ">u4")
        starts = [values.starts]  # of each stretch
        try:
            for stretch in self._stretches:
                starts.append(starts[-1] + stretch + lengths_at[stretch - 4 :][starts[-1]])
        except IndexError:  # a length led beyond the frame
            return None
        if np.count_nonzero(starts[-1] + self._last_stretch != values.stops):
            return None
        rows = np.empty((count, self.shape.row_bytes), np.uint8)
        np.ndarray(count, ">i8", rows, 0, self.shape.row_bytes)[:] = times
        target = 8
        for stretch, sources in zip([*self._stretches, self._last_stretch], starts, strict=True):
            if stretch:
                cells = unaligned(frame, f"V{stretch}")[sources]
                np.ndarray(count, cells.dtype, rows, target, self.shape.row_bytes)[:] = cells
                target += stretch
        if rows.take(self.shape.type_offsets, axis=1).tobytes() != self._codes * count:
            return None
        if self._booleans:
            rows[:, self._booleans] = rows[:, self._booleans] == 1
        block = RowBlock(devices, self.shape, rows.tobytes())
        if self._stretches:
            bounds = np.array(starts).T
            firsts = bounds[:, :-1] + self._stretches
            block.strings = TextColumn.gather(frame, firsts.ravel(), (bounds[:, 1:] - firsts).ravel()).data
        return block


def has_valid_strings(block: RowBlock) -> bool:
    """Return whether all strings of packed rows are UTF-8."""
    return bytes(block.strings).isascii() or not block.all_strings().utf8_error()
