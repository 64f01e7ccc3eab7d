"""The names and offsets of time zones. Times and offsets are in microseconds."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta, tzinfo
from itertools import pairwise

import numpy as np

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.postgres.zones import UnsupportedZone, parse_zone
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.select.errors import shorten
from iotdb_cluster.tables.select.expressions.temporal.units import DAY_US

CACHED_BLOCKS_MAX = 4_096
BLOCK_US = 366 * DAY_US  # clock changes are searched and cached for periods of this length

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_EARLIEST, _LATEST = ((day - _EPOCH.date()).days * DAY_US for day in (date(1, 1, 3), date(9999, 12, 29)))
_changes: Cache[tuple[tzinfo, int], list[int]] = Cache("clock_changes", bytes_max=CACHED_BLOCKS_MAX * 256)


def zone_named(text: str, *, west_is_positive: bool) -> tzinfo:
    """Return the zone with a name, abbreviation or offset, ignoring case. Raises CallerError."""
    try:
        return parse_zone(text, west_is_positive=west_is_positive)
    except ValueError as error:
        sqlstate = "0A000" if isinstance(error, UnsupportedZone) else "22023"
        raise semantic_error(f"unknown time zone '{shorten(text)}': {error}", sqlstate) from None


def fixed_offset(zone: tzinfo) -> int | None:
    """Return the offset of a zone whose clocks never change, and None for any other."""
    offset = zone.utcoffset(None)
    return None if offset is None else offset // _MICROSECOND


def _datetime(micros: int) -> datetime:
    return _EPOCH + min(max(micros, _EARLIEST), _LATEST) * _MICROSECOND


def offset_at(zone: tzinfo, instant: int) -> int:
    return (_datetime(instant).astimezone(zone).utcoffset() or timedelta()) // _MICROSECOND


def abbreviation_at(zone: tzinfo, instant: int) -> str | None:
    return _datetime(instant).astimezone(zone).tzname()


def instant_at(zone: tzinfo, local: int, *, prefers_later: bool) -> int:
    """Return the instant of a wall-clock time. A skipped time gets the offset from before the clock change."""
    offsets = (zone.utcoffset(_datetime(local).replace(tzinfo=zone, fold=fold)) for fold in range(1 + prefers_later))
    return local - min(offset or timedelta() for offset in offsets) // _MICROSECOND


def offsets_at(zone: tzinfo, instants: Int64Array) -> Int64Array:
    """Return `offset_at` for each of some instants."""
    if (offset := fixed_offset(zone)) is not None:
        return np.full(len(instants), offset)
    instants = np.clip(instants, _EARLIEST, _LATEST)
    blocks = instants // BLOCK_US
    first, last = int(blocks.min()), int(blocks.max())
    used = range(first, last + 1) if last - first <= 1 else np.unique(blocks).tolist()
    starts = [start for block in used for start in (block * BLOCK_US, *_changes_in(zone, block))]
    return np.array([offset_at(zone, start) for start in starts])[np.searchsorted(starts, instants, "right") - 1]


def wall_clock_offsets(zone: tzinfo, local: Int64Array, *, prefers_later: bool) -> Int64Array:
    """Return the offset that `instant_at` subtracts from each of some wall-clock times."""
    local = np.clip(local, _EARLIEST, _LATEST)
    before = offsets_at(zone, local - DAY_US)
    after = offsets_at(zone, local + DAY_US)
    if np.array_equal(before, after):
        return before
    is_after = offsets_at(zone, local - after) == after
    if not prefers_later:
        is_after &= offsets_at(zone, local - before) != before
    return np.where(is_after, after, before)


def clock_changes(zone: tzinfo, low: int, high: int) -> list[int]:
    """Return the instants in (low, high] at which a zone gets another offset."""
    if fixed_offset(zone) is not None:
        return []
    blocks = range(low // BLOCK_US, high // BLOCK_US + 1)
    return [change for block in blocks for change in _changes_in(zone, block) if low < change <= high]


def _changes_in(zone: tzinfo, block: int) -> list[int]:
    """Search for clock changes, which `zoneinfo` does not list. No zone has two of them within two days."""
    if (changes := _changes.get((zone, block))) is not None:
        return changes
    interruption_point()
    changes = []
    probes = range(block * BLOCK_US, (block + 1) * BLOCK_US + 1, 2 * DAY_US)
    for (start, before), (end, after) in pairwise((probe, offset_at(zone, probe)) for probe in probes):
        if before != after:
            low, high = start, end
            while high - low > 1:
                middle = (low + high) // 2
                low, high = (middle, high) if offset_at(zone, middle) == before else (low, middle)
            changes.append(high)
    _changes.put((zone, block), changes, 256)
    return changes
