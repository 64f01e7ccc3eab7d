"""Tests the import of JSON, Parquet, workbooks, and CSV written by Apache IoTDB's export tool."""

import gzip
import json
from collections.abc import Callable
from datetime import date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any

import openpyxl
import pyarrow as pa
import pyarrow.parquet
import pytest

from iotdb_cluster.cli.import_export.files.batch import ValueCounts
from iotdb_cluster.cli.import_export.files.formats import json_tables
from iotdb_cluster.cli.import_export.files.options import DataFileError

Load = Callable[..., Any]
T1, T2 = "2024-03-14T10:00:00Z", "2024-03-14T10:01:00Z"
MS1, MS2 = 1_710_410_400_000, 1_710_410_460_000


def lines(*records: object) -> str:
    return "".join(json.dumps(record) + "\n" for record in records)


NESTED = [
    {"time": T1, "rssi": -60, "energy": {"watts": 410.5, "phase": {"a": "x"}}},
    {"time": T2, "energy": {"watts": 395, "since": "2024-03-01T00:00:00+01:00"}},
]


@pytest.mark.parametrize("block_bytes", [50, 1 << 20])
@pytest.mark.parametrize(
    "content",
    [lines(*NESTED), json.dumps(NESTED), json.dumps([NESTED], indent=2), json.dumps({"data": NESTED}, indent=1)],
    ids=["lines", "array", "array of arrays", "envelope"],
)
def test_import_flattens_nested_json_objects(
    load: Load, monkeypatch: pytest.MonkeyPatch, content: str, block_bytes: int
) -> None:
    monkeypatch.setattr(json_tables, "BLOCK_BYTES", block_bytes)
    loaded = load(content)
    assert loaded.points == {
        "root.f.rssi": {MS1: -60},
        "root.f.energy_watts": {MS1: 410.5, MS2: 395.0},
        "root.f.energy_phase_a": {MS1: "x"},
        "root.f.energy_since": {MS2: 1_709_247_600_000},  # 2024-03-01T00:00:00+01:00
    }
    assert loaded.counts == ValueCounts(read=8, stored=5, empty=3)


def test_json_import_keeps_lists_mixed_types_and_duplicate_keys(load: Load) -> None:
    content = lines(
        {"time": T1, "acc": [1.5, 2.5], "wave": [0] * 40, "e": 1, "big": 2**64},
        {"time": T2, "e": {"w": 2}, "e.w": 3},
    )
    assert load(content + f'{{"time":"{T2}","k":4,"k":5}}').values == {
        "root.f.acc_0": [1.5],
        "root.f.acc_1": [2.5],
        "root.f.wave": [json.dumps([0] * 40)],
        "root.f.e": [1],
        "root.f.big": [str(2**64)],
        "root.f.e_w": [2],
        "root.f.e_w_2": [3],
        "root.f.k": [4],
        "root.f.k_2": [5],
    }


def test_nested_json_readings_keep_their_own_timestamps(load: Load) -> None:
    record = {"device": "d", "time": T2, "battery": 9, "readings": [{"time": T1, "t": 1.5}, {"time": T2, "t": 2.5}]}
    assert load(lines(record)).points == {"root.f.d.battery": {MS2: 9}, "root.f.d.t": {MS1: 1.5, MS2: 2.5}}


def test_numeric_json_ids_become_device_names(load: Load) -> None:
    content = lines({"time": T1, "id": 41, "t": 20.5}, {"time": T1, "id": 42, "t": 3.5})
    assert load(content, device_columns=("id",)).values == {"root.f.`41`.t": [20.5], "root.f.`42`.t": [3.5]}


def test_narrow_json_keeps_the_type_of_each_tag(load: Load) -> None:
    values = {"a": 1.5, "b": "12", "c": True, "d": 2**53 + 1}
    content = lines(*({"time": T1, "tag": tag, "value": value} for tag, value in values.items()))
    assert load(content).values == {f"root.f.{tag}": [value] for tag, value in values.items()}


def test_invalid_json_line_is_rejected_and_other_lines_are_imported(load: Load) -> None:
    loaded = load(lines({"time": T1, "a": 1}) + '{"time": oops}\n' + lines({"time": T2, "a": 2}))
    assert (loaded.values, loaded.counts) == ({"root.f.a": [1, 2]}, ValueCounts(read=3, stored=2, rejected=1))
    assert loaded.reasons[0].startswith("Line '2': invalid JSON")


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (json.dumps(NESTED)[:-1], "not closed"),
        (json.dumps(NESTED)[:-9], "invalid JSON"),
        (gzip.compress(b"time,a\n" + b"1,2\n" * 99)[:-12], "cannot be read"),
        (b"PAR1 and nothing else", "cannot be read"),
    ],
    ids=["array", "object", "gzip", "parquet"],
)
def test_import_rejects_truncated_file(load: Load, content: str | bytes, cause: str) -> None:
    with pytest.raises(DataFileError, match=cause):
        load(content)


def test_parquet_import_maps_nested_binary_date_and_decimal_columns(load: Load, tmp_path: Path) -> None:
    columns = {
        "time": pa.array([MS1], pa.timestamp("ms", "UTC")),
        "energy": [{"watts": 1.5}],
        "samples": [[1, 2]],
        "raw": [b"\xff\x00"],
        "due": [date(2024, 6, 30)],
        "counter": pa.array([2**53 + 1], pa.uint64()),
        "price": [Decimal("1.25")],
    }
    pyarrow.parquet.write_table(pa.table(columns), tmp_path / "f.parquet")
    loaded = load(tmp_path / "f.parquet")
    assert {path[7:]: (loaded.types[path], *values) for path, values in loaded.values.items()} == {
        "energy_watts": ("DOUBLE", 1.5),
        "samples": ("TEXT", "[1, 2]"),
        "raw": ("BLOB", b"\xff\x00"),
        "due": ("DATE", 20240630),
        "counter": ("INT64", 2**53 + 1),
        "price": ("DOUBLE", 1.25),
    }


