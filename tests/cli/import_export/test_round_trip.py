"""Tests the import and export commands against a real node."""

import gzip
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.cli.client.connection import Disconnected, RemoteResultSet, ServerConnection, first_failure
from iotdb_cluster.cli.import_export import tablet_sender
from iotdb_cluster.cli.import_export.files.batch import ValueCounts
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.import_session import RetriesExhausted
from iotdb_cluster.cli.import_export.importer import ImportReporter, import_files
from iotdb_cluster.cli.import_export.tablet_sender import insert_request
from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects import V1_0
from tests.support.commands import run_iotdb

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
WAIT_S = 120
STRINGS = [
    *("plain", 'a,"b"\nc', "motor\rstopped", "a\\,b", "", None, "NA"),
    *("4711_001", "007", " both ", "\u2028", "1,5", "true"),
]
COLUMNS: dict[str, tuple[DataType, list[Any]]] = {
    "t": (DataType.TEXT, STRINGS),
    "code": (DataType.TEXT, [f"{index:03}" for index in range(13)]),
    "d": (DataType.DOUBLE, [0.1, 20.0, 1e22, float("nan"), float("-inf"), None, -0.0, 5e-324, 1.5, 2.5, 3, 1e-7, 7]),
    "f": (DataType.FLOAT, [0.1, 20.0, 3.4028235e38, None, 1.5, 2.5, 1e-45, 1.0, 2.0, 3.0, 4.0, 5.0, 6.5]),
    "i": (DataType.INT32, [1, -(1 << 31), (1 << 31) - 1, None, 0, 1, 2, 3, 4, 5, 6, 7, 8]),
    "l": (DataType.INT64, [1, -(1 << 63), (1 << 63) - 1, None, 1 << 53, (1 << 53) + 1, 2, 3, 4, 5, 6, 7, 8]),
    "b": (DataType.BOOLEAN, [True, False, None] * 4 + [True]),
}  # fmt: skip
TIMES = [-1, 0, 1, 1_609_459_200_000, 1_625_097_600_123, *range(1_700_000_000_000, 1_700_000_000_008)]


def run(command: str, port: str, *arguments: str) -> tuple[int, str]:
    """Run the import or export command in this process. Return its exit code and output."""
    result = run_iotdb(command, "-p", port, *arguments)
    return result.returncode, result.stdout + result.stderr


def run_process(command: str, port: str, *arguments: str, stdin: bytes | None = None, **env: str) -> tuple[int, str]:
    """Run the import or export command in a new process, in Berlin time. Return its exit code and output."""
    process = subprocess.run(
        [sys.executable, "-m", "iotdb_cluster", command, "-p", port, *arguments],
        env={**os.environ, "PYTHONPATH": str(ROOT), "TZ": "Europe/Berlin", **env},
        input=stdin,
        stdin=subprocess.DEVNULL if stdin is None else None,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=WAIT_S,
        check=False,
    )
    return process.returncode, process.stdout.decode()


@pytest.fixture
def connection(port: str) -> Iterator[ServerConnection]:
    opened = ServerConnection("127.0.0.1", int(port))
    opened.open("root", "root", "UTC")
    yield opened
    opened.close()


def rows(connection: ServerConnection, query: str) -> dict[str, list[Any]]:
    result = connection.execute(query)
    assert isinstance(result, RemoteResultSet)
    columns: dict[str, list[Any]] = {}
    for page in result.pages():
        for item in page.columns:
            columns.setdefault(item.name, []).extend(map(repr, item.cells.tolist()))
    return columns


def store(connection: ServerConnection, device: str) -> dict[str, list[Any]]:
    kinds = tuple(kind for kind, _ in COLUMNS.values())
    columns = [Column.of(kind, cells) for kind, cells in COLUMNS.values()]
    tablet = Tablet(device, shape_of(tuple(COLUMNS), kinds), np.array(TIMES), columns)
    assert first_failure(connection.call("insertTablet", insert_request(connection.session, tablet))) is None
    return rows(connection, f"select {', '.join(COLUMNS)} from {device}")


