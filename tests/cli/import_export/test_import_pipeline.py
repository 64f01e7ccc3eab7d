"""Tests `iotdb import` against a real node: behaviour common to all formats and targets, then special cases."""

import json
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from iotdb_cluster.cli.client.connection import Disconnected, ServerConnection
from iotdb_cluster.cli.import_export import line_survey, tablet_sender, tsfile_input
from iotdb_cluster.cli.import_export.files import hashes, records
from iotdb_cluster.cli.import_export.files.formats import parquet
from iotdb_cluster.cli.import_export.files.formats.base import DetectionStage
from iotdb_cluster.cli.import_export.files.formats.registry import all_formats
from tests.cli.import_export.import_database import ImportDatabase, fetch, write_lines
from tests.support.tsfile_writer import write_tsfile

pytestmark = pytest.mark.slow

T0, DAY = 1_741_939_200_000, 86_400_000  # 2025-03-14T08:00Z
NS = T0 * 10**6
SiteRows = list[tuple[int, str, float]]  # time, site, v


def workbook(name: str, **sheets: list[Any]) -> str:
    book = openpyxl.Workbook()
    for title, rows in sheets.items():
        sheet = book.create_sheet(title)
        for row in rows:
            sheet.append(row)
    book.save(name)
    return name


# --- the contract -----------------------------------------------------------------------------------------------------


def _objects(rows: SiteRows) -> list[dict[str, Any]]:
    return [{"time": timestamp, "site": site, "v": v} for timestamp, site, v in rows]


def _chunks(rows: SiteRows) -> list[Any]:
    sites = sorted({site for _, site, _ in rows})
    return [(("m", site), "v", {timestamp: v for timestamp, other, v in rows if other == site}) for site in sites]


WRITERS: dict[str, Callable[[str, SiteRows], object]] = {
    "csv": lambda name, rows: write_lines(name, "time,site,v", *(f"{at},{site},{v}" for at, site, v in rows)),
    "jsonl": lambda name, rows: write_lines(name, *map(json.dumps, _objects(rows))),
    "parquet": lambda name, rows: pq.write_table(pa.Table.from_pylist(_objects(rows)), name),
    "xlsx": lambda name, rows: workbook(name, log=[("time", "site", "v"), *rows]),
    "flux.csv": lambda name, rows: write_lines(
        name,
        "#datatype,dateTime:number,double,string,string,string",
        ",_time,_value,_field,_measurement,site",
        *(f",{at},{v},v,m,{site}" for at, site, v in rows),
    ),
    "sql": lambda name, rows: write_lines(
        name, "COPY m (time, site, v) FROM stdin;", *(f"{at}\t{site}\t{v}" for at, site, v in rows), "\\."
    ),
    "lp": lambda name, rows: write_lines(name, *(f"m,site={site} v={v} {at}000000" for at, site, v in rows)),
    "tsfile": lambda name, rows: write_tsfile(Path(name), _chunks(rows), tags=["site"], fields=["v"]),
}


@dataclass
class ImportCase:
    """Imports rows of one format into the table `m`, or into the series `m.<site>.v`."""

    db: ImportDatabase
    format: str
    target: str

    def file(self, stem: str, rows: SiteRows) -> str:
        WRITERS[self.format](f"{stem}.{self.format}", rows)
        return f"{stem}.{self.format}"

    def run(self, *arguments: object, code: int = 0) -> str:
        has_tags = self.format in ("flux.csv", "lp", "tsfile")
        arguments = arguments if has_tags else ("--tag", "site", *arguments)
        if self.target == "table":
            return self.db.load_table(*arguments, code=code)
        return self.db.run("--device", f"root.{self.db.name}{'' if has_tags else '.m'}", *arguments, code=code).output

    def stored(self) -> SiteRows:
        if self.target == "table":
            return self.db.select("time, site, v")
        return sorted(
            (timestamp, device.rpartition(".")[2], v)
            for device, *_ in fetch(self.db.tree, f"SHOW DEVICES root.{self.db.name}.m.*")
            for timestamp, v in fetch(self.db.tree, f"SELECT v FROM {device}")
        )

    def summary(self, stored: int, rejected: int = 0, excluded: int = 0) -> str:
        if self.format == "tsfile":
            return " 1 point stored" if stored + excluded == 1 else f" {stored + excluded} points stored"
        read = stored + rejected + excluded
        return f"{read} values read = {stored} stored + 0 empty + {rejected} rejected + {excluded} excluded"


