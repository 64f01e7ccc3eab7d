"""A new table gets the only text column that tells rows of equal time apart as a tag."""

from collections.abc import Callable

import pyarrow.csv
import pyarrow.parquet
import pytest

from iotdb_cluster.cli.import_export.files import column_input, records
from tests.cli.import_export.import_database import ImportDatabase, fetch, write_lines

pytestmark = pytest.mark.slow

T0 = 1_741_939_200_000
NOTE = "the only text column with recurring values that tells rows of equal time apart"
REFUSAL = "would be overwritten, so nothing was written"
BY_TIME = [(step, unit) for step in range(200) for unit in range(4)]
BY_UNIT = [(step, unit) for unit in range(4) for step in range(400)]


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "BLOCK_BYTES", 8_000)


def readings(header: str, cells: Callable[[int, int], str], *more: str, order: list = BY_TIME) -> str:
    rows = (f"{T0 + step},{cells(step, unit)},{step}.{unit}" for step, unit in order)
    return write_lines("f.csv", f"time,{header},kw", *rows, *more)


def tags(db: ImportDatabase) -> list[str]:
    return [name for name, _, category in fetch(db.tables, f"DESC {db.name}.m") if category == "TAG"]


@pytest.mark.parametrize("order", [BY_TIME, BY_UNIT], ids=["by time", "by unit"])
@pytest.mark.parametrize(("name", "form"), [("meter", "csv"), ("zaehler", "csv"), ("zaehler", "parquet")])
def test_the_separating_column_becomes_a_tag(db: ImportDatabase, name: str, form: str, order: list) -> None:
    duplicate = f"{T0},u0,ok,note 0 0,0.0"
    file = readings(f"{name},quality,note", lambda step, unit: f"u{unit},ok,note {step} {unit}", duplicate, order=order)
    if form == "parquet":
        pyarrow.parquet.write_table(pyarrow.csv.read_csv(file), file := "f.parquet")
    assert f"tag: {name}, {NOTE}" in db.load_table(file, "--dry-run")
    assert not db.exists()
    assert f"tag: {name}, {NOTE}" in db.load_table(file)
    assert NOTE not in db.load_table(file)
    assert tags(db) == [name]
    expected = sorted((T0 + step, f"u{unit}", float(f"{step}.{unit}")) for step, unit in order)
    assert db.select(f"time, {name}, kw") == expected


def test_the_first_part_can_decide_without_another_pass(db: ImportDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(column_input, "search_tag")
    db.load_table(readings("plant_id,phase", lambda _, unit: f"{unit // 2},L{unit % 2}"))
    assert tags(db) == ["plant_id", "phase"]


def test_later_rows_decide_between_two_columns(db: ImportDatabase) -> None:
    output = db.load_table(readings("a,b", lambda step, unit: f"x{unit if step < 199 else 0},y{unit}"))
    assert f"{NOTE} (rows that repeat a time: 600 of the 800 examined)" in output
    assert tags(db) == ["b"]


def test_the_rows_of_all_files_are_compared(db: ImportDatabase) -> None:
    db.load_table(*(write_lines(f"{n}.csv", "time,oven,v", f"{T0},o{n},1", f"{T0 + 1},o{n},2") for n in range(2)))
    assert db.select("oven, v") == [("o0", 1), ("o0", 2), ("o1", 1), ("o1", 2)]


@pytest.mark.parametrize(
    ("header", "cells", "more"),
    [
        ("a,b", lambda _, unit: f"x{unit},y{unit}", []),
        ("a,b", lambda _, unit: f"x{unit % 2},y{unit // 2}", []),
        ("a", lambda _, unit: f"{unit}", []),
        ("a", lambda step, unit: f"x{step}-{unit}", []),
        ("a", lambda _, unit: f"{'x' * 300}{unit}", []),
        ("a", lambda _, unit: f"x{unit}", [f"{T0},x0,9.5"]),
    ],
    ids=["two columns", "only a pair", "numbers", "no recurrence", "long text", "late conflict"],
)
def test_other_files_are_still_refused(db: ImportDatabase, header: str, cells: Callable, more: list[str]) -> None:
    assert REFUSAL in db.load_table(readings(header, cells, *more), code=1)
    assert not db.exists()


@pytest.mark.parametrize("options", [["--wide"], ["--tag", "b"], ["--type", "a=TEXT"]])
def test_options_take_precedence(db: ImportDatabase, options: list[str]) -> None:
    assert REFUSAL in db.load_table(readings("a,b", lambda _, unit: f"x{unit},y"), *options, code=1)


def test_an_existing_table_takes_precedence(db: ImportDatabase) -> None:
    db.create("(kw DOUBLE)")
    assert REFUSAL in db.load_table(readings("a", lambda _, unit: f"x{unit}"), code=1)


def test_last_wins_still_keeps_the_last_row(db: ImportDatabase) -> None:
    db.load_table(readings("a", lambda _, unit: f"x{unit}"), "--last-wins")
    assert (tags(db), db.select("a")) == ([], [("x3",)] * 200)


def test_rows_that_complement_each_other_stay_one_row(db: ImportDatabase) -> None:
    rows = [row for step in range(4) for row in (f"{T0 + step},auto,", f"{T0 + step},,1.5")]
    db.load_table(write_lines("f.csv", "time,a,kw", *rows))
    assert (tags(db), db.select("a, kw")) == ([], [("auto", 1.5)] * 4)
