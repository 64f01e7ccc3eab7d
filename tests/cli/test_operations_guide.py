"""Runs the commands of docs/operations.md in order, with separate ports and data."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.support.guides import GuideShell
from tests.support.processes import free_offset

pytestmark = pytest.mark.slow


def test_operations_guide_commands_run_as_written(tmp_path: Path) -> None:
    with closing(GuideShell(tmp_path, free_offset())) as shell:
        outputs = shell.run_page("operations.md")
    assert len(outputs) >= 10
    everything = "\n".join(outputs.values())
    assert everything.count("has joined and received its data") == 1
    assert "node 4 (" in everything
    assert "is successfully removed" in everything
    assert "content matches the backup: yes" in everything
    assert " NO " not in everything  # digests
