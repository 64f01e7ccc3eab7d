"""A file of rejected rows has no formulas, gives the original values back, and is as private as its input."""

import csv
import json
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import openpyxl
import pyarrow as pa
import pyarrow.parquet
import pytest

from iotdb_cluster.cli.import_export.files.column_input import column_inputs
from iotdb_cluster.cli.import_export.files.inputs import expand_sources
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.plan import no_existing_series
from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter, InputScan
from iotdb_cluster.cli.import_export.importer import RejectedRowWriter
from iotdb_cluster.common.value_types import ClientType
from tests.cli.import_export.offline_import import load_files

NOTES = ["=SUM(A1:A9)", "@ops", "-A1", "+cmd|'x'!A0", "'=2", "''@a", '=T("a,b;c")', "'tis", "-5 °C", "plain", "＝3"]
HEADER = ["time", "=note", "low", "count"]
ROWS = [[f"2025-02-{day + 1:02}T00:00Z", note, "-inf", "=bad"] for day, note in enumerate(NOTES)]
TYPES = {"=note": ClientType.TEXT, "low": ClientType.DOUBLE, "count": ClientType.INT32}


def write_csv(path: Path, separator: str = ",") -> None:
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file, delimiter=separator).writerows([HEADER, *ROWS])


def write_workbook(path: Path) -> None:
    book = openpyxl.Workbook()
    for row in (HEADER, *ROWS):
        book.active.append(row)
    for cell in (cell for row in book.active for cell in row):
        cell.data_type = "s"
    book.save(path)


def write_copy_text(path: Path) -> None:
    rows = "".join("\t".join([*row, r"\N"]) + "\n" for row in ROWS)
    path.write_text("\t".join([*HEADER, "none"]) + "\n" + rows)


RECORDS = [dict(zip(HEADER, row, strict=True)) for row in ROWS]
WRITERS: dict[str, tuple[Callable[[Path], object], str]] = {
    "f.csv": (write_csv, ","),
    "f.txt": (lambda path: write_csv(path, ";"), ";"),
    "f.xlsx": (write_workbook, ","),
    "f.json": (lambda path: path.write_text("\n".join(map(json.dumps, RECORDS))), ","),
    "f.parquet": (lambda path: pyarrow.parquet.write_table(pa.Table.from_pylist(RECORDS), path), ","),
    "f.tsv": (write_copy_text, "\t"),
}


def reject_rows(
    path: Path, *, append: bool = False, formula_escape: bool = True, types: dict[str, ClientType] = TYPES
) -> RejectedRowWriter:
    options = Options(types=types, formula_escape=formula_escape)
    (planned,) = column_inputs(expand_sources([str(path)], None), options, ImportReporter(print), no_existing_series)
    with closing(RejectedRowWriter(planned, None, append=append)) as writer:
        for batch in planned.batches(InputScan()):
            writer.add(batch.refused)
    return writer


@pytest.mark.parametrize("name", WRITERS)
def test_rejected_rows_have_no_formulas_and_keep_their_values(name: str, tmp_path: Path) -> None:
    write, separator = WRITERS[name]
    write(tmp_path / name)
    failed = reject_rows(tmp_path / name).path
    with failed.open(newline="", encoding="utf-8") as file:
        cells = [cell for row in csv.reader(file, delimiter=separator) for cell in row]
    assert {cell for cell in cells if cell.startswith(tuple("=+-@＝"))} == {"-5 °C"}
    assert reject_rows(failed).path.read_text() == failed.read_text()

    as_text = Options(types=TYPES | {"count": ClientType.TEXT})
    original = load_files([tmp_path / name], as_text)
    assert load_files([failed], as_text).points == original.points
    assert original.values["root.f.low"] == [float("-inf")] * len(NOTES)
    assert original.values["root.f.count"] == ["=bad"] * len(NOTES)


