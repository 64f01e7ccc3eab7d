"""Counts the work of reads, for EXPLAIN and the statistics of statements."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum


class ReadPath(StrEnum):
    """A way in which storage has answered a read or a part of it. EXPLAIN ANALYZE prints the values."""

    SUMMARIES = "summaries"
    INDEX_COUNTS = "index counts"
    ROWS = "rows"
    MERGED_ROWS = "merged rows"
    RARE_VALUES = "rare values"
    END_ROWS = "end rows"
    LATEST = "latest points"
    CURSOR = "cursors"
    OLD_FILES = "old-format files"


@dataclass(slots=True)
class ScanCounters:
    """Counts the value pages that a read has used, skipped by their bounds, or replaced by summaries.

    Pages of other devices and columns, and of groups outside the time range, are not counted.
    """

    pages_read: int = 0
    pages_skipped: int = 0
    pages_summarized: int = 0
    time_pages_read: int = field(default=0, compare=False)
    rows_read: int = field(default=0, compare=False)  # scanned or summarized; storage leaves this to its callers
    tallied_rows: int = field(default=0, compare=False)
    tally_classes: int = field(default=0, compare=False)
    paths: set[ReadPath] = field(default_factory=set, compare=False)

    def by_name(self) -> Counter[str]:
        """Return the counts as responses carry them. Nodes of every release add up and print names of this form."""
        counts = {f"path_{path}": 1 for path in sorted(self.paths)}
        counts["pages_read"] = self.pages_read
        counts["pages_skipped"] = self.pages_skipped
        counts["pages_summarized"] = self.pages_summarized
        counts["rows_read"] = self.rows_read
        if self.time_pages_read:
            counts["timestamps_pages_read"] = self.time_pages_read
        if self.tallied_rows:
            counts["tallies_rows"] = self.tallied_rows
            counts["tallies_classes"] = self.tally_classes
        return Counter(counts)