@pytest.fixture(params=[f"{name}-{target}" for name in WRITERS for target in ("tree", "table")])
def case(request: pytest.FixtureRequest, db: ImportDatabase) -> ImportCase:
    return ImportCase(db, *request.param.split("-"))


def test_shared_import_tests_cover_every_format() -> None:
    readable = [each for each in all_formats() if each.stage is not DetectionStage.UNSUPPORTED]
    assert len(WRITERS.keys() - {"lp", "tsfile"}) == len(readable)


def test_types_and_overwrites_are_checked_across_files(case: ImportCase) -> None:
    first = case.file("first", [(T0, "a", 1), (T0, "b", 2), (T0 + 1, "a", 3)])
    second = case.file("second", [(T0, "a", 1), (T0, "b", 0.4)])
    message = case.run(first, second, code=1)
    if case.format == "tsfile":
        assert f"would be overwritten, so nothing was written: {first} and {second} give" in message
    else:
        line = {"csv": 3, "sql": 3, "xlsx": 3, "flux.csv": 4}.get(case.format, 2)
        assert f"1 value would be overwritten, so nothing was written: {first}, line {line}, and {second}" in message
    assert "Nothing was written" in case.run(first, second, "--last-wins", "--dry-run")
    assert not case.db.exists()
    assert case.summary(3, excluded=2) in case.run(first, second, "--last-wins")
    assert case.stored() == [(T0, "a", 1), (T0, "b", 0.4), (T0 + 1, "a", 3)]
    duplicate = case.file("third", [(T0, "b", 0.4), (T0 + 2, "b", 5.5)])
    assert case.summary(4) in case.run(second, duplicate)
    assert case.stored() == [(T0, "a", 1), (T0, "b", 0.4), (T0 + 1, "a", 3), (T0 + 2, "b", 5.5)]


def test_a_stored_value_changes_only_with_replace(case: ImportCase) -> None:
    rows = [(T0, "a", 1.5), (T0, "b", 2.5), (T0 + 1, "b", 3.5)]
    for _ in range(2):
        case.run(case.file("first", rows))
    new = case.file("new", [(T0 + 1, "a", 4.5), (T0, "c", 5.5)])
    corrected = case.file("corrected", [(T0, "b", 2.5), (T0 + 1, "b", 6.5)])
    for options in [], ["--dry-run"], ["--last-wins"]:
        message = case.run(new, corrected, *options, code=1)
        assert "at 2025-03-14T08:00:00.001Z is 6.5, but 3.5 is stored" in message
        assert "use --replace" in message
    assert case.stored() == rows
    case.run(new)
    case.run(corrected, "--replace")
    assert case.stored() == sorted([*rows[:2], (T0 + 1, "a", 4.5), (T0, "c", 5.5), (T0 + 1, "b", 6.5)])


def test_only_the_rows_that_the_server_rejects_are_reported(case: ImportCase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tablet_sender, "TABLET_BYTES_MAX", 150)
    db, now = case.db, int(time.time()) * 1000
    if case.target == "table":
        db.create(f"(site TAG) WITH (TTL={DAY})")
    else:
        db.tree.execute(f"CREATE DATABASE root.{db.name}")
        db.tree.execute(f"SET TTL TO root.{db.name} {DAY}")
    rows = [(now - age, "a", index + 0.5) for index, age in enumerate([3, 2 * DAY, 2, 1, 3 * DAY, 0])]
    file = case.file("aging", rows)
    assert case.summary(4, rejected=2) in case.run(file, code=1)
    assert case.stored() == [rows[0], rows[2], rows[3], rows[5]]
    if case.format != "tsfile":
        failed = Path(f"{file}.failed").read_text()
        assert [row for row in rows if str(row[0]) in failed] == [rows[1], rows[4]]


