"""Counts the work of scans, for EXPLAIN and the statistics of statements."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class ScanCounters:
    """Counts the value pages that a scan has read, skipped by their bounds, or replaced by totals.

    Pages of other devices and columns, and of groups outside the time range, are not counted.
    """

    pages_read: int = 0
    pages_skipped: int = 0
    pages_summarized: int = 0
    rows_read: int = field(default=0, compare=False)  # scanned or summarized; storage leaves this to its callers
