"""The digits with which PostgreSQL prints large doubles.

Arrow, DuckDB and Python may print a number that lies halfway between two doubles, such as 1e+23. PostgreSQL does not.
"""

from __future__ import annotations

from decimal import Decimal

MIDPOINT_RANGE = (1e16, 1e40)  # outside it, no midpoint is shorter than the text that PostgreSQL prints


def large_double_text(number: float) -> str:
    """Return the shortest text that is nearer to a double in `MIDPOINT_RANGE` than to any other."""
    for text in (repr(number), f"{number:.15e}"):
        whole = int(Decimal(text))
        if (4 * whole - 1) / 4 == number == (4 * whole + 1) / 4:
            return text
    return f"{number:.16e}"
