"""Counts the work of scans, for EXPLAIN."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class ScanCounters:
    """Counts the value pages that a scan has read, skipped by their bounds, or replaced by totals.

    Pages of other devices and columns, and of groups outside the time range, are not counted.
    """

    pages_read: int = 0
    pages_skipped: int = 0
    pages_summarized: int = 0
