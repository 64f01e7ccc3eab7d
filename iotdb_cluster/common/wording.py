"""Formats counts, sizes, times and durations for messages."""

from __future__ import annotations

from datetime import UTC, datetime

from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS

_UNITS_MS = (("days", DAY_MS), ("h", HOUR_MS), ("min", 60_000), ("s", 1_000))

_SIZE_UNITS = ("KiB", "MiB", "GiB", "TiB")


def rounded_duration(duration_ms: float) -> str:
    """Format a duration in the largest unit of which it has at least two, such as `24 h` or `365 ms`."""
    unit, length_ms = next((item for item in _UNITS_MS if duration_ms >= 2 * item[1]), ("ms", 1))
    return f"{round(duration_ms / length_ms)} {unit}"


def duration_literal(duration: int, precision: str) -> str:
    """Return a duration in the unit of timestamps as an exact SQL literal, such as `90m`."""
    for unit, length_ms in (("d", DAY_MS), ("h", HOUR_MS), ("m", 60_000), ("s", 1_000)):
        count, rest = divmod(duration, from_ms(length_ms, precision))
        if count and not rest:
            return f"{count}{unit}"
    return f"{duration}{precision}"


def format_utc(time_ms: int) -> str:
    """Format a Unix time to the second, such as `2026-03-01 09:30:00 UTC`."""
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"


def count_of(count: int, plural: str) -> str:
    """Return a count with a regular noun, which is given in the plural: `1 row`, `2,500 rows`."""
    return f"{count:,} {plural.removesuffix('s') if count == 1 else plural}"


def truncated(text: str, chars_max: int) -> str:
    """Return a text, or its start and "..." in `chars_max` characters."""
    return text if len(text) <= chars_max else f"{text[: chars_max - 3]}..."


def format_size(size: int) -> str:
    """Return a size in the largest unit that it reaches, but at least in KiB, such as "1.5 GiB"."""
    power = min(max(1, (size.bit_length() - 1) // 10), len(_SIZE_UNITS))
    return f"{size / 1024**power:.1f} {_SIZE_UNITS[power - 1]}"
