"""Replays the transcripts of Apache IoTDB 0.13.0 and 2.0.1 with the newest Python client.

That client conflicts with the 0.12 client of the test environment, so `replay.py` runs in a separate process and
environment. `since_0_13/differences.txt` lists the accepted differences.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.newest_client import newest_python
from tests.support.processes import ROOT, Processes

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
# The 0.13 transcripts run last, because they leave a template behind.
FILES = sorted((HERE / "since_0_13").glob("*.transcript"), reverse=True)
GENERATED_FILES = [path for path in FILES if path.name.startswith("fuzz")]
TABLE_FILES = sorted((HERE / "tables").glob("*.transcript"))


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("nodes", "words", "files"),
    [
        pytest.param(
            1, ["--flush", "10"], [path for path in FILES if path not in GENERATED_FILES], id="1-node-flushed"
        ),
        pytest.param(1, ["--flush", "10"], GENERATED_FILES, id="1-node-flushed-generated"),
        pytest.param(3, [], FILES, id="3-nodes"),
    ],
)
def test_responses_match_iotdb_0_13_and_2_0_transcripts(
    new_cluster: Callable[..., Processes], nodes: int, words: list[str], files: list[Path]
) -> None:
    with new_cluster(nodes=nodes) as cluster:
        address = f"127.0.0.1:{','.join(map(str, cluster.ports))}"
        process = subprocess.run(
            [newest_python(), "-m", "tests.support.replay", *words, address, *map(str, files)],
            cwd=ROOT, capture_output=True, text=True, timeout=500, check=False,
        )  # fmt: skip
        assert process.returncode == 0, process.stdout + process.stderr
        assert process.stdout.count(".transcript: ") == len(files) > 0
        assert cluster.complaints() == []


@pytest.mark.timeout(600)
def test_table_model_responses_match_iotdb_transcripts(new_cluster: Callable[..., Processes]) -> None:
    """Responses in the table model match the transcripts of Apache IoTDB.

    `make conformance` also replays these transcripts on three nodes.
    """
    with new_cluster(nodes=int(os.environ.get("TABLE_NODES", "1"))) as cluster:
        address = f"127.0.0.1:{','.join(map(str, cluster.ports))}"
        process = subprocess.run(
            [newest_python(), "-m", "tests.support.replay", address, *map(str, TABLE_FILES)],
            cwd=ROOT, capture_output=True, text=True, timeout=500, check=False,
        )  # fmt: skip
        assert process.returncode == 0, process.stdout + process.stderr
        assert process.stdout.count(".transcript: ") == len(TABLE_FILES) > 0
        assert cluster.complaints() == []