def test_import_retries_and_resumes_after_disconnect(case: ImportCase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "BLOCK_BYTES", 100)
    monkeypatch.setattr(parquet, "BATCH_ROWS", 4)
    monkeypatch.setattr(line_survey, "CHUNK_BYTES", 100)
    monkeypatch.setattr(tsfile_input, "BATCH_CELLS_MAX", 1)
    monkeypatch.setattr(tablet_sender, "IN_FLIGHT_MAX", 1)
    rows = [(T0 + index, f"s{index // 6}", index + 0.5) for index in range(18)]
    files = case.file("first", rows[:2]), case.file("second", rows[2:])
    send, sent, failures = ServerConnection.send, set(), [True] * 100

    def lose_last_row(connection: ServerConnection, method: str, *arguments: Any) -> None:
        if method.startswith("insertTablet"):
            packed = arguments[0].timestamps if method == "insertTablet" else b"".join(arguments[0].timestampsList)
            sent.update(times := np.frombuffer(packed, ">i8").tolist())
            if rows[-1][0] in times and failures and failures.pop():
                raise Disconnected("the server closed the connection")
        send(connection, method, *arguments)

    monkeypatch.setattr(ServerConnection, "send", lose_last_row)
    assert "run the same command again" in case.run(*files, "--retry-seconds", 0, code=2)
    sent.clear()
    del failures[2:]
    output = case.run(*files)
    assert (case.stored(), failures, sorted(path.name for path in Path().iterdir())) == (rows, [], [*files])
    assert min(sent) >= T0 + (2 if case.format == "jsonl" else 8)  # this JSON file is one batch
    assert case.summary(len(sent) if case.format == "tsfile" else 18) in output


def test_an_import_is_not_resumed_with_other_options(case: ImportCase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tsfile_input, "BATCH_CELLS_MAX", 1)
    monkeypatch.setattr(tablet_sender, "IN_FLIGHT_MAX", 1)
    rows = [(T0 + index, f"s{index}", index + 0.5) for index in range(4)]
    files = case.file("first", rows[:2]), case.file("second", rows[2:])
    send, sent, fails = ServerConnection.send, set(), [True]

    def lose_last_row(connection: ServerConnection, method: str, *arguments: Any) -> None:
        if method.startswith("insertTablet"):
            packed = arguments[0].timestamps if method == "insertTablet" else b"".join(arguments[0].timestampsList)
            sent.update(times := np.frombuffer(packed, ">i8").tolist())
            if rows[-1][0] in times and fails:
                raise Disconnected("the server closed the connection")
        send(connection, method, *arguments)

    monkeypatch.setattr(ServerConnection, "send", lose_last_row)
    case.run(*files, "--retry-seconds", 0, code=2)
    sent.clear()
    fails.clear()
    case.run(*files, "--replace")
    assert (sorted(sent), case.stored()) == ([row[0] for row in rows], rows)


# --- rows and columns into a table ------------------------------------------------------------------------------------


def test_sheet_tag_option_stores_sheet_name_as_tag(db: ImportDatabase) -> None:
    header = "time", "v"
    book = workbook("hall.xlsx", notes=[["Read me"]], p1=[header, (T0, 1.5)], p2=[header, (T0, 2.5), ("soon", 3.5)])
    assert "--sheet-tag" in db.load_table(book, code=1)
    assert not db.exists()
    tags = "--sheet-tag", "pump", "--file-tag", "site"
    assert "hall.xlsx [notes]: skipped" in db.load_table(book, *tags, code=1)
    failed = Path("hall.xlsx.p2.failed")
    failed.write_text(failed.read_text().replace("soon", str(T0 + 1)))
    db.load_table(failed, *tags)
    assert db.select("site, pump, v") == [("hall", "p1", 1.5), ("hall", "p2", 2.5), ("hall", "p2", 3.5)]


@pytest.mark.parametrize(("suffix", "content"), [("csv", f"time,v\n{T0},{{}}"), ("lp", f"m v={{}} {NS}")])
def test_file_tag_option_stores_file_name_as_tag(db: ImportDatabase, suffix: str, content: str) -> None:
    files = (
        write_lines(f"north_1.{suffix}", content.format(20.5)),
        write_lines(f"south_1.{suffix}", content.format(99.5)),
    )
    assert "--file-tag" in db.load_table(*files, code=1)
    assert "would be overwritten" in db.load_table(*files, "--file-tag", r"site=\d", code=1)
    assert "does not match" in db.load_table(*files, "--file-tag", "site=north", code=1)
    db.load_table(*files, "--file-tag", "site=(.*)_")
    assert db.select("site, v") == [("north", 20.5), ("south", 99.5)]
    db.run(*files, "--file-tag", "site", "--device", f"root.{db.name}")
    assert fetch(db.tree, f"SELECT ** FROM root.{db.name}.south_1") == [(T0, 99.5)]


