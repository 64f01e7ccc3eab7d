"""Cells that are easy to misread: padded quotes, grouped digits, workbook cells, and the shell's CSV output."""

import json
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import openpyxl
import pytest

from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.main import main
from iotdb_cluster.common.value_types import ClientType

Load = Callable[..., Any]
Run = Callable[..., str]
STRINGS = [
    *("a\\,b", " lead", "trail ", "\ttab", "\u00a0", "null", "NA", "NaN", "", "-", "error", "1.10", "12E3", "007"),
    *("true", "5 kg", "(3)", "inf", "0x00", "2024-02-29", "a, b", 'say "hi"', '"', "two\nlines", "C:\\", 'x\\"y'),
    *("\\N", "=1+1", "'=1+1", "'plain", "#note", "a;b;c", "漢字", "\x01x", "plain"),
]
LITERALS = {
    "BOOLEAN": "true",
    "INT32": "-7",
    "INT64": "9007199254740993",
    "FLOAT": "21.3",
    "DOUBLE": "1.5E-300",
    "TIMESTAMP": "86400000",
    "DATE": "'2024-02-29'",
    "BLOB": "X'00ff'",
    "TEXT": "'1,5'",
    "STRING": "'2'",
}


@pytest.fixture
def iotdb(port: str, capsys: pytest.CaptureFixture[str]) -> Run:
    def run(command: str, *arguments: object) -> str:
        try:
            code = main([command, "--port", port, *map(str, arguments)])
        except SystemExit as ended:
            code = int(ended.code)
        output = capsys.readouterr()
        assert code == 0, output
        return output.out

    return run


def literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def rows_of(iotdb: Run, query: str) -> list[list[Any]]:
    lines = iotdb("sql", "--database", "cells", "--format", "json", "-e", query).splitlines()
    return [list(json.loads(line).values()) for line in lines]


def workbook(path: Path, rows: list[list[Any]], *merged: str) -> Path:
    book = openpyxl.Workbook()
    sheet = book.create_sheet("log")
    for row in rows:
        sheet.append(row)
    for cells in merged:
        sheet.merge_cells(cells)
    book.save(path)
    return path


@pytest.mark.parametrize("header", ["Time,root.f.s,root.f.v", "Time, s, v", 'time, "s", "v"'])
@pytest.mark.parametrize("field", [' "a, b"', '\t"a, b"', '  "a, b" ', '"a, b" '])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_import_ignores_whitespace_around_quoted_field(load: Load, header: str, field: str, end: str) -> None:
    loaded = load(f"{header}{end}1,{field}, 2{end}", time_format="ms")
    assert loaded.points == {"root.f.s": {1: "a, b"}, "root.f.v": {1: 2}}


@pytest.mark.parametrize(
    ("cell", "value"),
    [
        *((f"1{separator}234,5", 1234.5) for separator in " \u00a0\u202f'."),
        ("1 234,567", 1234.567),
        ("1 234.567", 1234.567),
        ("−12 345 678,25", -12345678.25),
        ("(1 234,5)", -1234.5),
        ("1 234,5 kWh", 1234.5),
        ("21,5 °C", 21.5),
        ("1,5E-3", 0.0015),
        ("12 34,5", "12 34,5"),
    ],
)
def test_decimal_sign_is_detected_in_every_number_form(load: Load, cell: str, value: object) -> None:
    assert load(f"time;v\n2025-03-14 08:00;{cell}\n2025-03-14 09:00;{cell}\n").values == {"root.f.v": [value] * 2}


@pytest.mark.parametrize(
    ("name", "cells", "values"),
    [
        ("x", ["1.10", "1.1"], ["1.10", "1.1"]),
        ("x", ["12E3", "1234", "#N/A"], ["12E3", "1234"]),
        ("x", ["+4930123456"], ["+4930123456"]),
        ("firmware", [1.9, "1.10"], ["1.9", "1.10"]),
        ("x", ["28.20", "28.5", "28", "28.0"], [28.2, 28.5, 28.0, 28.0]),
        ("x", ["28.20", 28.2, "1.2E+03"], [28.2, 28.2, 1200.0]),
    ],
)
def test_workbook_text_cells_become_numbers_only_if_lossless(
    load: Load, tmp_path: Path, name: str, cells: list[Any], values: list[Any]
) -> None:
    rows = [[datetime(2025, 3, 14, hour), cell] for hour, cell in enumerate(cells)]
    assert list(load(workbook(tmp_path / "f.xlsx", [["time", name], *rows])).values.values()) == [values]


@pytest.mark.parametrize("word", ["NA", "na", "N/A", "NULL", "null", "nan", "None"])
def test_a_word_for_no_value_is_text_among_strings_unless_an_option_names_it(load: Load, word: str) -> None:
    content = f"time,name,v\n1,{word},{word}\n2,Li,0.5\n3,#N/A,1.5\n4,,2.5\n"
    quoted = "\n".join(",".join(f'"{cell}"' for cell in line.split(",")) for line in content.split())
    for text in (content, quoted):
        assert load(text).points == {"root.f.name": {1: word, 2: "Li"}, "root.f.v": {2: 0.5, 3: 1.5, 4: 2.5}}
        assert load(text, nulls=(word,)).points["root.f.name"] == {2: "Li"}


def test_a_file_that_quotes_its_strings_shows_which_words_are_null(load: Load) -> None:
    assert load('time,region\n1,NA\n2,"NA"\n3,"EU"\n').points == {"root.f.region": {2: "NA", 3: "EU"}}
    assert load("Time,root.f.region\n1,null\n2,NA\n3,EU\n").points == {"root.f.region": {2: "NA", 3: "EU"}}


