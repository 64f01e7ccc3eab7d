"""What a real 0.13.0 and a real 2.0.1 answered, through the calls that the newest Python client makes.

Its generated code is another than that of the client of 0.12 in the environment of the tests, so `replay.py` runs in a
process of its own, in that environment. `since_0_13/differences.txt` lists the answers that are not as written.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.newest_client import newest_python
from tests.support.processes import ROOT, Processes

pytestmark = pytest.mark.slow(seconds=140)

HERE = Path(__file__).parent
# Those of 0.13 come last: they leave a template.
FILES = sorted((HERE / "since_0_13").glob("*.transcript"), reverse=True)
TABLE_FILES = sorted((HERE / "tables").glob("*.transcript"))


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("nodes", "words"), [(1, ["--flush", "10"]), (3, [])], ids=["1-node-flushed", "3-nodes"])
def test_every_answer_is_the_one_wanted(new_cluster: Callable[..., Processes], nodes: int, words: list[str]) -> None:
    with new_cluster(nodes=nodes) as cluster:
        address = f"127.0.0.1:{','.join(map(str, cluster.ports))}"
        ran = subprocess.run(
            [newest_python(), "-m", "tests.support.replay", *words, address, *map(str, FILES)],
            cwd=ROOT, capture_output=True, text=True, timeout=500, check=False,
        )  # fmt: skip
        assert ran.returncode == 0, ran.stdout + ran.stderr
        assert ran.stdout.count(".transcript: ") == len(FILES)
        assert cluster.complaints() == []


@pytest.mark.timeout(600)
def test_table_transcripts(new_cluster: Callable[..., Processes]) -> None:
    """`make conformance` also replays them on three nodes."""
    with new_cluster(nodes=int(os.environ.get("TABLE_NODES", "1"))) as cluster:
        address = f"127.0.0.1:{','.join(map(str, cluster.ports))}"
        ran = subprocess.run(
            [newest_python(), "-m", "tests.support.replay", address, *map(str, TABLE_FILES)],
            cwd=ROOT, capture_output=True, text=True, timeout=500, check=False,
        )  # fmt: skip
        assert ran.returncode == 0, ran.stdout + ran.stderr
        assert ran.stdout.count(".transcript: ") == len(TABLE_FILES) > 0
        assert cluster.complaints() == []
