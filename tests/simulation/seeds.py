"""The simulation seeds that CI runs, split over several test modules so that they can run in parallel."""

from __future__ import annotations

PARTS = 4
FIRST, SEEDS = 500, 50


def part(number: int) -> range:
    """Return the seeds for the test module with this zero-based number."""
    return range(FIRST + number, FIRST + SEEDS, PARTS)
