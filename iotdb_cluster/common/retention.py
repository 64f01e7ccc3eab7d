"""The rules that say which snapshots of a backup repository stay."""

from __future__ import annotations

from typing import NamedTuple

from iotdb_cluster.common.time_units import HOUR_MS

KEEP_WITHIN_MS = 48 * HOUR_MS  # long enough to notice a mistake, and to find the last snapshot before it


class Retention(NamedTuple):
    """The snapshots of a cluster to keep: the newest ones, the newest of each recent UTC period, and all recent ones.

    The meta state stores the fields in this order.
    """

    keep_last: int = 0
    keep_daily: int = 0
    keep_weekly: int = 0
    keep_monthly: int = 0
    keep_yearly: int = 0
    keep_within_ms: int = 0

    @property
    def counts(self) -> tuple[int, ...]:
        """The numbers of snapshots, days, weeks, months and years."""
        return self[:-1]

    def with_default_window(self) -> Retention:
        """Add the rule for recent snapshots to any rule for periods.

        `keep_last` alone stays exact, because the procedure for erasing values relies on it.
        """
        return self._replace(keep_within_ms=KEEP_WITHIN_MS) if any(self.counts[1:]) else self
