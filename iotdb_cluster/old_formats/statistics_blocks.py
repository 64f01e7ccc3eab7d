"""Statistics blocks: the form in which files before version 5 store the aggregation state of a run of points."""

from __future__ import annotations

import struct
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.codecs.ids import take_nested
from iotdb_cluster.storage.codecs.pages import decode_values
from iotdb_cluster.storage.statistics.bit_patterns import from_bits, to_bits
from iotdb_cluster.storage.statistics.extremes import largest_magnitude, segment_bounds, smallest_magnitude
from iotdb_cluster.storage.statistics.states import Needs, Partials, state_kind
from iotdb_cluster.storage.statistics.sums import exact_sums, segment_sums

EXACT_INTEGER_MAX = 1 << 53  # a double holds every integer up to this magnitude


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


def has_exact_sums(blocks: Array) -> bool:
    """Return whether the blocks of an INT64 column have exact sums, although they add the values as doubles."""
    least, greatest = blocks["min"].view(np.int64).min(), blocks["max"].view(np.int64).max()
    return bool(least >= -EXACT_INTEGER_MAX and greatest <= EXACT_INTEGER_MAX)


def block_states(kind: DataType, blocks: Array, needs: Needs) -> Partials:
    """Convert statistics blocks to aggregation states."""

    def values(name: str) -> Array:
        return from_bits(kind, blocks[name])

    times = blocks["first_time"].copy(), blocks["last_time"].copy()
    states = Partials(state_kind(kind, needs)[0], blocks["count"].astype(np.int64), *times)
    if Needs.SUM in needs:
        states.sum_hi, states.sum_lo = blocks["sum_hi"].copy(), blocks["sum_lo"].copy()
    if Needs.EXTREMES in needs:
        states.low, states.high = values("min"), values("max")
    if Needs.ENDS in needs:
        states.first, states.last = values("first"), values("last")
    return states


def block_fields(kind: DataType) -> list[tuple[str, DataType]]:
    """Return the name and encoded type of each BLOCK field that a value type uses, except the times."""
    fields = [("count", DataType.INT32)]
    if kind is not DataType.TEXT:
        fields += [("first", kind), ("last", kind)]
    if kind.is_numeric:
        fields += [("min", kind), ("max", kind), ("sum_hi", DataType.DOUBLE), ("sum_lo", DataType.DOUBLE)]
    return fields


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
    fields = block_fields(kind) + (
        [("first_time", DataType.INT64), ("last_time", DataType.INT64)] if has_own_times else []
    )
    for name, packed in fields:
        codec, version, inner, offset = take_nested(data, offset)
        values: Any = decode_values(packed, codec, version, inner, count)
        blocks[name] = to_bits(values) if packed is kind and name in ("first", "last", "min", "max") else values
    if offset != len(data):
        raise CorruptData(f"a column's description has {len(data) - offset} bytes too many")
    return blocks
