"""A path with too many series for one column each is exported by device, and import restores it."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from iotdb_cluster.cli.client.connection import RemoteResultSet, ServerConnection
from iotdb_cluster.cli.import_export.export_command import export_command
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.importer import ImportReporter, import_files
from iotdb_cluster.dialects import V1_0

pytestmark = pytest.mark.slow

# Import gives some of these names a special role in other files.
CELLS = {
    "value": ("FLOAT", "1.5"),
    "name": ("STRING", "'=1+1'"),
    "zone": ("TEXT", "'UTC'"),
    "date": ("DATE", "'2024-06-30'"),
    "seen": ("TIMESTAMP", "1700000000123"),
    "device": ("TEXT", "'pump'"),
    "Größe (mm)": ("INT64", "7"),
    "raw": ("BLOB", "X'00ff'"),
    "on": ("BOOLEAN", "true"),
}
T0 = 1_700_000_000_000


def connect(port: str) -> ServerConnection:
    connection = ServerConnection("127.0.0.1", int(port))
    connection.open("root", "root", "UTC", V1_0)
    return connection


@pytest.fixture
def connection(port: str) -> Iterator[ServerConnection]:
    with closing(connect(port)) as opened:
        yield opened


def add_wide_devices(connection: ServerConnection, path: str, devices: int) -> None:
    names = ", ".join(f"s{number}" for number in range(260))
    for device in range(devices):
        values = ", ".join(str(device * 1_000 + number) for number in range(260))
        connection.execute(f"INSERT INTO {path}.d{device}(time, {names}) VALUES ({T0 + device}, {values})")


def points(connection: ServerConnection, path: str) -> dict[tuple[Any, ...], Any]:
    results = connection.execute(f"SELECT * FROM {path}, {path}.** ALIGN BY DEVICE")
    assert isinstance(results, RemoteResultSet)
    return {
        (device, column.name, column.client_type, time): cell
        for page in results.pages()
        for column in page.columns[2:]
        for time, device, cell in zip(*(source.cells.tolist() for source in (*page.columns[:2], column)), strict=True)
        if cell is not None
    }


def export(port: str, *arguments: str) -> Result:
    return CliRunner().invoke(export_command, ["-p", port, "--zone", "UTC", *arguments])


@pytest.mark.parametrize("form", ["csv", "jsonl", "parquet"])
def test_export_of_many_series_aligns_by_device_and_round_trips(
    port: str, connection: ServerConnection, tmp_path: Path, form: str
) -> None:
    path, file = f"root.fleet_{form}", str(tmp_path / f"fleet.{form}")
    connection.execute(f"CREATE DATABASE {path}")
    add_wide_devices(connection, path, 4)
    for device in (path, f"{path}.north.`d-1`", f"{path}.`7`"):
        for name, (kind, cell) in CELLS.items():
            connection.execute(f"CREATE TIMESERIES {device}.`{name}` {kind}")
            connection.execute(f"INSERT INTO {device}(time, `{name}`) VALUES ({T0 + len(name) % 2}, {cell})")
    before = points(connection, path)
    assert len(before) == 4 * 260 + 3 * len(CELLS)
    exported = export(port, path, "--types", "-o", file)
    assert (exported.exit_code, exported.stdout) == (0, f"{file}: 10 rows\n"), exported.output
    assert "ALIGN BY DEVICE" in exported.stderr
    connection.execute(f"DELETE DATABASE {path}")
    output: list[str] = []
    assert import_files(
        lambda: connect(port), [file], Options(), ImportReporter(lambda *lines: output.extend(lines))
    ), output
    assert points(connection, path) == before


def test_export_aligns_by_device_only_with_a_time_filter(port: str, connection: ServerConnection) -> None:
    add_wide_devices(connection, "root.clauses.`a-1`", 4)
    exported = export(port, f"root.clauses.`a-1` where time > {T0 + 1}", "--numbers")
    assert [line.split(",")[:3] for line in exported.stdout.splitlines()] == [
        ["Time", "Device", "s0"],
        [str(T0 + 2), '"root.clauses.`a-1`.d2"', "2000.0"],
        [str(T0 + 3), '"root.clauses.`a-1`.d3"', "3000.0"],
    ]
    for clause in ("LIMIT 1", "WHERE time > 0 LIMIT 1"):  # by device, these would select other points
        header, *rows = export(port, f"root.clauses.`a-1` {clause}").stdout.splitlines()
        assert (header.count("root.clauses."), len(rows)) == (4 * 260, 1)


def test_export_of_mixed_types_keeps_one_column_per_series(port: str, connection: ServerConnection) -> None:
    add_wide_devices(connection, "root.mixed", 4)
    connection.execute(f"INSERT INTO root.mixed.other(time, s0) VALUES ({T0}, 'text')")
    exported = export(port, "root.mixed")
    header, *rows = exported.stdout.splitlines()
    assert (header.count(",root.mixed."), len(rows), exported.stderr) == (4 * 260 + 1, 4, "")


@pytest.mark.parametrize(("form", "options"), [("csv", []), ("jsonl", ["--types"]), ("parquet", [])])
def test_large_export_of_mixed_types_has_one_column_per_type(
    port: str, connection: ServerConnection, tmp_path: Path, form: str, options: list[str]
) -> None:
    path, file = f"root.models_{form}", str(tmp_path / f"fleet.{form}")
    names = [f"idle{number}" for number in range(130)]
    connection.execute(f"CREATE DATABASE {path}")
    connection.execute(f"CREATE DEVICE TEMPLATE {form}_idle ({', '.join(f'{name} INT32' for name in names)})")
    connection.execute(f"SET DEVICE TEMPLATE {form}_idle TO {path}.idle")
    for number in range(80):  # more series than any query may have columns
        connection.execute(f"CREATE TIMESERIES USING DEVICE TEMPLATE ON {path}.idle.d{number}")
    devices = [f"{path}.`d-{number}`" for number in range(2 * len(CELLS))]
    for number, (device, (kind, cell)) in enumerate(zip(devices, 2 * list(CELLS.values()), strict=True)):
        connection.execute(f"CREATE TIMESERIES {device}.`Größe (mm)` {kind}")
        connection.execute(f"CREATE TIMESERIES {device}.unused {'TEXT' if number % 2 else 'INT32'}")
        connection.execute(f"INSERT INTO {device}(time, `Größe (mm)`, speed) VALUES ({T0}, {cell}, {number}.5)")
    before = [points(connection, device) for device in devices]
    exported = export(port, path, *options, "-o", file)
    assert (exported.exit_code, exported.stdout) == (0, f"{file}: {len(devices)} rows\n"), exported.output
    connection.execute(f"DELETE DATABASE {path}")
    output: list[str] = []
    assert import_files(
        lambda: connect(port), [file], Options(), ImportReporter(lambda *lines: output.extend(lines))
    ), output
    assert [points(connection, device) for device in devices] == before


def test_export_selects_the_same_series_as_the_shell(connection: ServerConnection, port: str) -> None:
    for device in ("root.y.a", "root.y.a.b"):
        connection.execute(f"INSERT INTO {device}(time, v) VALUES (1, 1.5)")
    assert export(port, "select * from root.y.a", "--numbers").output == "Time,root.y.a.v\n1,1.5\n"
    assert export(port, "select count(*) from root.y.a group by level = 1").output.split()[-1] == "1"
    for query in ("select ** from root.y.a", "root.y.a"):
        header = export(port, query).output.splitlines()[0]
        assert sorted(header.split(",")) == ["Time", "root.y.a.b.v", "root.y.a.v"]
    assert export(port, "select * from root.y.a", "--dialect", "0.12").exit_code == 2