def workbook(path: Path, **sheets: list[list[Any]]) -> Path:
    book = openpyxl.Workbook()
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        for row in rows:
            sheet.append(row)
    book.save(path)
    return path


def test_workbook_import_skips_title_rows_and_keeps_cell_types(load: Load, tmp_path: Path) -> None:
    rows = [
        ["Boiler log"],
        [],
        ["Time", "temp", "on", "note", "code"],
        [datetime(2024, 3, 14, 10), 1.234, True, 'a, "b"\nc', "007"],
        [datetime(2024, 3, 14, 10, 1), "#N/A", False, "'=1+1"],
    ]
    loaded = load(workbook(tmp_path / "f.xlsx", log=rows))
    assert loaded.points == {
        "root.f.temp": {MS1: 1.234},
        "root.f.on": {MS1: True, MS2: False},
        "root.f.note": {MS1: 'a, "b"\nc', MS2: "'=1+1"},
        "root.f.code": {MS1: "007"},
    }
    assert loaded.counts == ValueCounts(read=8, stored=6, empty=2)


def test_every_sheet_is_imported(load: Load, tmp_path: Path) -> None:
    north = [["date", "time", "t"], [date(2024, 3, 14), time(10, 1), 1]]
    path = workbook(tmp_path / "f.xlsx", north=north, south=[["tag", "time", "value"], ["t", T1, 2]])
    assert load(path).points == {"root.f.north.t": {MS2: 1}, "root.f.south.t": {MS1: 2}}
    assert load(path, sheet="south").points == {"root.f.south.t": {MS1: 2}}
    with pytest.raises(DataFileError, match="are north, south"):
        load(path, sheet="west")


def test_workbook_formula_without_saved_result_is_an_error(load: Load, tmp_path: Path) -> None:
    with pytest.raises(DataFileError, match="cell B2 has no saved result"):
        load(workbook(tmp_path / "f.xlsx", log=[["time", "a", "b"], [T1, "=1+1", 3]]))


@pytest.mark.parametrize("end", ["\r\n", "\n"])
def test_import_decodes_types_and_escapes_of_iotdb_csv_export(load: Load, end: str) -> None:
    rows = [
        "Time,root.l.d.s(STRING),root.l.d.due(DATE),root.l.d.raw(BLOB),root.l.d.at(TIMESTAMP),root.l.`a-1`.`p.q\\,`(TEXT)",
        f'{T1},"007",2024-06-30,0x00ff,5,"a\\,b"',
        f'{T2},"say "hi"\\, C:\\\\new\\nline",20240701,0x,-1,root.x\\,y',
    ]
    loaded = load(end.join([*rows, ""]))
    assert {path: (loaded.types[path], values) for path, values in loaded.values.items()} == {
        "root.l.d.s": ("STRING", ["007", 'say "hi", C:\\new\nline']),
        "root.l.d.due": ("DATE", [20240630, 20240701]),
        "root.l.d.raw": ("BLOB", [b"\x00\xff", b""]),
        "root.l.d.at": ("TIMESTAMP", [5, -1]),
        "root.l.`a-1`.`p.q,`": ("TEXT", ["a,b", "root.x,y"]),
    }


def test_import_reads_iotdb_csv_aligned_by_device(load: Load) -> None:
    content = f'Time,Device,`p.max`(FLOAT),start(TEXT)\r\n{T1},root.l.`a-1`,1.5,"x\\ny"\r\n'
    assert load(content).values == {"root.l.`a-1`.`p.max`": [1.5], "root.l.`a-1`.start": ["x\ny"]}


def test_import_reads_single_record_with_cr_line_endings(load: Load) -> None:
    assert load(f"Time,root.f.a\r{T1},1\r").values == {"root.f.a": [1]}


def test_import_preserves_strings_of_fully_quoted_csv(load: Load) -> None:
    loaded = load('"Time","root.f.a"\n"1"," lead"\n"2","null"\n"3",""\n')
    assert loaded.points == {"root.f.a": {1: " lead", 2: "null"}}


def test_backslashes_in_standard_csv_are_literal(load: Load) -> None:
    header = "Time,root.f.a,root.f.b"
    assert load(f'{header}\n{T1},"C:\\new",1\n').values["root.f.a"] == ["C:\\new"]
    assert load(f"{header}\r\n{T1},C:\\,1\r\n").values["root.f.a"] == ["C:\\"]
    assert load(f'{header}\n{T1},"a\\,b",1\n', quoting="standard").values["root.f.a"] == ["a\\,b"]


@pytest.mark.parametrize(
    ("kind", "cell"), [("DATE", "2023-02-29"), ("BLOB", "0xf"), ("FLOAT", "1e39"), ("TIMESTAMP", "x")]
)
def test_a_value_that_its_type_cannot_hold_is_rejected(load: Load, kind: str, cell: str) -> None:
    assert load(f"Time,root.f.a({kind})\n{T1},{cell}\n").counts == ValueCounts(read=1, rejected=1)
