"""Formats durations for messages."""

from __future__ import annotations

_UNITS_MS = (("days", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000))


def rounded_duration(duration_ms: float) -> str:
    """Format a duration in the largest unit of which it has at least two, such as `24 h` or `365 ms`."""
    unit, length_ms = next((item for item in _UNITS_MS if duration_ms >= 2 * item[1]), ("ms", 1))
    return f"{round(duration_ms / length_ms)} {unit}"
