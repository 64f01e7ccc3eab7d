"""Looks up a time zone's offsets, in seconds east of UTC, for arrays of times."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache, partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.time_units import DAY_S
from iotdb_cluster.common.zone_rules import region

_QUARTER_HOUR_S = 900
_FIRST_SECOND, _LAST_SECOND = -62_135_500_000, 253_402_200_000  # datetime's range, less a day at each end
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def _datetime(second: int) -> datetime:
    return _EPOCH + timedelta(seconds=min(max(second, _FIRST_SECOND), _LAST_SECOND))


def offset_at_local_time(zone: tzinfo, second: int) -> int:
    offset = _datetime(second).replace(tzinfo=zone).utcoffset()
    return 0 if offset is None else int(offset.total_seconds())


@lru_cache(maxsize=100_000)
def _offset_at(zone: tzinfo, second: int) -> int:
    offset = _datetime(second).astimezone(zone).utcoffset()
    return 0 if offset is None else int(offset.total_seconds())


def offsets_at(seconds: Int64Array, zone: tzinfo) -> Int64Array:
    """Return the offset at each Unix time."""
    fixed = zone.utcoffset(None)
    if fixed is not None:
        return np.full(len(seconds), int(fixed.total_seconds()), np.int64)
    return _look_up(partial(_offset_at, zone), seconds)


def near_forward_change(seconds: Int64Array, zone: tzinfo) -> Int64Array:
    """Return the indexes of the Unix times on the days around a change to a greater offset."""
    days = seconds // DAY_S
    distinct = np.unique(days[np.diff(days, prepend=days[:1] - 1) != 0])
    is_near = offsets_at((distinct + 1) * DAY_S, zone) > offsets_at((distinct - 1) * DAY_S, zone)
    return np.flatnonzero(np.isin(days, distinct[is_near]))


def is_repeated_local_time(zone: tzinfo, second: int) -> bool:
    """Return whether the clocks of a zone show a time twice, because they go back."""
    first = _datetime(second).replace(tzinfo=zone)
    return (first.utcoffset() or timedelta()) > (first.replace(fold=1).utcoffset() or timedelta())


def offsets_at_local_times(seconds: Int64Array, zone: tzinfo) -> Int64Array:
    return _look_up(partial(offset_at_local_time, zone), seconds)


def _look_up(offset_at: Callable[[int], int], seconds: Int64Array, step: int = _QUARTER_HOUR_S) -> Int64Array:
    """Look up offsets once per step, and by the second only in a step at whose end the offset is another."""
    steps, indexes = np.unique(seconds // step, return_inverse=True)
    starts = (steps * step).tolist()
    at_starts = np.array(list(map(offset_at, starts)), np.int64)
    offsets: Int64Array = at_starts[indexes]
    if step > 1:
        changing = (at_starts != np.array([offset_at(start + step) for start in starts], np.int64))[indexes]
        offsets[changing] = _look_up(offset_at, seconds[changing], 1)
    return offsets


def timestamp_strings(column: Any) -> Any:
    """Format timestamps that have a zone as Arrow would, but without the operating system's rules."""
    unit, name = column.type.unit, column.type.tz
    if name == "UTC":
        return pc.binary_join_element_wise(pc.cast(column.view(pa.timestamp(unit)), pa.string()), "Z", "")
    try:
        zone = datetime.strptime(name, "%z").tzinfo or UTC if name[0] in "+-" else region(name)
    except ValueError as error:
        raise DataFileError(f"a column of timestamps cannot be read: {error}") from None
    per_second = PER_SECOND.get(unit, 1)
    numbers = column.view(pa.int64())
    offsets = offsets_at(np.array(pc.fill_null(numbers, 0)) // per_second, zone)
    local = pc.add(numbers, pa.array(offsets * per_second)).view(pa.timestamp(unit))
    distinct, indexes = np.unique(offsets, return_inverse=True)
    texts = [f"{'-' if each < 0 else '+'}{abs(each) // 3600:02}{abs(each) // 60 % 60:02}" for each in distinct.tolist()]
    return pc.binary_join_element_wise(pc.cast(local, pa.string()), pa.array(texts, pa.string()).take(indexes), "")
