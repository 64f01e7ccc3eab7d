"""The pauses between retries."""

from random import Random

import pytest

from iotdb_cluster.common.backoff import Backoff


@pytest.mark.parametrize(("failures", "limit_ms"), [(0, 0), (1, 20), (2, 40), (3, 80), (4, 100), (10**6, 100)])
def test_pauses_cover_the_upper_half_of_a_doubling_limit(failures: int, limit_ms: int) -> None:
    random = Random(1)
    pauses = [Backoff(first_ms=20, longest_ms=100).pause_ms(failures, random) for _ in range(200)]
    assert 0.5 * limit_ms <= min(pauses) <= 0.55 * limit_ms
    assert 0.95 * limit_ms <= max(pauses) <= limit_ms
