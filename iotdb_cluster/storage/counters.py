"""Counts the work of scans, for EXPLAIN."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class ScanCounters:
    """Pages of values that were read, ruled out by their bounds, or replaced by totals.

    Pages of other devices and columns, and of groups outside the time range, are not counted.
    """

    pages_read: int = 0
    pages_skipped: int = 0
    pages_summarized: int = 0