def test_a_device_does_not_depend_on_the_order_of_its_tags(db: ImportDatabase) -> None:
    db.create("(a TAG, b TAG, c TAG)")
    first = write_lines("first.csv", "time,a,b,v", f"{T0},x,y,1")
    assert ".m.v (a='x', b='y')" in db.load_table(
        first, write_lines("same.csv", "time,c,b,a,v", f"{T0},,y,x,2"), code=1
    )
    db.load_table(first, write_lines("other.csv", "time,c,b,a,v", f"{T0},,x,y,2", f'{T0},"",y,x,3'))
    assert db.select("v, a, b, c") == [(1, "x", "y", None), (2, "y", "x", None), (3, "x", "y", "")]


@pytest.mark.parametrize(
    ("header", "row", "expected"),
    [
        ("Date,Time,v", "2025-03-14,08:00,1.5", {"v": 1.5}),
        ("timestamp,time,v", "2025-03-14 08:00,,1.5", {"v": 1.5}),
        ("time,e,,e,e_2", f"{T0},1,2,3,4", {"e": 1, "column_3": 2, "e_3": 3, "e_2": 4}),
        ("time,v,time", f"{T0},1,2", {"v": 1, "time_2": 2}),
    ],
)
def test_repeated_import_maps_headers_to_the_same_columns(
    db: ImportDatabase, header: str, row: str, expected: dict
) -> None:
    for _ in range(2):
        db.load_table(write_lines("f.csv", header, row), "--zone", "UTC")
        assert list(db.types()) == list(expected)
        assert db.select(", ".join(["time", *expected])) == [(T0, *expected.values())]


def test_overwrite_error_names_the_lines_and_suggests_a_tag(db: ImportDatabase) -> None:
    file = write_lines("f.csv", "time,mode,v", f"{T0},a,1.5", f"{T0 + 1},a,2.5", f"{T0},a,1.5")
    assert "2 values are exact duplicates" in db.load_table(file)
    assert db.select("time, v") == [(T0, 1.5), (T0 + 1, 2.5)]
    message = db.load_table(write_lines("g.csv", "time,line,v", f"{T0},a,1.5", f"{T0},b,2.5"), code=1)
    assert "g.csv, lines 2 and 3," in message
    assert "use --tag line" in message


def test_measurement_column_option_pivots_rows_into_columns(db: ImportDatabase) -> None:
    file = write_lines("f.csv", "time,what,value", f"{T0},temp,1.5", f"{T0},door,open", f"{T0},,3", f"{T0},unused,")
    db.load_table(file, "--measurement-column", "what", code=1)
    assert db.select("temp, door") == [(1.5, "open")]
    assert Path("f.csv.failed").read_text() == f"time,what,value\n{T0},,3\n"


def test_parquet_columns_without_values_are_created(db: ImportDatabase) -> None:
    nulls = {"f": pa.nulls(1, pa.float32()), "ok": pa.nulls(1, pa.bool_()), "s": pa.nulls(1, pa.string())}
    pq.write_table(pa.table({"time": [T0], "v": [1.5], **nulls}), "f.parquet")
    db.load_table("f.parquet")
    assert db.types() == {"v": "DOUBLE", "f": "FLOAT", "ok": "BOOLEAN", "s": "TEXT"}
    assert db.select("v, f, ok, s") == [(1.5, None, None, None)]


# --- new and renamed tags ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("form", ["csv", "flux.csv", "lp", "tsfile"])
def test_a_tag_that_is_added_to_a_table_with_rows_has_a_warning(db: ImportDatabase, form: str) -> None:
    case = ImportCase(db, form, "table")
    file = case.file("a", [(T0, "a", 1.5)])
    db.create("(v DOUBLE)")
    assert "warning" not in case.run(file, "--dry-run")
    db.tables.execute(f"INSERT INTO {db.name}.m VALUES (1, 0.5)")
    for options in ["--dry-run"], []:
        assert f"warning: the tag site is added to {db.name}.m" in case.run(file, *options)
    assert "is added" not in case.run(file)
    assert case.stored() == [(1, None, 0.5), (T0, "a", 1.5)]


