"""Statistics blocks: the stored form of the aggregation state of a run of points."""

from __future__ import annotations

import struct
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, TextColumn
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.codecs.ids import pack_nested, take_nested
from iotdb_cluster.storage.codecs.pages import decode_values, encode_values
from iotdb_cluster.storage.statistics.extremes import segment_bounds
from iotdb_cluster.storage.statistics.states import Needs, Partials, States, merge_states, state_kind
from iotdb_cluster.storage.statistics.sums import exact_sums, round_values, segment_sums

EXACT_INTEGER_MAX = 1 << 53  # a double holds every integer up to this magnitude
PACKED_BLOCKS_MIN = tunable(24, tiny_pages=5)  # fewer statistics blocks are stored unencoded

# The header of a column's statistics: the format of the blocks, and whether they store their own times.
DESCRIPTION = struct.Struct("<BBxx")
BLOCKS_PLAIN, BLOCKS_PACKED = 0, 1

# One statistics block. Values are stored as their bits, zero-extended to 64. Fields that a type lacks are 0.
BLOCK = np.dtype(
    [
        ("count", "<u4"),
        ("first_time", "<i8"),
        ("last_time", "<i8"),
        ("first", "<u8"),
        ("last", "<u8"),
        ("min", "<u8"),
        ("max", "<u8"),
        ("sum_hi", "<f8"),
        ("sum_lo", "<f8"),
    ]
)

_ALL_NEEDS = Needs.SUM | Needs.EXTREMES | Needs.ENDS
_BLOCK_STRUCT = struct.Struct("<IqqQQQQdd")


class SeriesTotal(NamedTuple):
    """The statistics of all points of a series in one group or run, as a single BLOCK record."""

    first_time: int
    last_time: int
    block: bytes  # BLOCK[1]


def to_bits(values: Array) -> Array:
    """Return the bit patterns of fixed-width native values, zero-extended to uint64."""
    return values.view(np.dtype(f"u{values.dtype.itemsize}")).astype(np.uint64)


def from_bits(kind: DataType, bits: Array) -> Array:
    """Convert uint64 bit patterns back to values of the given type."""
    dtype = kind.dtype
    return bits.astype(f"u{dtype.itemsize}", order="C").view(dtype)


def largest_magnitude(least: Array, greatest: Array) -> npt.NDArray[np.float64]:
    """Return the largest magnitude between each pair of bounds as a double, or NaN if a bound is NaN."""
    return np.maximum(np.abs(least.astype(np.float64)), np.abs(greatest.astype(np.float64)))


def smallest_magnitude(least: Array, greatest: Array) -> npt.NDArray[np.float64]:
    """Return the smallest magnitude between each pair of bounds as a double, or 0 if their signs differ."""
    low, high = least.astype(np.float64), greatest.astype(np.float64)
    magnitude: npt.NDArray[np.float64] = np.maximum(np.maximum(low, -high), 0.0)
    return magnitude


def block_statistics(kind: DataType, values: Array | None, times: Int64Array, starts: Int64Array) -> Array:
    """Compute a statistics block for each of m columns and s segments of rows, as BLOCK[m, s].

    `values[m, n]` is native, or None for a single TEXT column. The segments begin at `starts`, which ascend from 0, and
    none is empty.
    """
    ends = np.append(starts[1:], len(times)) - 1
    rows = 1 if values is None else len(values)
    blocks = np.zeros((rows, len(starts)), BLOCK)
    blocks["count"] = ends + 1 - starts
    blocks["first_time"] = times[starts]
    blocks["last_time"] = times[ends]
    if values is None:
        return blocks
    blocks["first"] = to_bits(values[:, starts])
    blocks["last"] = to_bits(values[:, ends])
    if kind.is_numeric:
        least, greatest = segment_bounds(values, starts)
        blocks["min"] = to_bits(least)
        blocks["max"] = to_bits(greatest)
        sizes = largest_magnitude(least, greatest), smallest_magnitude(least, greatest)
        if rows == 1 and sizes[0].max() < 2.0**53:  # the same sums, but faster for integers and with zeros
            blocks["sum_hi"], blocks["sum_lo"] = exact_sums(values[0], starts, int(blocks["count"].max()))
        else:
            blocks["sum_hi"], blocks["sum_lo"] = segment_sums(values, starts, *sizes)
    return blocks


def stored_needs(kind: DataType) -> Needs:
    """Return the parts of an aggregation state that statistics blocks store for a type."""
    return _ALL_NEEDS if kind.is_numeric else Needs.COUNT if kind is DataType.TEXT else Needs.ENDS


def blocks_suffice(kind: DataType, needs: Needs, decimals: int | None) -> bool:
    """Return whether an aggregation can be computed from statistics blocks, which lack sums of rounded values."""
    return needs in stored_needs(kind) and (decimals is None or Needs.SUM not in needs)


def inexact_blocks(kind: DataType, needs: Needs, blocks: Array) -> BoolArray | None:
    """Mark the blocks whose sum is needed but unusable, because it adds integers that were rounded to doubles."""
    if kind is not DataType.INT64 or Needs.SUM not in needs:
        return None
    inexact = (blocks["min"].view(np.int64) < -EXACT_INTEGER_MAX) | (blocks["max"].view(np.int64) > EXACT_INTEGER_MAX)
    return inexact if inexact.any() else None


