"""The rules that say which snapshots of a backup repository stay."""

from __future__ import annotations

from typing import NamedTuple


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
