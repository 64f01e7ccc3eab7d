"""The text format of dates, times and intervals, in PostgreSQL's default styles."""

from __future__ import annotations

from bisect import bisect_left
from datetime import datetime, tzinfo

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.postgres.zones import offset_text
from iotdb_cluster.common.time_units import DAY_S, DAY_US, HOUR_US, SECOND_US
from iotdb_cluster.server.postgres.formats.buffers import STRING, arrow_array, choose, concatenate, string_array

CYCLE_DAYS = 146_097  # the calendar repeats every 400 years
FIRST_DAY, LAST_DAY = -719_162, 2_932_896  # of the years 1 and 9999, counted from 1970
_TIMESTAMP_TYPES = pa.timestamp("s"), pa.timestamp("us")


def _padded(numbers: Int64Array, width: int) -> pa.Array:
    return pc.ascii_lpad(arrow_array(numbers).cast(STRING), width, "0")


def dates(days: Int64Array, *suffixes: str | pa.Array) -> pa.Array:
    """Format days since 1970. The suffixes come before the era."""
    if days.min() >= FIRST_DAY and days.max() <= LAST_DAY:
        return concatenate(arrow_array(days.astype(np.int32), pa.date32()).cast(STRING), *suffixes)
    years = days.astype("M8[D]").astype("M8[Y]").astype(np.int64) + 1970
    rest = pc.utf8_slice_codeunits(dates(days % CYCLE_DAYS, *suffixes), 4)
    return concatenate(_padded(np.where(years > 0, years, 1 - years), 4), rest, choose(years > 0, "", " BC"))


def clock_times(micros: Int64Array) -> pa.Array:
    """Format non-negative durations as hours, minutes and seconds, without trailing zeros in the fraction."""
    if micros.max() >= DAY_US:
        return concatenate(_padded(micros // HOUR_US, 2), pc.utf8_slice_codeunits(clock_times(micros % HOUR_US), 2))
    return _without_trailing_zeros(micros, pa.time32("s"), pa.time64("us"))


def _without_trailing_zeros(micros: Int64Array, in_seconds: pa.DataType, in_micros: pa.DataType) -> pa.Array:
    """Format times of day or timestamps, given their Arrow types with both units."""
    seconds, fractions = np.divmod(micros, SECOND_US)
    if not (with_fraction := np.count_nonzero(fractions)):
        return arrow_array(seconds.astype(f"i{in_seconds.byte_width}"), in_seconds).cast(STRING)
    texts = pc.ascii_rtrim(arrow_array(micros, in_micros).cast(STRING), "0")
    return texts if with_fraction == len(micros) else pc.ascii_rtrim(texts, ".")


def timestamps(micros: Int64Array, zone: tzinfo | None) -> pa.Array:
    """Format microseconds since 1970, with the zone's local time and offset if there is a zone."""
    suffix: str | pa.Array = ""
    offsets_us: int | Int64Array = 0
    if zone is not None:
        starts_s, offsets_s = _offsets(micros, zone)
        if len(offsets_s) == 1:
            offsets_us = offsets_s[0] * SECOND_US
            suffix = offset_text(offsets_s[0])
        else:
            indices = np.searchsorted(starts_s, micros // SECOND_US, "right") - 1
            offsets_us = np.array(offsets_s)[indices] * SECOND_US
            suffix = string_array(list(map(offset_text, offsets_s))).take(arrow_array(indices))
    if micros.min() >= (FIRST_DAY + 1) * DAY_US and micros.max() < LAST_DAY * DAY_US:  # an offset is less than a day
        return concatenate(_without_trailing_zeros(micros + offsets_us, *_TIMESTAMP_TYPES), suffix)
    days, rest = np.divmod(micros, DAY_US)
    carry, rest = np.divmod(rest + offsets_us, DAY_US)
    return dates(days + carry, " ", clock_times(rest), suffix)


def _offsets(micros: Int64Array, zone: tzinfo) -> tuple[list[int], list[int]]:
    """Return from which seconds on the zone has which UTC offsets, on the days of these instants."""

    def offset_at(second: int) -> int:
        if second >= (LAST_DAY - 1) * DAY_S:  # beyond Python's range, the last rule repeats with the calendar
            second = second % (CYCLE_DAYS * DAY_S) + CYCLE_DAYS * DAY_S
        offset = datetime.fromtimestamp(max(second, (FIRST_DAY + 2) * DAY_S), zone).utcoffset()
        return int(offset.total_seconds()) if offset else 0

    if zone.utcoffset(None) is not None:
        return [0], [offset_at(0)]
    starts: list[int] = []
    offsets: list[int] = []
    for midnight in (np.unique(micros // DAY_US) * DAY_S).tolist():
        day = range(midnight, midnight + DAY_S)
        first, last = offset_at(day[0]), offset_at(day[-1])
        if not offsets or first != offsets[-1]:
            starts.append(midnight)
            offsets.append(first)
        if last != first:
            starts.append(midnight + bisect_left(day, True, key=lambda second: offset_at(second) != offsets[-1]))
            offsets.append(last)
    return starts, offsets


def intervals(months: NDArray[np.int64], days: NDArray[np.int64], micros: NDArray[np.int64]) -> pa.Array:
    """Format intervals such as `-1 years -2 mons +3 days 04:05:06`. A field after a negative one shows its sign."""
    odd_months = np.fmod(months, 12)
    parts, after_negative = [], np.zeros(len(months), bool)
    for counts, unit in (((months - odd_months) // 12, " year"), (odd_months, " mon"), (days, " day")):
        sign = choose(after_negative & (counts > 0), "+", "")
        field = concatenate(sign, arrow_array(counts).cast(STRING), unit, choose(counts == 1, " ", "s "))
        parts.append(choose(counts != 0, field, ""))
        after_negative = np.where(counts != 0, counts < 0, after_negative)
    clock = concatenate(choose(micros < 0, "-", choose(after_negative, "+", "")), clock_times(np.abs(micros)))
    parts.append(choose((micros != 0) | ((months == 0) & (days == 0)), clock, ""))
    return pc.ascii_rtrim(concatenate(*parts), " ")
