"""Few statistics blocks as one, in plain numbers: for a handful the calls of numpy cost more than the work."""

from __future__ import annotations

import math
import struct

from iotdb_cluster.common.columns import DataType
from iotdb_cluster.storage.statistics.sums import exact_sum

FEW = 64  # blocks that are joined here; more are faster as an array

# A BLOCK with its four values as what they are, instead of as their bits.
_FORMS = {
    DataType.BOOLEAN: struct.Struct("<IqqQQQQdd"),
    DataType.INT32: struct.Struct("<Iqqi4xi4xi4xi4xdd"),
    DataType.INT64: struct.Struct("<Iqqqqqqdd"),
    DataType.FLOAT: struct.Struct("<Iqqf4xf4xf4xf4xdd"),
    DataType.DOUBLE: struct.Struct("<Iqqdddddd"),
    DataType.TEXT: struct.Struct("<IqqQQQQdd"),
}


def joined(kind: DataType, blocks: bytes) -> bytes | None:
    """One block (`segments.BLOCK`) that says what several of disjoint times say together.

    None where a value or a sum is not finite: arrays know what to do then.
    """
    form = _FORMS[kind]
    if len(blocks) == form.size:
        return blocks
    counts, first_times, last_times, firsts, lasts, least, greatest, hi, lo = zip(
        *form.iter_unpack(blocks), strict=True
    )
    first_time, last_time = min(first_times), max(last_times)
    ends = firsts[first_times.index(first_time)], lasts[last_times.index(last_time)]
    if not kind.is_numeric:
        return form.pack(sum(counts), first_time, last_time, *ends, 0, 0, 0.0, 0.0)
    total = exact_sum([*hi, *lo])
    if total is None:
        return None
    low, high = min(least), max(greatest)
    if kind.dtype.kind == "f" and not (low and high):  # -0.0 comes before 0.0
        low = low or (-0.0 if any(one == 0 and math.copysign(1, one) < 0 for one in least) else 0.0)
        high = high or (0.0 if any(one == 0 and math.copysign(1, one) > 0 for one in greatest) else -0.0)
    return form.pack(sum(counts), first_time, last_time, *ends, low, high, *total)
