"""The protocol of inserts, units and deletes holds in random schedules, and fails without any one of its parts."""

from __future__ import annotations

import pytest

from tests.data import protocol_model


@pytest.mark.slow(seconds=13)
def test_no_schedule_breaks_the_protocol() -> None:
    assert protocol_model.run_schedules(1, 300) == []


@pytest.mark.parametrize(
    ("part", "seed"),
    [
        ("floor", 60),
        ("request-ids", 70),
        ("intent-numbers", 490),
        ("retiring", 25),
        ("units-first", 1),
        ("listing", 1),
    ],
)
def test_each_part_is_needed(part: str, seed: int) -> None:
    """`seed` is near one that shows it, so that the test is short; any would do in the end."""
    assert protocol_model.run_schedules(seed, 1_000, part, stop_at=1)
