"""`iotdb import --reference` loads lists of devices, power curves and tariffs."""

import json
from pathlib import Path

import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner

from iotdb_cluster.cli.import_export.export_command import export_command
from tests.cli.import_export.import_database import ImportDatabase, fetch, write_lines

pytestmark = pytest.mark.slow

BY_TURBINE = "--reference", "--tag", "turbine"
BY_WIND = "--reference", "--tag", "wind"
HEADER = "turbine", "model", "built", "rated"
REGISTER = [("T1", "E82", "2019-03-01", 2000.0), ("T2", "V90", "2021-11-30", 3000.0), ("T3", None, None, 2300.5)]
CURVE = [("3.0", 25.5), ("3.5", 60.0), ("10.0", 1800.0)]


def rows(db: ImportDatabase) -> list[tuple]:
    return sorted(fetch(db.tables, f"SELECT * FROM {db.name}.m"), key=lambda row: (len(str(row[0])), row[0]))


def definition(db: ImportDatabase) -> str:
    return fetch(db.tables, f"SHOW CREATE TABLE {db.name}.m")[0][1].replace('"', "")


def write_register(form: str) -> str:
    name = f"register.{form}"
    records = [dict(zip(HEADER, row, strict=True)) for row in REGISTER]
    if form == "xlsx":
        book = openpyxl.Workbook()
        for row in (["Wind park North"], [], HEADER, *REGISTER):
            book.active.append(row)
        book.save(name)
    elif form == "parquet":
        pq.write_table(pa.Table.from_pylist(records), name)
    elif form == "json":
        Path(name).write_text(json.dumps(records))
    else:
        write_lines(name, *(",".join(str(cell or "") for cell in row) for row in (HEADER, *REGISTER)), ",,,")
    return name


@pytest.mark.parametrize("form", ["csv", "xlsx", "json", "parquet"])
def test_a_register_is_undated_although_it_has_dates(db: ImportDatabase, form: str) -> None:
    output = db.load_table(write_register(form), *BY_TURBINE)
    assert "undated reference table" in output
    assert "$time" not in output
    assert definition(db).startswith("CREATE REFERENCE TABLE m (turbine STRING TAG,model TEXT FIELD,built TEXT")
    db.load_table(write_register("csv"))  # the table decides, and equal values are no change
    assert rows(db) == REGISTER


@pytest.mark.parametrize("count", [1, 3, 30])
def test_rows_of_words_are_not_taken_for_headers(db: ImportDatabase, count: int) -> None:
    owners = [(f"T{number}", "north", None if number % 2 else "seller") for number in range(count)]
    lines = (";".join(cell or "" for cell in row) for row in owners)
    db.load_table(write_lines("f.csv", "Owners;;", "Turbine;Park;Time", *lines), *BY_TURBINE)
    assert rows(db) == owners


def test_a_file_without_the_stored_key_is_refused(db: ImportDatabase) -> None:
    db.load_table(write_lines("f.csv", "turbine,rated", "T1,2000", "T2,3000"), *BY_TURBINE)
    other = write_lines("g.csv", "Anlage;rated", "T6;2500")
    assert "--rename COLUMN=turbine" in db.load_table(other, code=1)
    db.load_table(other, "--rename", "Anlage=turbine")
    assert rows(db) == [("T1", 2000.0), ("T2", 3000.0), ("T6", 2500.0)]


def test_a_list_can_have_only_keys(db: ImportDatabase) -> None:
    db.load_table(write_lines("f.csv", "turbine", "North 1", "North 2"), *BY_TURBINE)
    assert rows(db) == [("North 1",), ("North 2",)]


def test_a_numeric_key_can_be_cast_and_has_one_spelling(db: ImportDatabase) -> None:
    db.load_table(write_lines("de.csv", "wind;kw", "m/s;kW", "3,0;25,5", "3,5;60", "10,0;1800"), *BY_WIND)
    db.load_table(write_lines("en.csv", "wind,kw", "3,25.5", "3.50,60", "10,1800"))
    assert rows(db) == CURVE
    assert fetch(db.tables, f"SELECT kw FROM {db.name}.m WHERE CAST(wind AS DOUBLE) = 3.5") == [(60.0,)]


@pytest.mark.parametrize(
    "lines",
    [
        ("wind,kw", "-,-", "3.0,25.5", "3.5,60", "10.0,1800"),
        ('"wind","kw"', '"3.0","25.5"', '"3.5","60"', '"10.0","1800"'),
    ],
    ids=["dashes for units", "all in quotes"],
)
def test_a_curve_as_programs_save_it(db: ImportDatabase, lines: tuple[str, ...]) -> None:
    db.load_table(write_lines("f.csv", *lines), *BY_WIND)
    assert rows(db) == CURVE