@pytest.mark.parametrize("form", ["csv", "flux.csv", "lp", "tsfile"])
def test_import_follows_a_renamed_tag(db: ImportDatabase, form: str) -> None:
    case = ImportCase(db, form, "table")
    db.create("(site TAG, v DOUBLE)")
    case.run(case.file("a", [(T0, "a", 1.5)]))
    db.tables.execute(f"ALTER TABLE {db.name}.m RENAME COLUMN site TO place")
    columns = db.types()
    assert "is 2.5, but 1.5 is stored" in case.run(case.file("b", [(T0, "a", 2.5)]), code=1)
    assert "is added" not in case.run(case.file("b", [(T0, "a", 2.5), (T0, "b", 3.5)]), "--replace")
    assert db.types() == columns
    assert db.select("time, place, v") == [(T0, "a", 2.5), (T0, "b", 3.5)]


def test_earlier_names_are_followed_without_an_option_and_from_options(db: ImportDatabase) -> None:
    db.create("(site TAG, model ATTRIBUTE, v DOUBLE)")
    for old, new in ("site", "region"), ("region", "place"), ("model", "kind"):
        db.tables.execute(f"ALTER TABLE {db.name}.m RENAME COLUMN {old} TO {new}")
    db.load_table(write_lines("a.csv", "time,Site,model,v", f"{T0},007,10,1", f"{T0},008,20,2"))
    db.load_table(write_lines("b.csv", "time,v", f"{T0},3"), "--file-tag", "region")
    db.load_table(write_lines("c.csv", "time,town,v", f"{T0},c,4"), "--rename", "town=site")
    both = write_lines("d.csv", "time,site,place,v", f"{T0},x,d,5")
    assert "so the file has it twice: exclude it with --rename site=" in db.load_table(both, code=1)
    db.load_table(both, "--rename", "site=")
    assert list(db.types()) == ["place", "kind", "v"]
    expected = [(1, "007", "10"), (2, "008", "20"), (3, "b", None), (4, "c", None), (5, "d", None)]
    assert db.select("v, place, kind") == expected


def test_a_spelling_that_was_stored_with_a_suffix_denotes_that_table_or_column(db: ImportDatabase) -> None:
    db.load(write_lines("a.lp", f"mW value=1 {NS}"))
    db.load(write_lines("b.lp", f"MW value=2,Value=3 {NS}"))
    db.load("--table", "MW", write_lines("c.csv", "time,Value", f"{T0 + DAY},4"))
    db.load("--table", "MW", write_lines("d.csv", "time,Value,value", f"{T0 + 2 * DAY},6,5"))
    db.load("--table", "MW", write_lines("e.lp", f"x value=7 {(T0 + 3 * DAY) * 10**6}"))
    db.load("--table", "mW", write_lines("f.csv", "time,Value", f"{T0 + DAY},8"))
    assert db.select("value", "mw") == [(1,), (8,)]
    assert db.select("value, value__2", "mw__2") == [(2, 3), (5, 6), (7, None), (None, 4)]


def test_import_refuses_only_a_column_that_would_stop_a_link(db: ImportDatabase, port: str) -> None:
    """The node is its own center, which stores the site's name as `origin`."""
    name, url = db.name, f"http://127.0.0.1:{int(port) - 55_560 + 18_080}"
    db.create("(meter TAG, v DOUBLE)")
    for statement in (
        f"CREATE USER {name}_gw 'north-secret-1'",
        f"CREATE SITE {name} USER {name}_gw INTO DATABASE {name}_center WITH (tag='origin')",
        f"INSERT INTO {name}.m VALUES ({T0}, 'm1', 1)",
        f"CREATE LINK {name} FOR DATABASE {name} TO '{url}' USER {name}_gw PASSWORD 'north-secret-1'",
        f"FLUSH LINK {name}",
    ):
        db.tables.execute(statement)

    rows = write_lines("a.csv", "time,origin,meter,v", f"{T0 + 1},north,m1,2")
    typed = write_lines("b.csv", "time,origin(STRING TAG),meter(STRING TAG),v", f"{T0 + 2},north,m1,3")
    lines = write_lines("c.lp", f"m,origin=north,meter=m1 v=4 {T0 + 3}000000")
    for file in rows, typed, lines:
        assert db.load_table(file, code=1).endswith("exclude it with --rename origin=\n")
        assert "warning" not in db.load_table(file, "--rename", "origin=")
    assert "--rename origin= instead of --tag origin" in db.load_table(rows, "--tag", "origin", code=1)
    assert "would stop the link" in db.load("--table", "new", rows, code=1)
    assert list(db.types()) == ["meter", "v"]

    other_tag = write_lines("d.csv", "time,site,meter,v", f"{T0 + 4},hall,m1,5")
    assert "warning: the tag site" in db.load_table(other_tag, "--tag", "site")
    db.tables.execute(f"FLUSH LINK {name}")
    assert fetch(db.tables, f"SELECT count(*), sum(v) FROM {name}_center.m") == [(5, 15)]
    db.tables.execute(f"DROP LINK {name}")


