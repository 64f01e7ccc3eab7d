"""Group commit on a single simulated node."""

from tests.coordinator.write.test_group_commit import log_batches, write_concurrently
from tests.support.simulated_cluster import Trial


def test_a_single_node_gathers_the_rows_of_its_clients() -> None:
    with Trial(30, nodes=1, replication=1) as trial:
        trial.simulation.network.faults.delay_ms = (0.05, 0.1)  # clients return sooner than a sync takes
        trial.run(write_concurrently(trial, 1))
        rows, before = 20, log_batches(trial)
        trial.run(write_concurrently(trial, rows))
        assert (log_batches(trial) - before) / rows < 1.6  # alternating rounds would need two syncs for each turn
