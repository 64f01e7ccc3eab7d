"""`iotdb docs` and `iotdb files`."""

import re
from pathlib import Path

from tests.support.commands import run_iotdb

ROOT = Path(__file__).parents[2]


def test_every_page_that_the_source_names_can_be_shown() -> None:
    source = "".join(path.read_text() for path in (ROOT / "iotdb_cluster").rglob("*.py"))
    pages = set(re.findall(r"\bdocs/[\w/-]+\.md", source))
    assert len(pages) > 10
    for page in pages:
        assert run_iotdb("docs", page).stdout == (ROOT / page).read_text()


def test_pages_are_listed_and_searched() -> None:
    assert re.search(r"^  backup +Backup and restore$", run_iotdb("docs").stdout, re.MULTILINE)
    assert "backup:1: # Backup and restore" in run_iotdb("docs", "--search", "BACKUP AND").stdout
    assert run_iotdb("docs", "backup", "--search", "no such text").returncode == 1
    assert re.search(r"there is no page .* --search", run_iotdb("docs", "bakup").stderr)


def test_a_guessed_name_leads_to_the_page_or_command() -> None:
    assert "similar: materialized-views" in run_iotdb("docs", "materialized").stderr
    assert "similar: backup" in run_iotdb("docs", "bakup").stderr
    assert "`iotdb nodetool restore`" in run_iotdb("restore", "--table", "rooms").stderr


def test_the_list_has_every_page_and_starts_with_the_tutorial() -> None:
    listing = run_iotdb("docs").stdout
    assert listing.startswith("GUIDE\n\nGetting started\n  tutorial ")
    pages = {path.stem for path in (ROOT / "docs").glob("*.md")} - {"README"} | {"design/README"}
    assert sorted(re.findall(r"^  (\S+)", listing, re.MULTILINE)) == sorted(pages)


def test_an_edited_file_is_replaced_only_with_force(tmp_path: Path) -> None:
    edited = tmp_path / "iotdb-engine.properties"
    edited.write_text("web_port=1\n")
    arguments = "files", "iotdb.service", edited.name, "--to", str(tmp_path)
    assert run_iotdb(*arguments).returncode == 1
    assert [path.read_text() for path in tmp_path.iterdir()] == ["web_port=1\n"]
    assert run_iotdb(*arguments, "--force").returncode == 0
    assert edited.read_text() == (ROOT / "conf" / edited.name).read_text()
    assert (tmp_path / "iotdb.service").read_text() == (ROOT / "deploy/iotdb.service").read_text()
