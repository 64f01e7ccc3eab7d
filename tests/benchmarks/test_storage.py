"""Runs the storage benchmarks at a small size, at which they check results but not speed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("name", ["read", "late", "open", "schema", "sparse"])
def test_small_storage_benchmark_passes_its_correctness_checks(name: str) -> None:
    run = subprocess.run(
        [sys.executable, "-m", f"bench.storage.{name}", "--small"],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    result = json.loads(run.stdout.splitlines()[-1])
    assert result["target"] == ("storage_thin" if name == "sparse" else f"storage_{name}")
    assert result["ok"] is True
    assert result["missed"] == []
