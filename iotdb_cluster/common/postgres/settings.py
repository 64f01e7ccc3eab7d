"""The settings of a PostgreSQL session that are durations. SHOW prints them with a unit, and pg_settings in ms."""

from __future__ import annotations

import re

from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS

DURATION_SETTINGS = ("idle_in_transaction_session_timeout", "idle_session_timeout", "lock_timeout", "statement_timeout")
_UNITS_MS = {"d": DAY_MS, "h": HOUR_MS, "min": 60_000, "s": 1_000, "ms": 1}


def parse_duration(text: str) -> int:
    """Return a duration in milliseconds. Raises ValueError."""
    match = re.fullmatch(r"(\d{1,10}(?:\.\d*)?|\.\d+) *(ms|s|min|h|d)?", text.strip(), re.ASCII)
    if match is None or (duration_ms := round(float(match[1]) * _UNITS_MS[match[2] or "ms"])) >= 1 << 31:
        raise ValueError("expected a duration of up to 24 days, in ms, s, min, h or d")
    return duration_ms


def format_duration(duration_ms: int) -> str:
    """Return a duration in the largest unit that divides it."""
    unit = next(unit for unit, size in _UNITS_MS.items() if duration_ms % size == 0)
    return f"{duration_ms // _UNITS_MS[unit]}{unit}" if duration_ms else "0"
