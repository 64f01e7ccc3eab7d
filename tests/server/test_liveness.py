"""The decisions of the watchdog and of the readiness check."""

import pytest

from iotdb_cluster.server.processes.supervisor import Watchdog
from tests.simulator.nodes import node_name
from tests.support.simulated_cluster import Trial


@pytest.mark.parametrize(
    ("is_working", "is_serving", "checks"),
    [(False, True, 40), (False, False, 40), (True, True, 600), (True, False, None)],
)
def test_watchdog_waits_longer_for_busy_unresponsive_process(
    is_working: bool, is_serving: bool, checks: int | None
) -> None:
    watchdog = Watchdog(20_000)
    for _ in range(2):
        hung = (check for check in range(10_000) if watchdog.is_hung(is_working=is_working, is_serving=is_serving))
        assert next(hung, None) == checks
        watchdog.responded()


@pytest.mark.parametrize(
    ("replication", "after_one_failure"), [(3, ""), (1, "the node cannot reach a quorum of these data groups: 3")]
)
def test_node_is_ready_only_while_it_reaches_all_quorums(replication: int, after_one_failure: str) -> None:
    with Trial(1, replication=replication) as trial:

        def reason() -> str:
            return trial.run(trial.nodes[1].unready_reason(), 2_100)

        assert reason() == ""
        trial.crash(3)
        assert reason() == after_one_failure
        trial.crash(2)
        assert reason() == "the node cannot reach a quorum of the meta group"
        trial.restart(2)
        trial.restart(3)
        trial.until_serving()
        assert reason() == ""


@pytest.mark.parametrize("sync_ms", [1_000, 10**6])
def test_node_stays_ready_while_writes_would_wait_for_an_election(sync_ms: int) -> None:
    """A leader stalls, and the election needs a vote from a node with a slow or a hung disk."""
    with Trial(2, write_timeout_ms=20_000) as trial:  # under some seeds, split votes outlast the timeout
        stalled = trial.leader(1)
        healthy, slow = (number for number in trial.numbers if number != stalled)

        def is_ready() -> bool:
            trial.simulation.run_until(500)
            return not trial.run(trial.nodes[healthy].unready_reason(), 2_100)

        assert is_ready()
        trial.simulation.set_pace(node_name(slow), (sync_ms, sync_ms))
        trial.simulation.pause(node_name(stalled))
        began_ms = trial.simulation.now_ms
        while trial.simulation.now_ms < began_ms + 19_000:
            assert is_ready()
        trial.simulation.run_until(4_000)
        assert is_ready() == (sync_ms < 20_000)
        trial.simulation.set_pace(node_name(slow), None)
        trial.simulation.resume(node_name(stalled))
