"""CSV strings that a spreadsheet would run are escaped, in export and in the console, and import reverses that."""

import csv
import io
import json
import shutil
import subprocess
from collections.abc import Callable
from itertools import product
from pathlib import Path

import pyarrow as pa
import pytest

from iotdb_cluster.cli.import_export.files.formulas import escape_formulas, unescape_formulas
from tests.cli.import_export.offline_import import ImportedData

STATIC = Path(__file__).parents[3] / "iotdb_cluster" / "server" / "http" / "console" / "static"
FORMULAS = [
    *("=1+1", "@SUM(A1)", "+A1", "-A1", "-2+3", "-1*2", "+cmd|' /C calc'!A0", "-1+cmd|x", "-5 a|b!c", "-SUM(1,2)"),
    *("\t=1", "\r=1", " =1", "＝1", "'=1", "''@x", '=HYPERLINK("x","y")', "-5\n=1"),
]
ORDINARY = ["-5 °C", "-5", "+1.5e-3", "+49 30 1234", "-2 m/s (gusts)", "-", "--", "a=b", "'quoted'", "'-5", "", "x@y.z"]
COMBINATIONS = ["".join(parts) for parts in product(["", "'", "=", "-", " ", "5", "°", "\n", "("], repeat=4)]


def test_formulas_are_escaped_and_ordinary_text_is_not() -> None:
    escaped, count = escape_formulas(pa.array([*FORMULAS, *ORDINARY, None]))
    assert escaped.to_pylist() == [*(f"'{text}" for text in FORMULAS), *ORDINARY, None]
    assert count == len(FORMULAS)


def test_formula_escaping_round_trips() -> None:
    strings = [*FORMULAS, *ORDINARY, *COMBINATIONS]
    assert unescape_formulas(escape_formulas(pa.array(strings))[0]).to_pylist() == strings


def test_import_unescapes_formulas_only_in_csv_with_escaping_enabled(load: Callable[..., ImportedData]) -> None:
    content = "time,note\n2024-01-01,'=1+1\n2024-01-02,'tis\n"
    assert load(content).values == {"root.f.note": ["=1+1", "'tis"]}
    assert load(content, formula_escape=False).values == {"root.f.note": ["'=1+1", "'tis"]}
    assert load('{"time":"2024-01-01","note":"\'=1+1"}\n').values == {"root.f.note": ["'=1+1"]}


def _node() -> str:
    """Return the path of Node.js, falling back on the copy that Playwright includes."""
    playwright = pytest.importorskip("playwright")
    return shutil.which("node") or str(Path(playwright.__file__).parent / "driver" / "node")


def test_console_csv_escapes_formulas_like_export(load: Callable[..., ImportedData], tmp_path: Path) -> None:
    strings = [*FORMULAS, *ORDINARY, " lead", "null", "N/A", "a\\,b", *COMBINATIONS]
    for module in STATIC.glob("*.js"):
        shutil.copy(module, tmp_path)
    (tmp_path / "package.json").write_text('{"type": "module"}')
    (tmp_path / "main.js").write_text(
        f'import {{ csv }} from "./save.js"; const strings = {json.dumps(strings)};'
        "const columns = [strings.map((_, row) => row), strings, strings.map(() => -5)];"
        'process.stdout.write(csv(["Time", "root.f.s", "root.f.n"], columns) + csv(["=name"], []));'
    )
    output = subprocess.run([_node(), "main.js"], cwd=tmp_path, capture_output=True, check=True, timeout=60).stdout
    *rows, header = list(csv.reader(io.StringIO(output.decode(), newline="")))[1:]
    assert header == ["'=name"]
    assert [row[1:] for row in rows] == [[text, "-5"] for text in escape_formulas(pa.array(strings))[0].to_pylist()]
    assert load(output.removesuffix(b"'=name\n")).values["root.f.s"] == strings
