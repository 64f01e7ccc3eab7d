"""A node that has caught up from a snapshot does not read through what it cached about its former replica."""

from __future__ import annotations

import pytest

from iotdb_cluster.common.limits import KIB
from tests.simulator.nodes import PARTITION_MS, node_name
from tests.support.simulated_cluster import Trial

SERIES = "root.db.d.s"


@pytest.mark.slow
def test_a_cached_match_does_not_hide_partitions_that_came_with_a_snapshot() -> None:
    with Trial(1, log_bytes_max=256 * KIB) as trial:
        trial.run(trial.written.insert(trial.client(1), SERIES, 0, 1.5))
        state = trial.state()
        group, _ = state.owner_of_slot(state.slot_map.schema_slot_of("root.db"))
        trial.until(lambda: all(trial.leader(number) == number for number in trial.numbers))
        lagging = next(number for number in trial.numbers if number not in (trial.leader(0), group.id))
        reader, writer = trial.client(lagging), trial.client(group.id)
        for _ in range(5):  # the fast path gives up at random
            assert trial.run(reader.points(SERIES)) == {0: 1.5}
        replaced = trial.machines(lagging)[group.id].data
        network = trial.simulation.network
        network.partition([node_name(lagging)], [node_name(number) for number in trial.numbers if number != lagging])
        for offset in range(1, 301):
            trial.run(trial.written.insert(writer, SERIES, PARTITION_MS + offset, 1.5))
            if offset % 100 == 0:
                trial.simulation.run_until(4_000)
        network.drop_connections(node_name(lagging))
        network.heal()
        reader = trial.client(lagging)
        trial.until(lambda: trial.machines(lagging)[group.id].data is not replaced)
        for _ in range(10):
            assert trial.run(reader.points(SERIES)) == trial.written.acknowledged[SERIES]