def block_states(kind: DataType, blocks: Array, needs: Needs, decimals: int | None = None) -> Partials:
    """Convert non-empty statistics blocks to aggregation states.

    Rounding to `decimals` is monotonic, so it can be applied to the stored extremes.
    """

    def values(name: str) -> Array:
        stored = from_bits(kind, blocks[name])
        return stored if decimals is None else round_values(stored, decimals)

    times = blocks["first_time"].copy(), blocks["last_time"].copy()
    states = Partials(state_kind(kind, needs)[0], blocks["count"].astype(np.int64), *times)
    if Needs.SUM in needs:
        states.sum_hi, states.sum_lo = blocks["sum_hi"].copy(), blocks["sum_lo"].copy()
    if Needs.EXTREMES in needs:
        states.low, states.high = values("min"), values("max")
    if Needs.ENDS in needs:
        states.first, states.last = values("first"), values("last")
    return states


def total_of_blocks(kind: DataType, blocks: Array) -> SeriesTotal:
    """Merge statistics blocks into one total. They must ascend in time, and at least one must have a point."""
    blocks = blocks[np.flatnonzero(blocks["count"])]
    total = blocks[:1].copy()
    if len(blocks) > 1:
        states = block_states(kind, blocks, stored_needs(kind) & ~Needs.ENDS)
        merged = merge_states(States(np.zeros(len(blocks), np.int64), states)).partials
        total["count"], total["last_time"], total["last"] = merged.count, merged.last_time, blocks["last"][-1]
        if kind.is_numeric:
            total["min"], total["max"] = to_bits(np.asarray(merged.low)), to_bits(np.asarray(merged.high))
            total["sum_hi"], total["sum_lo"] = merged.sum_hi, merged.sum_lo
    return SeriesTotal(int(total["first_time"][0]), int(total["last_time"][0]), total.tobytes())


def total_of_points(column: Column, times: Int64Array) -> SeriesTotal | None:
    """Return the statistics of a column whose rows are in time order, or None if it has no values."""
    values = column.values
    if column.valid is not None:
        times, values = times[column.valid], values[column.valid]
    if not len(times):
        return None
    if len(times) == 1 and not isinstance(values, TextColumn):
        return _total_of_one(column.type, values, int(times[0]))
    matrix = None if isinstance(values, TextColumn) else values[None, :]
    total = block_statistics(column.type, matrix, times, np.zeros(1, np.int64))
    return SeriesTotal(int(times[0]), int(times[-1]), total.tobytes())


def _total_of_one(kind: DataType, values: Array, time: int) -> SeriesTotal:
    """Return the statistics of a single point. This case is common in sparse data, and ten times faster here."""
    bits = int(to_bits(values)[0])
    if not kind.is_numeric:
        return SeriesTotal(time, time, _BLOCK_STRUCT.pack(1, time, time, bits, bits, 0, 0, 0.0, 0.0))
    return SeriesTotal(
        time, time, _BLOCK_STRUCT.pack(1, time, time, bits, bits, bits, bits, float(values[0]) + 0.0, 0.0)
    )


def _fields(kind: DataType) -> list[tuple[str, DataType]]:
    """Return the name and encoded type of each BLOCK field that a value type uses, except the times."""
    fields = [("count", DataType.INT32)]
    if kind is not DataType.TEXT:
        fields += [("first", kind), ("last", kind)]
    if kind.is_numeric:
        fields += [("min", kind), ("max", kind), ("sum_hi", DataType.DOUBLE), ("sum_lo", DataType.DOUBLE)]
    return fields


def pack_blocks(kind: DataType, blocks: Array, first_times: Int64Array, last_times: Int64Array, level: int) -> bytes:
    """Serialize statistics blocks. Their times are omitted if they equal `first_times` and `last_times`."""
    if len(blocks) < PACKED_BLOCKS_MIN:
        return DESCRIPTION.pack(BLOCKS_PLAIN, 1) + blocks.tobytes()
    has_own_times = not (
        np.array_equal(blocks["first_time"], first_times) and np.array_equal(blocks["last_time"], last_times)
    )
    parts = [DESCRIPTION.pack(BLOCKS_PACKED, has_own_times)]
    fields = _fields(kind) + ([("first_time", DataType.INT64), ("last_time", DataType.INT64)] if has_own_times else [])
    for name, form in fields:
        values = blocks[name]
        if form is kind and name in ("first", "last", "min", "max"):
            values = from_bits(kind, values)
        parts.append(pack_nested(encode_values(form, np.ascontiguousarray(values, form.dtype), level)))
    return b"".join(parts)


def unpack_blocks(kind: DataType, data: bytes, first_times: Int64Array, last_times: Int64Array) -> Array:
    """Deserialize one statistics block for each of `first_times`. Raises CorruptData if the data is malformed."""
    if len(data) < DESCRIPTION.size:
        raise CorruptData(f"a column's description of {len(data)} bytes")
    form, has_own_times = DESCRIPTION.unpack_from(data)
    count, offset = len(first_times), DESCRIPTION.size
    if form == BLOCKS_PLAIN:
        if len(data) - offset != BLOCK.itemsize * count:
            raise CorruptData(f"a column's description of {len(data)} bytes does not have {count} statistics blocks")
        return np.frombuffer(data, BLOCK, count, offset)
    if form != BLOCKS_PACKED:
        raise CorruptData(f"a column's description has unsupported format {form}")
    blocks = np.zeros(count, BLOCK)
    blocks["first_time"], blocks["last_time"] = first_times, last_times
    fields = _fields(kind) + ([("first_time", DataType.INT64), ("last_time", DataType.INT64)] if has_own_times else [])
    for name, packed in fields:
        codec, version, inner, offset = take_nested(data, offset)
        values: Any = decode_values(packed, codec, version, inner, count)
        blocks[name] = to_bits(values) if packed is kind and name in ("first", "last", "min", "max") else values
    if offset != len(data):
        raise CorruptData(f"a column's description has {len(data) - offset} bytes too many")
    return blocks
