"""Replays a transcript of Apache IoTDB 0.12.5 through every node of clusters of several sizes."""

from pathlib import Path

import pytest

from tests.support import replay
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

TRANSCRIPTS = Path(__file__).parent / "transcripts"
BATTERY = TRANSCRIPTS / "01_seed_battery.transcript"
SIZES = [
    pytest.param({"nodes": 3, "replication": 1}, id="3-nodes-1-replica"),
    pytest.param({"nodes": 3, "replication": 2}, id="3-nodes-2-replicas"),
    pytest.param({"nodes": 3, "replication": 3}, id="3-nodes-3-replicas"),
    pytest.param({"nodes": 1, "replication": 1}, id="1-node"),
]


@pytest.mark.parametrize("cluster", SIZES, indirect=True)
def test_every_node_matches_iotdb_transcript_at_each_cluster_size(cluster: Processes) -> None:
    for port in cluster.ports:
        right, wrong = replay.replay("127.0.0.1", port, BATTERY)
        assert not wrong, "\n".join(wrong)
        assert right == 82
    assert cluster.complaints() == []
