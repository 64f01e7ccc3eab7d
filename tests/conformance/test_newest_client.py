"""What a real 0.13.0 and a real 2.0.1 answered, through the calls that the newest Python client makes.

Its generated code is another than that of the client of 0.12 in the environment of the tests, so `replay.py` runs in a
process of its own, with that code in front. `later/differences.txt` lists the answers that are not as written.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

HERE = Path(__file__).parent
# Those of 0.13 come last: they leave a template.
FILES = sorted((HERE / "later").glob("*.transcript"), reverse=True)
TABLE_FILES = sorted((HERE / "tables").glob("*.transcript"))
CLIENT = HERE.parents[1] / "requirements" / "newest-client.txt"
INSTALL = [sys.executable, "-m", "pip", "install", "-q", "--disable-pip-version-check", "--no-deps", "--target"]


@pytest.fixture(scope="module")
def newest(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the newest Python client, without what only its data frames need."""
    directory = tmp_path_factory.mktemp("newest")
    wanted = next(line for line in CLIENT.read_text().splitlines() if line.startswith("apache-iotdb=="))
    subprocess.run([*INSTALL, str(directory), wanted], check=True, timeout=120)
    return directory


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("nodes", "words"), [(1, ["--flush", "10"]), (3, [])], ids=["1-node-flushed", "3-nodes"])
def test_every_answer_is_the_one_wanted(
    new_cluster: Callable[..., Any], newest: Path, nodes: int, words: list[str]
) -> None:
    with new_cluster(nodes=nodes) as cluster:
        address = f"127.0.0.1:{','.join(map(str, cluster.ports))}"
        ran = subprocess.run(
            [sys.executable, str(HERE / "replay.py"), *words, address, *map(str, FILES)],
            env={**os.environ, "PYTHONPATH": str(newest)}, capture_output=True, text=True, timeout=500, check=False,
        )  # fmt: skip
        assert ran.returncode == 0, ran.stdout + ran.stderr
        assert ran.stdout.count(".transcript: ") == len(FILES)
        assert cluster.complaints() == []


@pytest.mark.timeout(600)
def test_table_transcripts(new_cluster: Callable[..., Any], newest: Path) -> None:
    """`make conformance` also replays them on three nodes."""
    with new_cluster(nodes=int(os.environ.get("TABLE_NODES", "1"))) as cluster:
        address = f"127.0.0.1:{','.join(map(str, cluster.ports))}"
        ran = subprocess.run(
            [sys.executable, str(HERE / "replay.py"), address, *map(str, TABLE_FILES)],
            env={**os.environ, "PYTHONPATH": str(newest)}, capture_output=True, text=True, timeout=500, check=False,
        )  # fmt: skip
        assert ran.returncode == 0, ran.stdout + ran.stderr
        assert ran.stdout.count(".transcript: ") == len(TABLE_FILES) > 0
        assert cluster.complaints() == []