# --- TsFiles ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("named_by", ["nothing", "table", "file"])
def test_import_names_tag_column_missing_from_tsfile_schema(db: ImportDatabase, named_by: str) -> None:
    chunks = [(("m", "a"), "v", {1: 1.5}), (("m", "a", "x"), "v", {1: 2.5})]
    write_tsfile(Path("data/1.tsfile"), chunks, tags=["site"], fields=["v", "unused"])
    if named_by == "table":
        db.create("(site TAG, unit TAG)")
    elif named_by == "file":
        write_tsfile(Path("data/2.tsfile"), chunks[:1], tags=["site", "unit"], fields=["v"])
    assert ("its column is tag_2" in db.load("data")) == (named_by == "nothing")
    tag = "tag_2" if named_by == "nothing" else "unit"
    assert db.select(f"v, site, {tag}, unused") == [(1.5, "a", None, None), (2.5, "a", "x", None)]


def test_tree_tsfile_import_into_table_rejects_only_mismatched_column(db: ImportDatabase) -> None:
    db.create("(ok BOOLEAN)")
    write_tsfile(Path("f.tsfile"), [("root.a.d", name, {1: v}) for name, v in [("v", 1.5), ("V", 2.5), ("ok", 1.0)]])
    output = db.load_table("f.tsfile", code=1)
    assert f"1 point of {db.name}.m.ok: 507" in output
    assert "2 points stored" in output
    assert db.select("device, v, v_2, ok") == [("root.a.d", 1.5, 2.5, None)]


def test_a_column_of_only_na_is_text_if_another_file_or_the_table_shows_that(db: ImportDatabase) -> None:
    first, second, third = (
        write_lines(f"{index}.csv", "time,remark,v", f"{T0 + index},{remark},1.5")
        for index, remark in enumerate(["NA", "fine", "NA"])
    )
    assert "has only NA" in db.load_table(first, code=1)
    db.load_table(first, second)
    db.load_table(third)
    assert db.select("remark") == [("NA",), ("NA",), ("fine",)]


def test_headers_that_differ_in_case_keep_their_columns_across_files(db: ImportDatabase) -> None:
    files = write_lines("a.csv", "time,T,t,V", f"{T0},1,2,3"), write_lines("b.csv", "time,t,T,v", f"{T0 + 1},20,10,30")
    assert "as with --rename t=t_2" in db.load_table(*files, code=1)
    assert "as with --rename t=t" in db.load_table(*files, "--rename", "T=", code=1)
    assert not db.exists()
    db.load_table(files[0], "--rename", "t=t_2")
    assert "t and T differ only in case" in db.load_table(files[1], code=1)
    db.load_table(files[1], "--rename", "t=t_2")
    assert db.select("t, t_2, v") == [(1, 2, 3), (10, 20, 30)]


@pytest.mark.parametrize("keys", [("Pp", "p", "P"), ("P", "p", "pP")])
def test_keys_differing_in_case_are_refused_even_if_a_file_lacks_one(db: ImportDatabase, keys: tuple[str, ...]) -> None:
    rows = [{"time": T0 + index, **{key: ord(key) for key in names}} for index, names in enumerate(keys)]
    files = (write_lines(f"{index}.jsonl", json.dumps(row)) for index, row in enumerate(rows))
    assert "differ only in case" in db.load_table(*files, code=1)
    assert not db.exists()


@pytest.mark.parametrize("is_tree", [False, True])
def test_files_with_different_units_are_not_mixed(db: ImportDatabase, is_tree: bool) -> None:
    target = ["--device", f"root.{db.name}.m"] if is_tree else ["--database", db.name, "--table", "m"]
    files = write_lines("a.csv", "time,v,u", f"{T0},21 kW,1 V"), write_lines("b.csv", "time,v,u", f"{T0 + 1},500 W,2 V")
    assert "would mix kW from a.csv with W from b.csv" in db.run(*target, *files, code=1).output
    assert not db.exists()
    db.run(*target, *files, "--type", "v=TEXT")
    rows = fetch(db.tree, f"SELECT v, u FROM root.{db.name}.m") if is_tree else db.select("v, u")
    assert [row[-2:] for row in rows] == [("21 kW", 1), ("500 W", 2)]