@pytest.mark.parametrize("name", ["all.csv", "all.csv.gz", "all.jsonl", "all.jsonl.zst", "all.parquet"])
def test_export_and_import_round_trip_in_each_format(
    port: str, connection: ServerConnection, tmp_path: Path, name: str
) -> None:
    """Exporting and importing a device restores its rows, in each file format.

    The series are deleted before the import, so their types must come from the file.
    """
    device = f"root.trip.{re.sub('[^a-z]', '_', name)}"
    before = store(connection, device)
    assert run("export", port, device, "-o", str(tmp_path / name), "--types", "--zone", "Europe/Berlin")[0] == 0
    connection.execute(f"delete timeseries {device}.*")
    code, output = run("import", port, str(tmp_path / name))
    assert (code, "Import complete" in output) == (0, True), output
    after = rows(connection, f"select {', '.join(COLUMNS)} from {device}")
    assert after == before


def test_export_prints_csv_jsonl_and_errors_in_expected_format(port: str, connection: ServerConnection) -> None:
    connection.execute("insert into root.out.d(time, t, x) values(2021-07-01T12:00:00+02:00, 'a \"b\"', 20)")
    code, csv = run_process("export", port, "select t, x from root.out.d", "--types")
    assert (code, csv) == (
        0,
        'Time,root.out.d.t(TEXT),root.out.d.x(FLOAT)\n2021-07-01T12:00:00.000+02:00,"a ""b""",20.0\n',
    )
    code, lines = run("export", port, "root.out.d", "--format", "jsonl", "--numbers")
    assert json.loads(lines) == {"Time": 1_625_133_600_000, "root.out.d.t": 'a "b"', "root.out.d.x": 20.0}
    assert run("export", port, "select count(x) from root.out.d") == (0, "count(root.out.d.x)\n1\n")
    code, output = run("export", port, "nonsense")
    assert (code, output[:4]) == (1, "700:")


def test_import_dry_run_prints_plan_and_writes_nothing(port: str, connection: ServerConnection, tmp_path: Path) -> None:
    file = tmp_path / "boiler.csv"
    file.write_text("date;temp (°C);état\n04.03.2021;20,5;ok\n14.07.2021;21;\n")
    code, output = run_process("import", port, "--dry-run", str(file))
    assert code == 0
    assert "time: date, read in Europe/Berlin" in output
    assert "2021-03-03T23:00:00Z to 2021-07-13T22:00:00Z" in output
    assert "root.boiler.temp_C DOUBLE: 20.5, 21.0  <- temp (°C)" in output
    assert rows(connection, "select * from root.boiler") == {}
    code, output = run("import", port, str(file), "--device", "root.plant.boiler")
    assert (code, "2 rows: 3 points, 2 series of 1 device," in output) == (0, True), output
    assert rows(connection, "select etat from root.plant.boiler")["root.plant.boiler.etat"] == ["b'ok'"]


def test_rejected_rows_can_be_corrected_and_imported_again(
    port: str, connection: ServerConnection, tmp_path: Path
) -> None:
    file = tmp_path / "x.csv"
    file.write_text("Time,root.mend.a(INT32),root.mend.b\n1,1,x\n2,2.5,y\n3,3,z\n")
    code, output = run("import", port, str(file))
    assert (code, "2 of 3 rows were imported" in output) == (1, True), output
    failed = tmp_path / "x.csv.failed"
    assert failed.read_text() == "Time,root.mend.a(INT32),root.mend.b\n2,2.5,y\n"
    assert (tmp_path / "x.csv.failed.reasons").read_text().startswith("Line '3', column 'root.mend.a': '2.5' can't")
    failed.write_text(failed.read_text().replace("2.5", "2"))
    assert run("import", port, str(failed))[0] == 0
    assert rows(connection, "select a from root.mend")["root.mend.a"] == ["1", "2", "3"]


