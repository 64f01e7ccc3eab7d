"""The protocol for inserts and deletes is correct in random schedules, and fails if a safeguard is disabled."""

from __future__ import annotations

import pytest

from tests.data import protocol_model


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", [1, 101, 201])
def test_inserts_and_deletes_stay_consistent_under_random_message_schedules(first_seed: int) -> None:
    assert protocol_model.run_schedules(first_seed, 100) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "seed"),
    [
        ("floor", 60),
        ("request-ids", 70),
        ("intent-numbers", 490),
        ("retiring", 25),
        ("shards-first", 1),
        ("listing", 1),
    ],
)
def test_protocol_model_fails_if_a_safeguard_is_disabled(part: str, seed: int) -> None:
    """The protocol model finds a violation when a safeguard is disabled.

    `seed` is close to a failing seed, only to keep the test short.
    """
    assert protocol_model.run_schedules(seed, 1_000, part, stop_at=1)