def test_keys_are_stored_although_no_value_is_known_yet(db: ImportDatabase) -> None:
    db.load_table(write_lines("f.csv", "turbine,rated", "T1,", "T2,"), *BY_TURBINE)
    assert [row[0] for row in rows(db)] == ["T1", "T2"]


def test_codes_stay_as_they_are_written(db: ImportDatabase) -> None:
    name = write_lines("f.csv", "position,kw", "1.1,1", "1.10,2")
    assert "1.1 and 1.10 are the same number" in db.load_table(name, "--reference", "--tag", "position", code=1)
    db.load_table(name, "--reference", "--tag", "position", "--type", "position=STRING")
    assert rows(db) == [("1.1", 1.0), ("1.10", 2.0)]


def test_with_a_time_the_table_is_dated(db: ImportDatabase) -> None:
    name = write_lines("f.csv", "turbine,valid_from,price", "T1,1965-01-01,0.5", "T1,2200-01-01,")
    db.load_table(name, *BY_TURBINE, "--time", "valid_from", "--zone", "UTC")
    assert (
        definition(db) == "CREATE REFERENCE TABLE m (valid_from TIMESTAMP TIME,turbine STRING TAG,price DOUBLE FIELD)"
    )
    db.load_table(name, "--zone", "UTC")
    assert db.select("year(valid_from), price") == [(1965, 0.5), (2200, None)]


def test_another_value_for_a_key_needs_an_option(db: ImportDatabase) -> None:
    twice = write_lines("twice.csv", "turbine,rated", "T1,1", "T2,2", "T1,3")
    refusal = db.load_table(twice, *BY_TURBINE, code=1)
    assert "lines 2 and 4" in refusal
    assert "1970" not in refusal
    assert not db.exists()
    db.load_table(twice, *BY_TURBINE, "--last-wins")
    changed = write_lines("changed.csv", "turbine,rated", "T2,5")
    assert "is 5.0, but 2.0 is stored: use --replace" in db.load_table(changed, code=1)
    db.load_table(changed, "--replace")
    assert rows(db) == [("T1", 3.0), ("T2", 5.0)]


def test_a_row_without_a_key_is_rejected(db: ImportDatabase) -> None:
    output = db.load_table(write_lines("f.csv", "turbine,rated", "T1,1", "T2,2", ",3"), *BY_TURBINE, code=1)
    assert "it has no turbine" in output
    assert rows(db) == [("T1", 1.0), ("T2", 2.0)]
    assert Path("f.csv.failed").read_text() == "turbine,rated\n,3\n"


def test_refusals_name_the_way_on(db: ImportDatabase) -> None:
    name = write_lines("f.csv", "turbine,rated", "T1,1", "T2,2")
    assert "--reference" in db.load_table(name, code=1)
    assert "use --tag NAME for each column of the key, among turbine, rated." in db.load_table(
        name, "--reference", code=1
    )
    db.create("(turbine TAG, rated DOUBLE)")
    assert "is not a reference table" in db.load_table(name, *BY_TURBINE, code=1)
    db.tables.execute(f"DROP TABLE {db.name}.m")
    db.load_table(name, *BY_TURBINE)
    assert "ADD COLUMN since TIME" in db.load_table(name, "--time", "rated", code=1)
    assert "undated reference table" in db.load(write_lines("f.lp", "m,turbine=T1 rated=9 1700000000000000000"), code=1)
    assert rows(db) == [("T1", 1.0), ("T2", 2.0)]


@pytest.mark.parametrize("arguments", [["-o", "out.csv", "--types"], ["-o", "out.parquet"], ["-o", "out.csv"]])
def test_an_export_can_be_imported_again(db: ImportDatabase, arguments: list[str]) -> None:
    db.load_table(write_register("csv"), *BY_TURBINE)
    before = definition(db)
    exported = CliRunner().invoke(export_command, ["m", "-p", str(db.tree.port), "--database", db.name, *arguments])
    assert exported.exit_code == 0, exported.output
    db.tables.execute(f"DROP TABLE {db.name}.m")
    db.load_table(arguments[1], *(BY_TURBINE if arguments[-1] == "out.csv" else ["--reference"]))
    assert (definition(db), rows(db)) == (before, REGISTER)
