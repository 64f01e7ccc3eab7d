"""The decisions of the watchdog and of the readiness check."""

import pytest

from iotdb_cluster.server.processes.supervisor import Watchdog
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
