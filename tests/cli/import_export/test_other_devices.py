"""An import stops before it replaces the rows of another device, and accepts a corrected file."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from iotdb_cluster.cli.import_export.files import other_devices, records
from tests.cli.import_export.import_database import ImportDatabase, fetch, write_lines

pytestmark = pytest.mark.slow

T0 = 1_741_939_200_000
REFUSAL = "would replace the rows of another device, so nothing was written"


class Target:
    """A table or a device of the tree."""

    def __init__(self, db: ImportDatabase, *, is_table: bool) -> None:
        self._db = db
        self._is_table = is_table

    def load(self, *arguments: str, code: int = 0) -> str:
        if self._is_table:
            return self._db.load_table(*arguments, code=code)
        return self._db.run("--device", f"root.{self._db.name}.m", *arguments, code=code).output

    def rows(self) -> list[tuple[Any, ...]]:
        if self._is_table:
            return sorted(fetch(self._db.tables, f"SELECT * FROM {self._db.name}.m"), key=repr)
        return fetch(self._db.tree, f"SELECT ** FROM root.{self._db.name}")


@pytest.fixture(params=["table", "tree"])
def target(db: ImportDatabase, request: pytest.FixtureRequest) -> Target:
    return Target(db, is_table=request.param == "table")


def readings(name: str, header: str, cells: Callable[[int], str], steps: range = range(6)) -> str:
    return write_lines(name, f"time,{header}", *(f"{T0 + step},{cells(step)}" for step in steps))


@pytest.mark.parametrize(
    ("name", "first", "second", "steps"),
    [
        ("MPRN", "10000000001", "10000000002", 6),
        ("MPRN", "10000000001", "10000000002", 1),
        ("CUPS", "ES0021000000000001AA", "ES0021000000000002AB", 6),
        ("Zähler (alt)", "Keller", "Dach", 1),
        ("unit", "A", "B", 6),
        ("note", "M-1001", "M-1002", 6),
        ("xq", "7", "8", 2),
        ("latitude", "52.52", "48.13", 6),
    ],
)
def test_a_second_device_is_refused(target: Target, name: str, first: str, second: str, steps: int) -> None:
    target.load(readings("1.csv", f"{name},kwh", lambda step: f"{first},{step}.5", range(steps)))
    before = target.rows()
    file = readings("2.csv", f"{name},kwh", lambda step: f"{second},{step}.25", range(steps))
    for options in ([], ["--dry-run"], ["--last-wins"]):
        output = target.load(file, *options, code=1)
        assert REFUSAL in output
        assert f"{name} is '{second}' in the file but '{first}' in the stored row" in output
    assert target.rows() == before
    target.load(file, "--replace")
    assert target.rows() != before


def test_the_advice_keeps_both_devices(target: Target) -> None:
    files = [readings(f"{n}.csv", "MPRN,kwh", lambda step, n=n: f"1000000000{n},{step}.{n}") for n in (1, 2)]
    assert " MPRN if that column names the device" in target.load(*files, code=1)
    for file in files:
        target.load(file, "--tag", "MPRN")
    assert {0.1, 0.2, 5.1, 5.2} <= {cell for row in target.rows() for cell in row}


def test_one_replaced_row_at_the_end_of_a_long_file_is_found(target: Target, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "BLOCK_BYTES", 2_000)
    monkeypatch.setattr(other_devices, "COMPARED_BYTES_MAX", 4_000)
    target.load(readings("1.csv", "k,kwh", lambda step: f"m1,{step}.5", range(999, 1_010)))
    target.load(readings("2.csv", "k,kwh", lambda step: f"m2,{step}.5", range(999)))
    assert REFUSAL in target.load(readings("2.csv", "k,kwh", lambda step: f"m2,{step}.5", range(1_000)), code=1)


def test_labels_are_compared_within_each_tag(target: Target) -> None:
    def sites(name: str, meters: list[str]) -> str:
        rows = (f"{T0 + step},it's {site},{meter},{step}.5" for step in range(3) for site, meter in enumerate(meters))
        return write_lines(name, "time,place,k,kwh", *rows)

    target.load(sites("1.csv", ["a", "b", "c", "d", "e"]), "--tag", "place")
    target.load(sites("1.csv", ["a", "b", "c", "d", "e", "f"]), "--tag", "place")
    output = target.load(sites("2.csv", ["a", "b", "c", "d", "a"]), "--tag", "place", code=1)
    assert "k is 'a' in the file but 'e' in the stored row" in output


def test_a_file_with_several_other_devices_is_refused(target: Target) -> None:
    target.load(readings("1.csv", "k,kwh", lambda step: f"{'ab'[step // 3]},{step}.5"))
    assert REFUSAL in target.load(readings("2.csv", "k,kwh", lambda step: f"{'cd'[step // 3]},{step}.7"), code=1)


def test_other_times_in_the_same_period_are_accepted(target: Target) -> None:
    target.load(readings("1.csv", "k,kwh", lambda step: f"m1,{step}.5", range(0, 12, 2)))
    target.load(readings("2.csv", "k,kwh", lambda step: f"m2,{step}.5", range(1, 12, 2)))
    assert len(target.rows()) == 12


@pytest.mark.parametrize(
    ("name", "before", "after"),
    [
        ("volts", lambda step: f"{230 + step}", lambda step: f"{231 + step}"),
        ("rain", lambda step: f"{9 if step == 2 else 0}", lambda _: "0"),
        ("kind", lambda step: "E" if step > 3 else "A", lambda _: "A"),
        ("kind", lambda _: "estimated", lambda _: "actual"),
        ("status", lambda _: "E", lambda _: "R"),
        ("REAL/ESTIMADO", lambda _: "E", lambda _: "R"),
        ("metodoObtencion", lambda _: "E", lambda _: "R"),
        ("exported", lambda _: "2025-04-01 10:00", lambda _: "2025-04-02 11:00"),
        ("ok", lambda _: "false", lambda _: "true"),
    ],
    ids=["readings", "spike", "estimates", "words", "status", "real or estimated", "method", "export time", "boolean"],
)
def test_a_corrected_file_is_accepted(target: Target, name: str, before: Callable, after: Callable) -> None:
    header = f"MPRN,kwh,{name}"
    target.load(readings("1.csv", header, lambda step: f"10000000001,{step}.5,{before(step)}"))
    target.load("1.csv")
    output = target.load(readings("1.csv", header, lambda step: f"10000000001,{step}.75,{after(step)}"))
    assert "Values with the same time are replaced" in output
    assert [row[0] for row in target.rows() if 0.75 in row] == [T0]


def test_a_corrected_constant_is_accepted(target: Target) -> None:
    for price in ("0.25", "0.30"):
        target.load(readings("1.csv", "kwh,price", lambda step, price=price: f"{step}.5,{price}"))
    assert [row[2] for row in target.rows()] == [0.3] * 6


@pytest.mark.parametrize(("name", "meters"), [("Account", ("11", "12")), ("Max", ("1", "2")), ("k", ("1.1", "1.2"))])
def test_every_interval_of_a_day_gets_the_tags_of_its_table(db: ImportDatabase, name: str, meters: tuple) -> None:
    db.create(f'("{name.lower()}" STRING TAG, value DOUBLE)')
    for meter in meters:
        db.load_table(write_lines("1.csv", f"{name},Date,08:00,16:00,24:00", f"{meter},2025-03-14,1.5,2.5,3.5"))
    assert db.select(f'"{name.lower()}", value') == [(meter, value) for meter in meters for value in (1.5, 2.5, 3.5)]


def test_files_of_the_same_name_do_not_replace_each_other(db: ImportDatabase) -> None:
    for folder in "ab":
        Path(folder).mkdir()
        readings(f"{folder}/{db.name}.csv", "k,kwh", lambda step, folder=folder: f"{folder},{step}.5")
    db.run("a")
    assert "use --device-column k, or another --device" in db.run("b", code=1).output
