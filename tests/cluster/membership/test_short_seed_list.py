"""Restarts of members whose seed list has only `host:meta_port`, before any checkpoint has the members' addresses."""

from dataclasses import replace

import pytest

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.membership.known_nodes import KnownNodes
from iotdb_cluster.meta import META_GROUP
from tests.support.simulated_cluster import Trial


class ShortSeeds(Trial):
    def settings(self, number: int) -> Settings:
        settings = super().settings(number)
        return replace(settings, seeds=tuple(seed._replace(data_port=0, client_port=0) for seed in settings.seeds))

    def restart_leader(self) -> int:
        """Restart the meta leader. Its successor tells it of no committed entry until it has responded."""
        leader = self.nodes[1].context.driver.leader_node(META_GROUP)
        self.crash_and_restart(leader, 3_000)
        return leader


def test_a_restarted_member_takes_the_addresses_from_its_log() -> None:
    with ShortSeeds(1, nodes=3) as trial:
        number = trial.restart_leader()
        trial.until(lambda: number in trial.nodes and trial.nodes[number].built)
        assert trial.nodes[number].context.addresses == {node: trial.settings(node).address for node in (1, 2, 3)}
        trial.until(lambda: trial.nodes[number].serving, 10_000)


def test_a_member_whose_log_lacks_the_addresses_asks_the_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(KnownNodes, "recall", lambda *_: None)  # as after a crash before it got the first entry
    with ShortSeeds(2, nodes=3) as trial:
        number = trial.restart_leader()
        trial.until(lambda: number in trial.nodes and trial.nodes[number].serving, 10_000)
