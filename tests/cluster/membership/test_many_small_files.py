"""A join needs few round trips, however many small files the cluster has."""

from __future__ import annotations

import pytest

from tests.simulator.client import InsertRow
from tests.simulator.nodes import node_name
from tests.support.simulated_cluster import Trial

WEEKS = 600
WEEK_MS = 604_800_000
ROUND_TRIP_MS = 100


def join_ms(weeks: int) -> tuple[float, int]:
    """Return how long a fourth node takes to join a cluster with one point per week, and how many files it gets."""
    with Trial(1, shared_shards_min=0) as trial:
        rows = [InsertRow("root.history.d", week * WEEK_MS, {"s": 1.0}) for week in range(weeks)]
        trial.run(trial.client(1, 60_000).insert_tablets([rows]))
        trial.execute("FLUSH")
        for number in trial.numbers:
            for source, target in ((number, 4), (4, number)):
                delay_ms = ROUND_TRIP_MS / 2
                trial.simulation.network.slow_link(node_name(source), node_name(target), (delay_ms, delay_ms))
        began_ms = trial.world.clock.monotonic_ms()
        trial.add(4)
        trial.until(lambda: len(trial.state().nodes) == 4 and trial.state().change is None, 600_000)
        elapsed_ms = trial.world.clock.monotonic_ms() - began_ms
        trial.numbers.append(4)
        trial.verify()
        return elapsed_ms, len(list(trial.disk(4).files("/data/data")))


@pytest.mark.slow
def test_a_join_needs_far_fewer_round_trips_than_files() -> None:
    base_ms, base_files = join_ms(1)
    history_ms, history_files = join_ms(WEEKS)
    assert history_files - base_files > WEEKS
    assert (history_ms - base_ms) / ROUND_TRIP_MS < (history_files - base_files) / 25
