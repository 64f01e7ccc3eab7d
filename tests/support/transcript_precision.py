"""Converts the millisecond timestamps of a transcript to another precision.

Numeric timestamps are scaled in both statements and results. Dates and durations are left for the server to convert.
"""

from __future__ import annotations

import re

_NUMBER = re.compile(r"-?\d+")
_TIMES = re.compile(  # the numbers in a match are timestamps, except those in its captured prefix
    r"((?:\((?:timestamp|time)\b[^)]*\)\s*values\s*\())\s*-?\d+(?=\s*[,)])"
    r"|(\btime\s*)(?:[<>=!]+\s*-?\d+(?![-/\d])|(?:not\s+)?in\s*\([^)]*\))"
    r"|(\bgroup\s+by\s*)\(\s*[\[(]\s*-?\d+\s*,\s*-?\d+\s*[\])]",
    re.IGNORECASE,
)
_LENGTHS = ("min_time(", "max_time(", "time_difference(")


def scale_statement(statement: str, per_ms: int) -> str:
    """Scale the timestamps of a statement for a server with `per_ms` ticks per millisecond."""

    def scaled(match: re.Match[str]) -> str:
        kept = next(group for group in match.groups() if group is not None)
        return kept + _NUMBER.sub(lambda number: str(int(number[0]) * per_ms), match[0][len(kept) :])

    return statement if per_ms == 1 else _TIMES.sub(scaled, statement)


def scale_result(lines: list[str], per_ms: int) -> list[str]:
    """Scale the timestamps of an expected result for a server with `per_ms` ticks per millisecond."""
    if per_ms == 1 or len(lines) < 2:
        return lines
    names = [name.lower() for name in lines[0].split(" | ")]

    def scaled(name: str, cell: str) -> str:
        if cell != "null" and (name == "time:int64" or name.startswith(_LENGTHS)):
            return str(int(cell) * per_ms)
        return repr(float(cell) / per_ms) if cell != "null" and "derivative(" in name else cell

    rows = [line.split(" | ") for line in lines[1:]]
    return [
        lines[0],
        *(" | ".join(map(scaled, names, row)) if len(row) == len(names) else " | ".join(row) for row in rows),
    ]