@pytest.mark.parametrize("note", ['"=A1*2"', '"@ops', '""-A1', ' "+A1" x', '"plain"', '"a" or "b"'])
def test_a_quote_in_copy_text_hides_no_formula_and_is_kept(note: str, tmp_path: Path) -> None:
    stored, rejected = "2025-02-01T00:00Z\t\\N\t1\n", f"2025-02-02T00:00Z\t{note}\tbad\n"
    (tmp_path / "f.tsv").write_text(f"time\t=note\tcount\n{stored}{rejected}")
    failed = reject_rows(tmp_path / "f.tsv", types={"count": ClientType.INT32}).path
    with failed.open(newline="", encoding="utf-8") as file:
        _, (_, shown, count) = csv.reader(file, delimiter="\t", skipinitialspace=True)
    assert (shown[0], count) == ("\\", "bad")
    assert reject_rows(failed, types={"count": ClientType.INT32}).path.read_text() == failed.read_text()
    assert sorted(load_files([failed], Options()).values.values()) == [[note], ["bad"]]


def test_rows_are_verbatim_without_the_escape(tmp_path: Path) -> None:
    write_csv(tmp_path / "f.csv")
    assert reject_rows(tmp_path / "f.csv", formula_escape=False).path.read_text() == (tmp_path / "f.csv").read_text()


@pytest.mark.parametrize("append", [False, True])
@pytest.mark.parametrize(("mode", "expected"), [(0o600, 0o600), (0o400, 0o600), (0o640, 0o640), (0o755, 0o644)])
def test_the_files_get_the_mode_of_the_input(mode: int, expected: int, append: bool, tmp_path: Path) -> None:
    write_csv(tmp_path / "f.csv")
    (tmp_path / "f.csv").chmod(mode)
    (tmp_path / "f.csv.failed").touch()
    (tmp_path / "f.csv.failed").chmod(0o666)
    writer = reject_rows(tmp_path / "f.csv", append=append)
    assert [path.stat().st_mode & 0o777 for path in (writer.path, writer.reasons_path)] == [expected] * 2


def test_rows_from_a_private_folder_stay_private_and_replace_a_link(tmp_path: Path) -> None:
    (tmp_path / "private").mkdir(0o700)
    write_csv(tmp_path / "private" / "f.csv")
    (tmp_path / "private" / "f.csv").chmod(0o644)
    (tmp_path / "f.csv").symlink_to(tmp_path / "private" / "f.csv")
    (tmp_path / "other").write_text("unchanged")
    (tmp_path / "f.csv.failed").symlink_to(tmp_path / "other")
    assert os.lstat(reject_rows(tmp_path / "f.csv").path).st_mode == 0o100600
    assert (tmp_path / "other").read_text() == "unchanged"


@pytest.mark.parametrize("data_type", [ClientType.INT32, ClientType.INT64, ClientType.DOUBLE])
def test_a_word_among_numbers_is_rejected_and_not_counted_as_empty(data_type: ClientType, tmp_path: Path) -> None:
    (tmp_path / "f.csv").write_text("time,n\n2025-02-01T00:00Z,4\n2025-02-02T00:00Z,four\n2025-02-03T00:00Z,n/a\n")
    counts = load_files([tmp_path / "f.csv"], Options(types={"n": data_type})).counts
    assert (counts.stored, counts.rejected, counts.empty) == (1, 1, 1)


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16"])
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("f.csv", "time,note\n2024-01-01,Öl\n2024-x1-02,Tür\n"),
        ("f.lp", 'm note="Öl" 1700000000\nm note="Tür" 17000x0001\n'),
    ],
)
def test_rejected_rows_keep_the_encoding_of_their_file(db, name: str, text: str, encoding: str) -> None:
    Path(name).write_text(text, encoding)
    assert "--encoding" in db.load_table(name, code=1)
    db.load_table(name, "--encoding", encoding, code=1)
    failed = Path(f"{name}.failed")
    failed.write_text(failed.read_text(encoding).replace("x", "0"), encoding)
    db.load_table(failed, "--encoding", encoding)
    assert db.select("note") == [("Tür",), ("Öl",)]