# --- line protocol ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "option",
    ["--midnight end", "--shift-skipped-times", "--force-zone", "--suffix v=unit", "--null -999", "--type v=TEXT"],
)
@pytest.mark.parametrize("is_tsfile", [False, True])
def test_an_option_that_a_format_cannot_follow_is_refused(db: ImportDatabase, option: str, is_tsfile: bool) -> None:
    write_tsfile(Path("f.tsfile"), [("root.e.d", "v", {T0: -999.0})])
    file = "f.tsfile" if is_tsfile else write_lines("f.lp", f"m v=-999 {T0}")
    assert option.split()[0] in db.load(file, *option.split(), code=1)
    assert not db.exists()


def test_influx_export_import_separates_retention_policies_and_databases(db: ImportDatabase) -> None:
    lines = ["# DDL", "CREATE DATABASE plant WITH NAME raw", 'CREATE DATABASE "a b" WITH NAME raw', "# DML"]
    for database, policy, value in [("plant", "raw", 70), ("plant", "hourly", 75), ("a b", "raw", 5)]:
        lines += [f"# CONTEXT-DATABASE:{database}", f"# CONTEXT-RETENTION-POLICY:{policy}", f"m v={value} {NS}"]
        lines += [f"m v=?{value + 1} {NS + 10**9}"] * (value != 70)
    output = db.load(write_lines("f.lp", *lines), code=1)
    assert "3 of 5 lines were imported" in output
    assert f"plant/hourly/m is stored in {db.name}.m__hourly" in output
    db.load(write_lines("f.lp.failed", Path("f.lp.failed").read_text().replace("?", "")))
    assert [db.select("v", table) for table in ("m", "m__hourly", "m__2")] == [[(70,)], [(75,), (76,)], [(5,), (6,)]]


def test_an_export_with_several_policies_needs_the_default_one(db: ImportDatabase) -> None:
    lines = [f"CREATE DATABASE plant WITH NAME {policy}" for policy in ("hourly", "autogen")]
    for policy, value in ("autogen", 70), ("hourly", 75):
        lines += ["# CONTEXT-DATABASE:plant", f"# CONTEXT-RETENTION-POLICY:{policy}", f"m v={value} {NS}"]
    for options in [], ["--default-policy", "daily"]:
        assert "use --default-policy" in db.load(write_lines("f.lp", *lines), *options, code=1)
    assert not db.exists()
    db.load("f.lp", "--default-policy", "autogen")
    db.load(write_lines("sender.lp", f"m v=71 {NS + 10**9}"))  # mapped like an HTTP write
    assert [db.select("v", table) for table in ("m", "m__hourly")] == [[(70,), (71,)], [(75,)]]


@pytest.mark.parametrize("commands", [("ns", "s", "n"), ("n", "s", "sn")])
@pytest.mark.parametrize("has_sender", [False, True])
@pytest.mark.parametrize("second", ["south", None])
def test_influx_databases_map_to_the_same_tables_in_repeated_imports(
    db: ImportDatabase, commands: tuple[str, ...], has_sender: bool, second: str | None
) -> None:
    for file, name, value in ("n", "north", 70), ("s", second or db.name, 99):
        write_lines(
            f"{file}.lp", f"# CONTEXT-DATABASE:{name}", "# CONTEXT-RETENTION-POLICY:autogen", f"m v={value} {NS}"
        )
    plain = write_lines("plain.lp", f"m v=1 {NS + 10**9}")  # mapped like an HTTP write
    if has_sender:
        db.load(plain)
    for files in commands:
        db.load(*(f"{file}.lp" for file in files))
    db.load(plain)
    tables = [db.select("v"), db.select("v", "m__2")]
    if second is None and commands[0] == "ns":  # the database with the target's name has priority
        assert sorted(tables) == [[(1,), (99,)], [(70,)]]
    else:
        assert tables == [[(1,), (70,)], [(99,)]]
    assert len(fetch(db.tables, f"SHOW TABLES FROM {db.name}")) == 2


