"""An import changes no stored value without --replace, and needs no option if it changes none."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest

from iotdb_cluster.cli.client.connection import Disconnected, LoginOptions, ServerConnection
from iotdb_cluster.cli.import_export import stored_changes, stored_rows, tablet_sender
from iotdb_cluster.cli.import_export.files import planning, records
from iotdb_cluster.dialects import CURRENT_DIALECT, DEFAULT_DIALECT
from tests.cli.import_export.import_database import ImportDatabase, fetch, write_lines
from tests.support.commands import run_iotdb
from tests.support.processes import Processes
from tests.support.tsfile_writer import write_tsfile

pytestmark = pytest.mark.slow

T0 = 1_741_939_200_000
REFUSAL = "would change stored values, so nothing was written"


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
        ("ok", "false", "true", 1),
    ],
)
def test_a_second_device_is_refused(target: Target, name: str, first: str, second: str, steps: int) -> None:
    target.load(readings("1.csv", f"{name},kwh", lambda step: f"{first},{step}.5", range(steps)))
    before = target.rows()
    file = readings("2.csv", f"{name},kwh", lambda step: f"{second},{step}.25", range(steps))
    for options in ([], ["--dry-run"], ["--last-wins"]):
        output = target.load(file, *options, code=1)
        assert REFUSAL in output
        assert "in line 2, " in output
        assert f" at 2025-03-14T08:00:00Z is {second}, but {first} is stored" in output.replace("'", "").replace(
            ".0", ""
        )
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
    monkeypatch.setattr(stored_changes, "COMPARED_BYTES_MAX", 4_000)
    target.load(readings("1.csv", "k,kwh", lambda step: f"m1,{step}.5", range(999, 1_010)))
    target.load(readings("2.csv", "k,kwh", lambda step: f"m2,{step}.5", range(999)))
    file = readings("2.csv", "k,kwh", lambda step: f"m2,{step}.5", range(1_000))
    assert f"{REFUSAL}: in line 1001, " in target.load(file, code=1)


def test_values_are_compared_within_each_tag(target: Target) -> None:
    def sites(name: str, meters: list[str]) -> str:
        rows = (f"{T0 + step},it's {site},{meter},{step}.5" for step in range(3) for site, meter in enumerate(meters))
        return write_lines(name, "time,place,k,kwh", *rows)

    target.load(sites("1.csv", ["a", "b", "c", "d", "e"]), "--tag", "place")
    target.load(sites("1.csv", ["a", "b", "c", "d", "e", "f"]), "--tag", "place")
    output = target.load(sites("2.csv", ["a", "b", "c", "d", "a"]), "--tag", "place", code=1)
    assert "is 'a', but 'e' is stored" in output


def test_other_times_in_the_same_period_are_accepted(target: Target) -> None:
    target.load(readings("1.csv", "k,kwh", lambda step: f"m1,{step}.5", range(0, 12, 2)))
    target.load(readings("2.csv", "k,kwh", lambda step: f"m2,{step}.5", range(1, 12, 2)))
    assert len(target.rows()) == 12


@pytest.mark.parametrize("seed", range(4))
def test_exactly_the_files_that_change_a_value_are_refused(
    target: Target, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    random = Random(seed)
    monkeypatch.setattr(records, "BLOCK_BYTES", random.choice([150, 10_000]))
    monkeypatch.setattr(stored_changes, "COMPARED_BYTES_MAX", random.choice([1, 10_000]))
    monkeypatch.setattr(stored_rows, "LISTED_TAGS_MAX", random.choice([1, 100]))
    monkeypatch.setattr(stored_rows, "QUERIED_DEVICES_MAX", random.choice([1, 100]))
    monkeypatch.setattr(planning, "KEPT_FILE_BYTES_MIN", seed % 2 * 10_000)
    model: dict[tuple[int, str, str], float] = {}
    outcomes = set()
    for _ in range(12):
        start, sites = random.randrange(20), random.sample("abcd", 2)
        cells = {
            (T0 + step, site, field): model.get((T0 + step, site, field), random.randrange(99) + 0.5)
            for step in random.sample(range(start, start + 12), 8)
            for site in sites
            for field in random.sample("uvw", 2)
        }
        if random.random() < 0.5:
            cells[random.choice([cell for cell in cells if cell in model] or list(cells))] += 0.25
        lines = (
            ",".join([str(time), site, *(str(cells.get((time, site, field), "")) for field in "uvw")])
            for time, site in dict.fromkeys(cell[:2] for cell in cells)
        )
        changes = any(model.get(cell, value) != value for cell, value in cells.items())
        output = target.load(write_lines("f.csv", "time,site,u,v,w", *lines), "--tag", "site", code=int(changes))
        assert (REFUSAL in output) == changes
        outcomes.add(changes)
        if not changes:
            model |= cells
    assert outcomes == {False, True}
    assert sorted(cell for row in target.rows() for cell in row if isinstance(cell, float)) == sorted(model.values())


def test_values_of_every_type_equal_themselves(target: Target) -> None:
    header = "time,a(FLOAT),b(DOUBLE),c(INT64),d(BLOB),e(DATE),f(TIMESTAMP),g(TEXT),h(BOOLEAN)"
    cells = ["0.1", '"NaN"', str(2**62), "0xff00", "2025-03-14", "2025-03-14T10:00:00Z", "Größe", "true"]
    others = ["0.1000001", "1.5", str(2**62 + 1), "0xfe00", "2025-03-15", "2025-03-14T10:00:01Z", "größe", "false"]
    for _ in range(2):
        target.load(write_lines("f.csv", header, ",".join([str(T0), *cells])))
    for index, other in enumerate(others):
        file = write_lines("f.csv", header, ",".join([str(T0), *cells[:index], other, *cells[index + 1 :]]))
        assert f".m.{'abcdefgh'[index]} at " in target.load(file, code=1)


@pytest.mark.parametrize("file", ["m.csv.gz", "m.jsonl", "m.parquet"])
def test_an_export_equals_its_table(db: ImportDatabase, file: str) -> None:
    db.create("(dev TAG, kind ATTRIBUTE, kw FLOAT, n INT64, note TEXT, due DATE, raw BLOB)")
    values = (
        f"({T0}, 'it''s \\', 'x', 0.1, 7, '=1', '2025-03-01', X'ff'), ({T0}, null, null, 'NaN', null, '', null, null)"
    )
    db.tables.execute(f"INSERT INTO {db.name}.m VALUES {values}")
    assert (
        run_iotdb("export", "-p", db.tree.port, "--database", db.name, "m", "-o", Path(file).resolve()).returncode == 0
    )
    db.load_table(file)
    db.tables.execute(f"UPDATE {db.name}.m SET n = 8 WHERE n = 7")
    assert "is 7, but 8 is stored" in db.load_table(file, code=1)


def test_a_series_that_queries_round_can_be_imported_again(db: ImportDatabase) -> None:
    db.tree.execute(f"CREATE TIMESERIES root.{db.name}.m.v(`it's`) WITH DATATYPE=FLOAT, ENCODING=RLE")
    target = Target(db, is_table=False)
    for _ in range(2):
        target.load(readings("1.csv", "v,w", lambda step: f"{step}.23567,1.23"))
    assert REFUSAL in target.load(readings("1.csv", "v,w", lambda step: f"{step}.25567,1.23"), code=1)
    assert REFUSAL in target.load(readings("1.csv", "v,w", lambda step: f"{step}.23567,1.231"), code=1)


def test_the_advised_tag_keeps_a_file_that_does_not_name_its_device(db: ImportDatabase) -> None:
    db.load_table(readings("north.csv", "kw", lambda step: f"{step}.5"))
    assert "--file-tag NAME" in db.load_table(readings("south.csv", "kw", lambda step: f"{step}.7"), code=1)
    db.load_table("south.csv", "--file-tag", "hall")
    assert len(db.select("hall, kw")) == 12


@pytest.mark.parametrize("suffix", ["csv", "lp"])
def test_rows_of_other_devices_and_other_times_are_not_read(
    db: ImportDatabase, monkeypatch: pytest.MonkeyPatch, suffix: str
) -> None:
    def load(**spans: range) -> None:
        rows = [(T0 + step, site) for site, steps in spans.items() for step in steps]
        lines = ["time,site,v", *(f"{time},{site},1.5" for time, site in rows)]
        lines = lines if suffix == "csv" else [f"m,site={site} v=1.5 {time}" for time, site in rows]
        db.load_table(write_lines(f"f.{suffix}", *lines), *(("--tag", "site") if suffix == "csv" else ()))

    monkeypatch.setattr(planning, "KEPT_FILE_BYTES_MIN", 0)
    load(a=range(10), b=range(20), d=range(0, 20, 2))
    monkeypatch.setattr(stored_rows.StoredRows, "read", lambda *_: pytest.fail("stored rows were read"))
    load(c=range(20))
    load(a=range(50, 60), b=range(50, 60))
    if suffix == "csv":
        load(a=range(10, 30), b=range(20, 30))
        load(d=range(1, 20, 2))
    assert len(db.select("v")) == (120 if suffix == "csv" else 80)


@pytest.mark.parametrize("suffix", ["csv", "lp"])
def test_an_attribute_is_not_changed_by_rows_of_other_times(db: ImportDatabase, suffix: str) -> None:
    def owners(name: str, first_step: int, *rows: tuple[str, str]) -> str:
        timed = [(T0 + step, *row) for step, row in enumerate(rows, first_step)]
        if suffix == "lp":
            return write_lines(f"{name}.lp", *(f"m,unit={unit},owner={owner} v=1 {at}" for at, unit, owner in timed))
        return write_lines(f"{name}.csv", "time,unit,owner,v", *(f"{at},{unit},{owner},1" for at, unit, owner in timed))

    db.create("(unit TAG, owner ATTRIBUTE, v DOUBLE)")
    db.load_table(owners("a", 0, ("t1", "ann"), ("t2", "bob")))
    db.load_table(owners("b", 10, ("t1", "ann"), ("t3", "cy")))
    sold = owners("c", 20, ("t1", "ann"), ("t2", "cy"))
    assert "(unit='t2'), an attribute of all the device's rows, is 'cy', but 'bob' is" in db.load_table(sold, code=1)
    both = owners("d", 30, ("t4", "di")), owners("e", 40, ("t4", "ed"))
    assert f"is 'di' in {both[0]}, line" in db.load_table(*both, "--replace", code=1)
    assert len(db.select("v")) == 4
    db.load_table(sold, "--replace")
    for _ in range(2):
        db.load_table(*both, "--last-wins")
    assert set(db.select("unit, owner")) == {("t1", "ann"), ("t2", "cy"), ("t3", "cy"), ("t4", "ed")}


def test_only_the_newest_value_of_tsfiles_is_compared(db: ImportDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    device = f"root.{db.name}.d"
    for version in (1, 2):
        write_tsfile(Path(f"data/1-{version}-0-0.tsfile"), [(device, "v", {1: 0.5, 2: version + 0.5})])
    monkeypatch.setattr(tablet_sender, "IN_FLIGHT_MAX", 1)
    send, sent = ServerConnection.send, []

    def lose_second_file(connection: ServerConnection, method: str, *arguments: Any) -> None:
        sent.append(method)
        if sent.count("insertTablet") > 1:
            raise Disconnected("the server closed the connection")
        send(connection, method, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(ServerConnection, "send", lose_second_file)
        db.run("data", "--retry-seconds", 0, code=2)
    assert fetch(db.tree, f"SELECT v FROM {device}") == [(1, 0.5), (2, 1.5)]
    for _ in range(2):  # resumes, then starts again
        db.run("data")
    assert "is 1.5, but 2.5 is stored" in db.run("data/1-1-0-0.tsfile", code=1).output
    write_tsfile(Path("data/1-3-0-0.tsfile"), [(device, "v", {2: 3.5})])
    assert "is 3.5, but 2.5 is stored" in db.run("data", code=1).output
    assert fetch(db.tree, f"SELECT v FROM {device}") == [(1, 0.5), (2, 2.5)]


def test_an_account_that_cannot_read_needs_replace_and_is_never_denied(tmp_path: Path) -> None:
    (file := tmp_path / "f.csv").write_text(f"time,site,v\n{T0},north,2.5\n")
    table = "--database", "d", "--table", "m"
    tree = "--device", "root.t", "--tag", "site"
    with Processes(tmp_path / "node", nodes=1) as cluster:
        login = LoginOptions("127.0.0.1", cluster.ports[0], "root", "root", "+00:00")
        with closing(login.connect(DEFAULT_DIALECT)) as old, closing(old.open_another(CURRENT_DIALECT, True)) as tables:
            for statement in (
                "CREATE DATABASE d",
                "CREATE TABLE d.m (site TAG, v DOUBLE)",
                f"INSERT INTO d.m VALUES ({T0}, 'north', 1.5)",
                *(f"CREATE USER {name} 'secret-1843'" for name in ("writer", "partly", "reader")),
                "GRANT INSERT ON d.m TO USER writer",
                "GRANT INSERT ON DATABASE d TO USER partly",
                "GRANT SELECT ON d.m WHERE site = 'south' TO USER partly",
                "GRANT INSERT, SELECT ON d.m WHERE site = 'north' TO USER reader",
            ):
                tables.execute(statement)
            old.execute(f"INSERT INTO root.t.north(time, v) VALUES ({T0}, 1.5)")
            old.execute("GRANT USER writer PRIVILEGES 'INSERT_TIMESERIES', 'CREATE_TIMESERIES' ON root.t")
            old.execute("GRANT USER partly PRIVILEGES 'INSERT_TIMESERIES', 'READ_TIMESERIES' ON root.t.north")

            def run(user: str, *options: str) -> str:
                result = run_iotdb("import", "-p", cluster.ports[0], "-u", user, "-pw", "secret-1843", *options, file)
                return f"{result.returncode} {result.stderr}"

            for user, target in ("writer", table), ("partly", table), ("writer", tree):
                assert run(user, *target).startswith("1 import cannot check that it keeps the stored values")
            for user, target in ("reader", table), ("partly", tree):
                assert "is 2.5, but 1.5 is stored" in run(user, *target)
            assert fetch(tables, "SELECT v FROM d.m") == [(1.5,)]
            assert run("writer", "--device", "root.t.new", "--tag", "site") == "0 "
            assert run("writer", *table, "--replace") == run("writer", *tree, "--replace") == "0 "
            assert run("reader", *table) == run("partly", *tree) == "0 "
    (audit_log,) = tmp_path.rglob("log_audit.log")
    assert "user=writer" in audit_log.read_text()
    assert "denied" not in audit_log.read_text()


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
    assert "use another --device, or --device-column k" in db.run("b", code=1).output