def test_whole_numbers_that_are_flags_allow_bit_operations(iotdb: Run, tmp_path: Path) -> None:
    path = tmp_path / "flags.csv"
    path.write_text("time,qcFlags,mean_flag,count\n1,18,0.5,3\n2,2,1,4\n")
    iotdb("import", "--database", "cells", "--table", "flags", path)
    assert rows_of(iotdb, "SELECT qcflags & 16, mean_flag, count / 2 FROM flags") == [[16, 0.5, 1.5], [0, 1.0, 2.0]]


def test_merged_cells_apply_to_all_their_rows(load: Load, iotdb: Run, tmp_path: Path) -> None:
    rows = [[datetime(2025, 3, 14, hour), hour, line] for hour, line in enumerate(["A", None, None, "B", None])]
    header: list[list[Any]] = [["Log"], ["time", "v", "line"], [None, "litres"]]
    path = workbook(tmp_path / "f.xlsx", header + rows, "A1:C1", "A2:A3", "C2:C3", "C4:C5", "C7:C9")
    assert load(path, wide=True).values == {"root.f.v": [0, 1, 2, 3, 4], "root.f.line": list("AABB")}
    iotdb("import", "--database", "cells", "--table", "merged", "--tag", "line", path)
    assert rows_of(iotdb, "SELECT line FROM merged ORDER BY time") == [["A"], ["A"], [None], ["B"], ["B"]]


@pytest.mark.parametrize("clause", ["", "ALIGN BY DEVICE"])
def test_shell_csv_output_round_trips_through_tree_import(load: Load, iotdb: Run, clause: str) -> None:
    names = [f"s{index}" for index in range(len(STRINGS))]
    iotdb("sql", "-e", f"CREATE ALIGNED TIMESERIES root.sh.d{len(clause)}({', '.join(f'{n} TEXT' for n in names)})")
    device, values = f"root.sh.d{len(clause)}", ", ".join(map(literal, STRINGS))
    iotdb("sql", "-e", f"INSERT INTO {device}(time, {', '.join(names)}) ALIGNED VALUES (1, {values})")
    for columns in (names, names[:1]):
        loaded = load(iotdb("sql", "--format", "csv", "-e", f"SELECT {', '.join(columns)} FROM {device} {clause}"))
        assert loaded.points == {f"{device}.{name}": {1: text} for name, text in zip(columns, STRINGS, strict=False)}


def test_shell_csv_output_round_trips_through_table_import(iotdb: Run, tmp_path: Path) -> None:
    def sql(statement: str) -> str:
        return iotdb("sql", "--database", "cells", "--format", "csv", "-e", statement)

    iotdb("sql", "--tables", "-e", "CREATE DATABASE IF NOT EXISTS cells")
    fields = ", ".join(f"c_{kind} {kind} FIELD" for kind in LITERALS)
    for table in ("original", "declared", "exported"):
        sql(f"CREATE TABLE {table} (k STRING TAG, s TEXT FIELD, code TEXT FIELD, x DOUBLE FIELD, {fields})")
    constants = ", ".join(LITERALS.values())
    rows = [f"({n}, {literal(text)}, {literal(text)}, '{n}', 0.5, {constants})" for n, text in enumerate(STRINGS)]
    sql(f"INSERT INTO original VALUES {', '.join(rows)}")
    sql("INSERT INTO original(time, code, x) SELECT 100, 'word', CAST('NaN' AS DOUBLE) FROM original LIMIT 1")
    path = tmp_path / "shell.csv"
    path.write_text(sql("SELECT * FROM original"))
    iotdb("export", "--database", "cells", "original", "-o", tmp_path / "export.csv")
    expected = [*([text, text, str(n), 0.5] for n, text in enumerate(STRINGS)), [None, None, "word", "NaN"]]
    for table, file in (("declared", path), ("inferred", path), ("exported", tmp_path / "export.csv")):
        iotdb("import", "--database", "cells", "--table", table, "--tag", "k", file)
        assert rows_of(iotdb, f"SELECT k, s, code, x FROM {table} ORDER BY time") == expected
    assert sql("SELECT * FROM declared ORDER BY time") == sql("SELECT * FROM original ORDER BY time")


@pytest.mark.parametrize(
    "content", ["time,region,v\n1,NA,0.5\n2,,1.5\n", '"time","region","v"\n"1","NA","0.5"\n"2","","1.5"\n']
)
def test_a_new_column_of_only_na_needs_an_option(load: Load, content: str) -> None:
    numbers = {"root.f.v": {1: 0.5, 2: 1.5}}
    with pytest.raises(DataFileError, match=r"region of .* has only NA.*--type region=TEXT .*--null NA"):
        load(content)
    assert load(content, types={"region": ClientType.TEXT}).points == numbers | {"root.f.region": {1: "NA"}}
    assert load(content, nulls=("NA",)).points == numbers


@pytest.mark.parametrize("rows", ["1,NA,NA\n2,NA,1.5\n", '1,NA,"on"\n2,NA,"off"\n', "1,n/a,1.5\n2,NULL,2.5\n"])
def test_a_column_without_values_needs_no_option_if_its_mark_is_certain(load: Load, rows: str) -> None:
    assert load(f"time,spare,v\n{rows}").points.keys() == {"root.f.v"}
