"""The times at which the cluster did not accept rows. They do not count as the silence of a device."""

from __future__ import annotations

import msgspec

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import Intervals, intersect, unite

OUTAGES_MAX = 512
RECENT_OUTAGES = 64  # are kept however short they are


class Uptime(msgspec.Struct, frozen=True, omit_defaults=True):
    """The `outages` up to `seen_ms`, the last Unix time at which the cluster accepted rows. That is 0 if unknown.

    If the clocks were set back from `reached_ms`, the `later_outages` up to that time wait for their correction.
    """

    seen_ms: int = 0
    outages: Intervals = ()
    reached_ms: int = 0
    later_outages: Intervals = ()

    def outages_in(self, precision: str) -> Intervals:
        return tuple((from_ms(first, precision), from_ms(last + 1, precision) - 1) for first, last in self.outages)

    def seen_at(self, now_ms: int, was_interrupted: bool, *, remembers_steps: bool) -> Uptime:
        """Return the record after the cluster was seen running. With a `now_ms` of 0, it is empty."""
        if not (now_ms and self.seen_ms):
            return Uptime(now_ms)
        added: Intervals = ((self.seen_ms + 1, now_ms),) if was_interrupted and now_ms > self.seen_ms else ()
        if 0 < self.reached_ms <= now_ms:  # the times that the clocks skip have been observed before
            added = intersect([added, unite([self.later_outages, ((self.reached_ms + 1, INT64_MAX),)])])
        known = unite([self.outages, added])
        outages = _limited(intersect([known, ((INT64_MIN, now_ms),)]))
        reached_ms = max(self.reached_ms, self.seen_ms)
        if now_ms >= reached_ms or not remembers_steps:
            return Uptime(now_ms, outages)
        later = intersect([unite([known, self.later_outages]), ((now_ms + 1, INT64_MAX),)])
        return Uptime(now_ms, outages, reached_ms, _limited(later))


def _limited(outages: Intervals) -> Intervals:
    """Forget the shortest old outages if there are too many."""
    surplus = sorted(outages[:-RECENT_OUTAGES], key=lambda outage: outage[1] - outage[0])
    return tuple(sorted({*outages} - {*surplus[: max(0, len(outages) - OUTAGES_MAX)]}))
