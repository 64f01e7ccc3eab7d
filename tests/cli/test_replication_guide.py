"""Runs the commands of docs/replication.md in order, with separate ports and data."""

import re
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.guides import ROOT, GuideShell
from tests.support.processes import free_offset

PAGE = (ROOT / "docs" / "replication.md").read_text()


class SitesShell(GuideShell):
    """Gives each of the page's three servers, whose ports are 100 apart, a free offset."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 0)
        offsets = {documented: free_offset() for documented in (0, 100, 200)}
        self._replacements = {
            f"--port-offset {documented}": f"--port-offset {free}" for documented, free in offsets.items()
        }
        self._replacements["start --data center"] = f"start --data center --port-offset {offsets[0]}"
        for port in (18_080, 31_999, 55_560):
            self._replacements |= {str(port + documented): str(port + free) for documented, free in offsets.items()}

    def translate(self, line: str) -> str:
        line = re.sub("|".join(self._replacements), lambda match: self._replacements[match[0]], line)
        return re.sub(r"^iotdb ", f"{ROOT}/sbin/iotdb ", line)


def rows_of(output: str) -> list[str]:
    """Return the rows and headings of the tables in the shell's output, with spaces between their cells."""
    return [" ".join(line.replace("|", " ").split()) for line in output.splitlines() if line.startswith("|")]


@pytest.mark.slow
def test_replication_guide_commands_run_as_written(tmp_path: Path) -> None:
    with closing(SitesShell(tmp_path)) as shell:
        outputs = shell.run_page("replication.md")
    assert rows_of(outputs["A chart by site"])[:3] == rows_of(PAGE.partition("## Is the center")[0])
    assert re.findall("CURRENT|REPAIRED|EQUAL", outputs["Is the center complete?"]) == ["CURRENT"] * 3 + [
        "REPAIRED",
        "EQUAL",
    ]
    assert re.search(r"(?s)the center holds the deletes.*HELD.*held_deletes\W+3\b", outputs["Held deletes"])
    verified = dict(zip(*(row.split() for row in rows_of(outputs["TLS"])[:2]), strict=False))
    assert [verified[name] for name in ("result", "repaired", "surplus", "kept")] == ["DIFFERENT", "0", "0", "1"]
    last_rows = {
        "An outage": "5 29.0",
        "Held deletes": "3",
        "Fetching rows back": "3",
        "A replaced edge": "6",
        "A restored edge": "7",
        "Sending only aggregates": "south 2.5",
    }
    assert {section: rows_of(outputs[section])[-1] for section in last_rows} == last_rows


def test_replication_reference_quotes_real_messages() -> None:
    quoted = re.findall(r'^\| "([^"]+)"', (ROOT / "docs" / "replication-reference.md").read_text(), re.MULTILINE)
    source = "".join(path.read_text() for path in (ROOT / "iotdb_cluster").rglob("*link*/*.py"))
    source += "".join(path.read_text() for path in (ROOT / "iotdb_cluster").rglob("link_*.py"))
    assert len(quoted) > 10
    assert not [text for text in quoted if text not in source]
