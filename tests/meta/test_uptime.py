"""The record of outages, while clocks step."""

import pytest

from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.meta.uptime import OUTAGES_MAX, Uptime


def recorded(*times_ms: int) -> Uptime:
    """Return the record of these probes. Those that are more than 10 ms after the previous one follow an outage."""
    uptime = Uptime()
    for now_ms in times_ms:
        uptime = uptime.seen_at(now_ms, now_ms - uptime.seen_ms > 10, remembers_steps=True)
    return uptime


@pytest.mark.parametrize(
    ("times_ms", "outages"),
    [
        ((1000, 1100, 1110, 5, 15, 1150), ((1001, 1100), (1111, 1150))),
        ((1000, 1100, 1110, 500, 5, 1150), ((1001, 1100), (1111, 1150))),
        ((1000, 9000, 1020, 1030, 1100), ((1001, 1020), (1031, 1100))),
        ((1000, 2000, 1020, 1030, 3000), ((1001, 1020), (1031, 3000))),
        ((1000, 1010, 1005, 1015, 1100), ((1016, 1100),)),
    ],
)
def test_a_corrected_clock_makes_an_outage_only_of_unobserved_times(
    times_ms: tuple[int, ...], outages: Intervals
) -> None:
    assert recorded(*times_ms).outages == outages


def test_the_shortest_old_outage_is_forgotten_first() -> None:
    probes = [100 * number + offset for number in range(1, OUTAGES_MAX + 3) for offset in (0, 5)]
    outages = recorded(*sorted([*probes, 415])).outages
    assert (len(outages), outages[2:4]) == (OUTAGES_MAX, ((306, 400), (506, 600)))
