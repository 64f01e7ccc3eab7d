"""`iotdb doctor` blames the firewall for a blocked port, but not for a node that has just started."""

from __future__ import annotations

import pytest

from tests.simulator.nodes import META_PORT, node_name
from tests.support import doctor
from tests.support.simulated_cluster import Trial

pytestmark = pytest.mark.slow


def missing_connections(trial: Trial) -> list[str]:
    findings = doctor.findings(trial.send_command(1, "checkup"), trial.send_command(1, "groups"))
    return [finding.what for finding in findings if "firewall" in finding.do]


def test_only_a_connection_that_stays_missing_is_reported() -> None:
    with Trial(1) as trial:
        for away_ms in (5_000, 5_300, 5_600, 5_900):
            trial.crash(3)
            trial.simulation.run_until(away_ms)
            trial.restart(3)
            for _ in range(20):
                assert missing_connections(trial) == []
                trial.simulation.run_until(50)

        trial.simulation.network.block(node_name(2), node_name(3), [META_PORT])
        trial.simulation.run_until(30_000)
        assert any("has no connection to" in what for what in missing_connections(trial))
