"""Guesses from the latest readings of a series whether each lasts until the next, as states and setpoints do.

`chart/lasting.js` of the console has the same rule for the readings that it shows. These may be older than a chart's
range, so only the guess leaves the node.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

RECENT_READINGS = 30
TYPICAL_READINGS_MIN = 8  # fewer say little about how a series is recorded
JITTER_MAX = 0.1  # of a regular interval
MOST = 0.75


def guess_lasting(times: Sequence[int], values: Sequence[object], *, is_number: bool) -> dict[str, bool]:
    """Return the guess for readings in descending order of time, and whether they are enough to keep it."""
    lengths = [later - earlier for later, earlier in pairwise(times)]
    median = sorted(lengths)[len(lengths) // 2] if lengths else 0
    is_regular = sum(abs(length - median) <= JITTER_MAX * median for length in lengths) >= MOST * len(lengths)
    are_changes = sum(later != earlier for later, earlier in pairwise(values)) >= MOST * len(lengths)
    is_typical = len(values) >= TYPICAL_READINGS_MIN

    if is_number:
        alternates = len(values) > 2 and len(set(values)) == 2
        is_lasting = are_changes and (not is_regular or alternates)
    else:
        is_lasting = are_changes or not is_regular or not is_typical
    return {"isLasting": is_lasting, "isTypical": is_typical}
