"""Replays each transcript of Apache IoTDB through one node of a three-node cluster."""

from pathlib import Path

import pytest

from tests.support import replay
from tests.support.processes import Processes

FILES = sorted((Path(__file__).parent / "transcripts").glob("*.transcript"))
# Only the handwritten 0.12 transcripts are quick.
CASES = [pytest.param(path, marks=() if path.name.startswith("0") else pytest.mark.slow) for path in FILES]


@pytest.mark.parametrize("path", CASES, ids=lambda path: path.stem)
def test_three_node_cluster_matches_iotdb_transcript(cluster: Processes, path: Path) -> None:
    port = cluster.ports[FILES.index(path) % len(cluster.ports)]
    right, wrong = replay.replay("127.0.0.1", port, path)
    assert not wrong, "\n".join(wrong)
    assert right == len(list(replay.cases(path)))
    assert cluster.complaints() == []
