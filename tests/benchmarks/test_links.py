"""Each part of the benchmark of links runs at a tiny size, and finds all rows at the center. Speed is not checked."""

import json
import subprocess
import sys

import pytest

from bench.harness.processes import ROOT
from bench.links.__main__ import PARTS


@pytest.mark.slow
@pytest.mark.parametrize("part", PARTS)
def test_links_benchmark_finds_all_rows_at_the_center(part: str) -> None:
    sizes = ["--devices=20", "--sites=3", "--seconds=2", "--scale=0.005", "--shapes", "exceptions"]
    command = [sys.executable, "-m", "bench.links", "--parts", part, *sizes]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    assert json.loads(run.stdout.splitlines()[-1])["figures"]
