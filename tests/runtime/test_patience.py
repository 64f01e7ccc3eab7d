"""Which waiting requests count as late, given the ages at which other clients have left."""

import pytest

from iotdb_cluster.runtime.patience import REMEMBERED_MS, Patience


@pytest.mark.parametrize(
    ("departures_ms", "since_ms", "late_ages_s"),
    [
        ([5_000, 5_020], 0, [4, 5]),
        ([5_000, 5_020, 9_000, 9_010], 0, [4, 5, 8, 9]),
        ([5_000], 0, []),
        ([*range(1_000, 30_000, 1_000)], 0, []),
        ([5_000, 5_020], REMEMBERED_MS, []),
    ],
    ids=["one timeout", "two timeouts", "one departure", "scattered departures", "long ago"],
)
def test_a_request_is_late_only_shortly_before_an_age_at_which_many_clients_leave(
    departures_ms: list[int], since_ms: int, late_ages_s: list[int]
) -> None:
    now_ms = 0
    patience = Patience(lambda: now_ms)
    patience.record_duration(1_000)
    for age_ms in departures_ms:
        patience.record_departure(age_ms)
    now_ms += since_ms
    is_late = patience.lateness_test()
    assert [age_s for age_s in range(40) if is_late(now_ms - 1_000 * age_s)] == late_ages_s
