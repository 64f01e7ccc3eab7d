"""Runs the commands of docs/recovery.md in order, with separate ports and data."""

import re
from contextlib import closing

import pytest

from tests.support.guides import GuideShell
from tests.support.processes import free_offset

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def outputs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The output of the page's commands, by section."""
    with closing(GuideShell(tmp_path_factory.mktemp("recovery"), free_offset())) as shell:
        return shell.run_page("recovery.md")


def test_the_first_backup_says_that_it_created_the_repository(outputs: dict[str, str]) -> None:
    assert "created a new repository in" in outputs["# Recovery"]
    assert "created" not in outputs["A damaged backup"]


def test_a_delete_is_undone_and_the_rows_of_a_final_one_are_copied_back(outputs: dict[str, str]) -> None:
    output = outputs["A wrong DELETE or DROP"]
    assert re.findall(r"(\d+) rows deleted.*UNDO (\d) reverts", output) == [("3", "1"), ("3", "2")]
    assert "Statement 1 is undone" in output
    assert "merged 3 points into grid.meters" in output


def test_a_wrong_ttl_is_listed_and_corrected(outputs: dict[str, str]) -> None:
    output = outputs["A wrong TTL"]
    assert "(100 ms) are hidden now, and will be erased in 24 h" in output
    assert "grid.meters: the grace period of a new or shorter TTL ends in 24 h" in output
    assert re.search(r"kept\W+3\b", output)
    assert "step of the clock" not in outputs["A wrong clock"]


def test_the_grace_period_is_ended_for_a_full_disk(outputs: dict[str, str]) -> None:
    assert "grid.meters: the grace period of a new or shorter TTL has ended" in outputs["A full disk"]


def test_a_damaged_backup_is_salvaged_and_repaired(outputs: dict[str, str]) -> None:
    output = outputs["A damaged backup"]
    missing = re.findall(r"^missing: (grid.meters: rows from 2025-01-\S+Z to 2025-01-\S+Z)", output, re.MULTILINE)
    assert len(missing) == 2
    assert missing[0] == missing[1]
    assert re.search(r"restored rescued.meters, 1 series, [12] table rows, .* matches the backup: NO", output)
    assert output.endswith("all intact\n")


def test_a_frozen_window_is_recomputed(outputs: dict[str, str]) -> None:
    output = outputs["A stuck view"]
    assert "Rows added or changed: 1. Windows before 2025-01-1" in output
    assert re.search(r"\b43\.0\b", output)
    assert "CURRENT" in output


def test_a_lost_cluster_is_restored(outputs: dict[str, str]) -> None:
    assert re.search(r"restored \d databases, .* matches the backup: yes", outputs["A lost cluster"])
