"""Lists of devices as people and spreadsheets save them."""

from __future__ import annotations

from pathlib import Path

import openpyxl
import pytest

from tests.support.commands import run_iotdb

DRY_RUN = ("accounts", "create", "--role", "devices", "-o", "unused.csv", "--dry-run")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("007\nKühl2", ""),
        ("Device ID\r\n 007 \r\n\r\nKühl2\xa0\r\n007\r\n", ""),
        (";007;\r;Kühl2;\r;;\r", ""),
        (
            'sep=;\nFleet, north;\n\nsite;Zähler\na,b,c,d,e,f,g;="007"\nsite;Zähler\n"b;\nc";"Kühl2"\n',
            "--column zähler",
        ),
        ("unit\tnote\n007\n\tspare\nKühl2\tx\n", "--column unit"),
    ],
)
def test_names_are_read_exactly(tmp_path: Path, text: str, options: str, encoding: str) -> None:
    (tmp_path / "list").write_bytes(text.encode(encoding))
    options += "" if encoding.startswith("utf-8") else f" --encoding {encoding}"
    assert run_iotdb(*DRY_RUN, tmp_path / "list", *options.split()).stdout == "007\nKühl2\n"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "it is empty"),
        ("unit\n", "no names"),
        ("site;unit\na;b\n", "--column; line 1 has 'site', 'unit'"),
        ("Zähler\nm1\nm2\n", "may be a header"),
        ("m1\n3.52099E+14\n", "line 2: a spreadsheet has replaced"),
        ("m1\n-\n", "line 2: the name '-' has no letter"),
        ('m1\n"m2\nm3\n', "check its quotes"),
    ],
)
def test_unclear_lists_are_refused(text: str, message: str) -> None:
    done = run_iotdb(*DRY_RUN, "-", stdin=text)
    assert done.returncode == 1
    assert message in done.stderr


def test_a_file_of_secrets_must_be_utf8(tmp_path: Path) -> None:
    (tmp_path / "secrets.csv").write_text("user,secret\nKühl2,x\n", encoding="cp1252")
    done = run_iotdb("accounts", "revoke", "--keep", tmp_path / "secrets.csv")
    assert done.returncode == 1
    assert "secrets.csv: line 2: the text is not UTF-8; save it as UTF-8" in done.stderr


def test_a_workbook_keeps_long_numbers_and_leading_zeros(tmp_path: Path) -> None:
    workbook = openpyxl.Workbook()
    for value in "serial", 7, 352099001761481:
        workbook.active.append([value])
    workbook.active["A2"].number_format = "000"
    workbook.save(tmp_path / "list.xlsx")
    assert run_iotdb(*DRY_RUN, tmp_path / "list.xlsx").stdout == "007\n352099001761481\n"


@pytest.mark.parametrize(
    ("name", "message"), [("Total", "unlike the others"), ("m1", "repeats 'm1'"), ("Ku\u0308hl3", "separate accent")]
)
def test_doubtful_names_get_a_warning(name: str, message: str) -> None:
    done = run_iotdb(*DRY_RUN, "-", stdin=f"m1\nm2\n{name}\n")
    assert done.returncode == 0
    assert message in done.stderr
