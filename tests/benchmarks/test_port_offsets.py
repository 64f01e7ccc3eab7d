"""The port offsets that the harness assigns to clusters."""

import subprocess
import sys

from bench.harness.processes import ROOT, free_offset

COMPETITOR = """
from bench.harness import processes
processes.OFFSETS, processes.PORTS_S_MAX = [{offset}], 0.5
processes.free_offset()
"""


def test_another_process_cannot_reserve_an_offset_whose_cluster_has_not_started() -> None:
    program = COMPETITOR.format(offset=free_offset())
    run = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)
    assert "no offset had all its ports free" in run.stderr
