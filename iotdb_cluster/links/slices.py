"""Divides the rows of a table into slices that both ends of a link can read at once, and compare."""

from __future__ import annotations

import math
from typing import Annotated

import msgspec

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import Intervals

PARTS_MAX = 1 << 16
PIECES_MAX = 256  # into which a slice is divided at once
DEVICE_ROWS_MIN = 2_000  # reading fewer rows of a device at a time would decode its pages repeatedly
GROUPS_MAX = 64
STEPS_MAX = 64
CELL_ROWS_MIN = 64
JOINED_RANGES_MAX = 48

Int64 = Annotated[int, msgspec.Meta(ge=INT64_MIN, le=INT64_MAX)]
Count = Annotated[int, msgspec.Meta(ge=0, le=INT64_MAX)]


class Slice(msgspec.Struct, frozen=True, array_like=True):
    """The rows in [low, high] of the devices whose hash is `part` modulo `parts`. Times are in the center's precision.

    A slice `of_attributes` has one row at time 0 for each such device, whose fields are its attributes. If a slice
    lists short ranges `within` its bounds, it has only their rows.
    """

    low: Int64
    high: Int64
    part: Annotated[int, msgspec.Meta(ge=0, lt=PARTS_MAX)] = 0
    parts: Annotated[int, msgspec.Meta(ge=1, le=PARTS_MAX)] = 1
    of_attributes: bool = False
    within: Annotated[tuple[tuple[Int64, Int64], ...], msgspec.Meta(max_length=JOINED_RANGES_MAX)] = ()

    @property
    def times(self) -> Intervals:
        return self.within or ((self.low, self.high),)


class Extent(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a slice that is too large to read: `pieces` times the preferred size.

    Its `rows` of `devices` lie in [first, last]. `lifetime` is the mean time from a device's first row to its last.
    """

    pieces: Count
    rows: Count
    devices: Count
    first: Int64
    last: Int64
    lifetime: float


class Grid(msgspec.Struct, frozen=True, array_like=True):
    """Divides a slice into cells: `groups` of devices, times `steps` of equal length in [first, last].

    Rows outside that range belong to the first or last step.
    """

    groups: Annotated[int, msgspec.Meta(ge=1, le=GROUPS_MAX)]
    steps: Annotated[int, msgspec.Meta(ge=1, le=STEPS_MAX)]
    first: Int64
    last: Int64

    @property
    def cells(self) -> int:
        return self.groups * self.steps


def grid_for(rows: int, devices: int, first: int, last: int) -> Grid:
    """Return a grid whose checksums are small compared with the rows."""
    cells = max(1, rows // CELL_ROWS_MIN)
    steps = min(STEPS_MAX, last - first + 1, max(math.isqrt(cells), cells // min(GROUPS_MAX, 2 * max(1, devices) - 1)))
    return Grid(max(1, min(GROUPS_MAX, 2 * devices - 1, cells // steps)), steps, first, last)


def divide(whole: Slice, extent: Extent) -> list[Slice]:
    """Return smaller slices that cover a slice, oldest first, or an empty list if it cannot be divided.

    Time is divided as far as each device keeps enough rows per slice, and the devices beyond that.
    """
    if whole.within:
        return [Slice(low, high, whole.part, whole.parts) for low, high in whole.within]
    pieces = min(max(2, extent.pieces), PIECES_MAX)
    first = min(max(whole.low, extent.first), whole.high)
    length = max(1, min(whole.high, extent.last) - first + 1)
    rows_each = extent.rows / max(1, extent.devices)
    span_min = max(1.0, extent.lifetime * min(1.0, DEVICE_ROWS_MIN / max(1.0, rows_each)))
    parts_max = min(PARTS_MAX // whole.parts, max(1, 2 * extent.devices - 2))
    steps = min(length, pieces, max(int(length / span_min), math.ceil(pieces / parts_max)))
    parts = min(parts_max, math.ceil(pieces / steps))
    if steps * parts == 1:
        return []
    starts = [whole.low, *(first + length * step // steps for step in range(1, steps))]
    ends = [*(start - 1 for start in starts[1:]), whole.high]
    return [
        Slice(low, high, whole.part + part * whole.parts, parts * whole.parts, whole.of_attributes)
        for low, high in zip(starts, ends, strict=True)
        for part in range(parts)
    ]