def test_the_unit_of_timestamps_is_detected_for_each_file(db: ImportDatabase) -> None:
    lines = [f"m v={power} {(T0 // 1000 + power) * 10**power}" for power in (0, 3, 6, 9)]
    assert "--time-format" in db.load(write_lines("mixed.lp", *lines), code=1)
    assert "would be overwritten" in db.load(write_lines("s.lp", lines[0]), write_lines("ns.lp", f"m v=1 {NS}"), code=1)
    db.load(*(write_lines(f"{index}.lp", line) for index, line in enumerate(lines)))
    assert db.select("time, v") == [(T0 + 1000 * power, power) for power in (0, 3, 6, 9)]


def test_conflicting_line_protocol_names_get_suffixes_and_can_be_renamed(db: ImportDatabase) -> None:
    file = write_lines("f.lp", f"m,status=ok status=1i,time=2i,b=3,B=4,x=5 {NS}", f"m x=6 {NS}")
    assert "status__field" in db.load(file)
    assert db.select("x, status, status__field, time__field, b, b__2")[0] == (5, "ok", 1, 2, 3, 4)
    output = db.load(file, *(f"--rename={pair}" for pair in ("m=n", "status=code", "time=took", "B=c", "x=")))
    assert "6 values read = 4 stored + 0 empty + 0 rejected + 2 excluded" in output
    assert db.select("status, code, took, b, c", "n") == [("ok", 1, 2, 3, 4)]
    assert "Line 1: --rename gives two values" in db.load(file, "--rename", "B=b", code=1)
    assert "6 excluded" in db.load(file, "--rename", "m=")
    assert "no measurement, tag or field" in db.load(file, "--rename", "y=z", code=1)


@pytest.mark.parametrize("chunk_bytes", [1, 1_000])
def test_a_rejected_point_keeps_its_line_breaks(
    db: ImportDatabase, monkeypatch: pytest.MonkeyPatch, chunk_bytes: int
) -> None:
    monkeypatch.setattr(line_survey, "CHUNK_BYTES", chunk_bytes)
    point = f'm v="a\n# CONTEXT-RETENTION-POLICY:x\n\nb" {NS + 10**9}'
    db.load(write_lines("f.lp", f"\ufeffm v=1 {NS}", point, f"m v=2 {NS + 2 * 10**9}"), code=1)
    assert (Path("f.lp.failed").read_text(), db.select("v")) == (f"{point}\n", [(1,), (2,)])


def test_a_field_with_integers_and_floats_becomes_double(db: ImportDatabase) -> None:
    later = (T0 + 90 * DAY) * 10**6
    files = write_lines("a.lp", f"m v=19i,n={2**53 + 1}i,k=3i {NS}"), write_lines("b.lp", f"m v=19.5 {later}")
    db.load(*files)
    db.load(write_lines("c.lp", f"m k=0.25 {later}"))
    assert "would round stored integers" in db.load(write_lines("d.lp", f"m n=0.5 {later}"), code=1)
    assert db.select("v, n, k") == [(19, 2**53 + 1, 3), (19.5, None, 0.25)]


@pytest.mark.parametrize("chunk_bytes", [1, 1_000])
def test_a_truncated_time_does_not_overwrite_another_point(
    db: ImportDatabase, monkeypatch: pytest.MonkeyPatch, chunk_bytes: int
) -> None:
    monkeypatch.setattr(line_survey, "CHUNK_BYTES", chunk_bytes)
    file = write_lines("f.lp", f"m v=1 {NS + 1}", f"m v=2 {NS + 2}", f"m w=3 {NS + 3}")
    assert "3 values read = 2 stored + 0 empty + 1 rejected" in db.load(file, code=1)
    assert (Path("f.lp.failed").read_text(), db.select("v, w")) == (f"m v=2 {NS + 2}\n", [(1, 3)])
    db.load(file, "--last-wins", "--replace")
    assert db.select("v, w") == [(2, 3)]


@pytest.mark.parametrize("repeated", [[], [0], [1 << 63], [2**64 - 1]])
def test_duplicate_hashes_are_detected_across_sorted_runs(monkeypatch: pytest.MonkeyPatch, repeated: list[int]) -> None:
    monkeypatch.setattr(hashes, "RUN_HASHES_MAX", 10)
    values = np.array([2**64 - 1, *range(0, 2**64, 2**58), *repeated], np.uint64)
    with closing(hashes.RepeatedHashes()) as seen:
        for part in np.array_split(values, 11):
            seen.add(part)
        assert seen.has_duplicates() == bool(repeated)