def test_import_reads_standard_input_and_directories(port: str, connection: ServerConnection, tmp_path: Path) -> None:
    text = b"time,a\n2021-01-01,1\n"
    assert run_process("import", port, "-", "--device", "root.pipe", stdin=text)[0] == 0
    for day in (2, 3):
        folder = tmp_path / "all" / str(day)
        folder.mkdir(parents=True)
        value = "2.5" if day == 3 else "2"
        (folder / "a.csv.gz").write_bytes(gzip.compress(f"time,a\n2021-01-0{day},{value}\n".encode()))
    assert run("import", port, str(tmp_path / "all"), "--device", "root.folder")[0] == 0
    assert rows(connection, "select a from root.pipe")["root.pipe.a"] == ["1"]
    assert rows(connection, "select a from root.folder")["root.folder.a"] == ["2.0", "2.5"]


class FailingConnection(ServerConnection):
    """A connection that fails permanently from the third tablet on."""

    tablets = 0

    def send(self, method: str, *arguments: Any) -> None:
        FailingConnection.tablets += method == "insertTablet"
        if method == "insertTablet" and FailingConnection.tablets >= 3:
            raise Disconnected("the server closed the connection")
        super().send(method, *arguments)


def test_interrupted_import_resumes_where_it_stopped(
    port: str, connection: ServerConnection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tablet_sender, "IN_FLIGHT_MAX", 1)
    monkeypatch.setattr(FailingConnection, "tablets", 0)
    file = tmp_path / "long.csv.gz"
    count = 400_000
    lines = "".join(f"{1_700_000_000 + index},{index},Störung {index}\n" for index in range(count))
    file.write_bytes(gzip.compress(f"time,n,t\n{lines}".encode("latin-1"), 1))
    output: list[str] = []

    def connect(kind: type[ServerConnection] = ServerConnection) -> ServerConnection:
        opened = kind("127.0.0.1", int(port))
        opened.open("root", "root", "UTC", V1_0)
        return opened

    def run_with(kind: type[ServerConnection]) -> bool:
        output.clear()
        options = Options(device="root.long", encoding="latin-1")
        reporter = ImportReporter(lambda *lines: output.extend(lines))
        return import_files(lambda: connect(kind), [str(file)], options, reporter, retry_s=0)

    with pytest.raises(RetriesExhausted):
        run_with(FailingConnection)
    assert (tmp_path / ".long.csv.gz.import-state").exists()
    connection.execute("delete from root.long")  # the remaining rows then show where the import resumed
    assert run_with(ServerConnection)
    assert any("resuming after" in line for line in output)
    assert f"{count:,} rows: {2 * count:,} points" in output[-3]
    assert output[-2] == f"{count + 1:,} lines read = {count:,} stored + 0 empty + 0 rejected + 1 skipped"
    assert output[-1] == str(ValueCounts(read=2 * count, stored=2 * count))
    result = rows(connection, "select count(n), sum(n) from root.long")
    stored = int(result["count(root.long.n)"][0])
    assert 0 < stored < count
    assert float(result["sum(root.long.n)"][0]) == sum(range(count - stored, count))
    assert [item.name for item in tmp_path.iterdir()] == ["long.csv.gz"]


def test_rows_denied_by_server_are_counted_as_rejected(port: str, connection: ServerConnection, tmp_path: Path) -> None:
    connection.execute("create user robert 'secret12'")
    file = tmp_path / "y.csv"
    file.write_text("Time,root.refused.a\n1,1\n2,2\n")
    code, output = run("import", port, str(file), "-u", "robert", "-pw", "secret12")
    assert code == 1
    assert "Line '2': 803: No permissions for this operation" in output
    assert "0 of 2 rows were imported\n0 rows: 0 points, 0 series of 0 devices" in output
    assert (tmp_path / "y.csv.failed").read_text() == file.read_text()
