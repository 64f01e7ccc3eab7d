"""The times at which the cluster did not accept rows. They do not count as the silence of a device."""

from __future__ import annotations

import msgspec

from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import Intervals, intersect, unite

OUTAGES_MAX = 512
RECENT_OUTAGES = 64  # are kept however short they are


class Uptime(msgspec.Struct, frozen=True, omit_defaults=True):
    """The `outages` up to `seen_ms`, the last Unix time at which the cluster accepted rows. That is 0 if unknown."""

    seen_ms: int = 0
    outages: Intervals = ()

    def outages_in(self, precision: str) -> Intervals:
        return tuple((from_ms(first, precision), from_ms(last + 1, precision) - 1) for first, last in self.outages)

    def seen_at(self, now_ms: int, was_interrupted: bool) -> Uptime:
        """Return the record after the cluster was seen running. With a `now_ms` of 0, it is empty."""
        if not (now_ms and self.seen_ms):
            return Uptime(now_ms)
        added = ((self.seen_ms + 1, now_ms),) if was_interrupted and now_ms > self.seen_ms else ()
        outages = list(intersect([unite([self.outages, added]), ((INT64_MIN, now_ms),)]))  # a clock may step back
        if len(outages) > OUTAGES_MAX:
            outages.remove(min(outages[:-RECENT_OUTAGES], key=lambda outage: outage[1] - outage[0]))
        return Uptime(now_ms, tuple(outages))
