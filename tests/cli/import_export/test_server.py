"""Import and export with a real node: the round trip for all types, and exact accounting of the server's responses."""

import io
import os
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import date
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import openpyxl
import pytest
from click.testing import CliRunner, Result
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

from iotdb_cluster.cli.client.connection import Disconnected, RemoteResultSet, ServerConnection
from iotdb_cluster.cli.import_export.export_command import export_command
from iotdb_cluster.cli.import_export.files import records
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.import_command import import_command
from iotdb_cluster.cli.import_export.import_session import RetriesExhausted
from iotdb_cluster.cli.import_export.importer import ImportReporter, import_files
from iotdb_cluster.cli.import_export.tablet_sender import insert_request
from iotdb_cluster.common.blocks import Tablet, client_shape
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects import V1_0
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.sql.names import node_of
from tests.cli.import_export.offline_import import ImportedData

EXAMPLES = int(os.environ.get("IOTDB_ROUND_TRIPS", 12))
NUMBERS = count()
Series = dict[str, tuple[str, dict[int, str]]]  # path -> (type, time -> repr of the value)


def connect(port: str, kind: type[ServerConnection] = ServerConnection) -> ServerConnection:
    connection = kind("127.0.0.1", int(port))
    connection.open("root", "root", "UTC", V1_0)
    return connection


@pytest.fixture(scope="module")
def root(port: str) -> Iterator[ServerConnection]:
    with closing(connect(port)) as connection:
        yield connection


@pytest.fixture(scope="module")
def run(port: str) -> Callable[..., Result]:
    def invoke(command: str, *arguments: object) -> Result:
        commands = {"import": import_command, "export": export_command}
        return CliRunner().invoke(commands[command], ["--port", port, *map(str, arguments)], catch_exceptions=False)

    return invoke


@pytest.fixture
def file(tmp_path: Path) -> Callable[[str], Path]:
    def write(content: str) -> Path:
        (tmp_path / "f.csv").write_text(content)
        return tmp_path / "f.csv"

    return write


def stored(connection: ServerConnection, prefix: str) -> Series:
    result = connection.execute(f"SELECT ** FROM {prefix}")
    assert isinstance(result, RemoteResultSet)
    series: Series = {name: (kind.name, {}) for name, kind in zip(result.names, result.client_types, strict=True)}
    for page in result.pages():
        for column in page.columns[1:]:
            points = zip(page.columns[0].cells.tolist(), column.cells.tolist(), strict=True)
            series[column.name][1].update({timestamp: repr(value) for timestamp, value in points if value is not None})
    return series


# --- the round trip ---------------------------------------------------------------------------------------------------

FRAGMENTS = [
    *(" ", "null", "NA", "NaN", "#N/A", '"', "'", ",", ";", "\t", "\\", "\\,", "\\n", "\n", "\r", "\0", "\x01", "="),
    *("-", "+", "@", "-5 °C", "007", "1.5", "true", "0x00", "2024-01-01", "root.a", "{", "é", "温", "\ufeff", "a"),
]
STRINGS = st.one_of(st.lists(st.sampled_from(FRAGMENTS), max_size=4).map("".join), st.text(max_size=8))
NAMES = st.lists(
    st.sampled_from([*"abZ_1-.,;`\"'\\ *=(°é温", "start", "select", "(TEXT)", "2e5", "value", "root"]),
    min_size=1,
    max_size=3,
).map("".join)
LONGS = st.integers(-(2**63), 2**63 - 1)
VALUES: dict[ClientType, st.SearchStrategy[Any]] = {
    ClientType.BOOLEAN: st.booleans(),
    ClientType.INT32: st.integers(-(2**31), 2**31 - 1),
    ClientType.INT64: LONGS,
    ClientType.FLOAT: st.floats(width=32),
    ClientType.DOUBLE: st.floats(),
    ClientType.TEXT: STRINGS,
    ClientType.STRING: STRINGS,
    ClientType.BLOB: st.binary(max_size=6),
    ClientType.DATE: st.dates(date(1000, 1, 1)).map(lambda day: day.year * 10_000 + day.month * 100 + day.day),
    ClientType.TIMESTAMP: st.one_of(LONGS, st.integers(-(10**13), 10**13)),
}
SAMPLES = {"TEXT": "=1", "STRING": "'=1", "BLOB": b"\xff"}
TIMES = st.one_of(st.integers(-3, 3), st.integers(1_729_983_600_000, 1_729_998_000_000), st.integers(-(10**13), 10**13))


@st.composite
def devices(draw: st.DrawFn) -> tuple[str, list[int], list[tuple[str, ClientType, list[Any]]]]:
    """Draw a device name, timestamps, and columns whose first value is not null."""
    times = draw(st.lists(TIMES, min_size=1, max_size=4, unique=True))
    kinds = draw(st.one_of(st.just(list(VALUES)), st.lists(st.sampled_from(list(VALUES)), min_size=1, max_size=3)))
    names = draw(st.lists(NAMES, min_size=len(kinds), max_size=len(kinds), unique=True))
    return (
        draw(NAMES),
        times,
        [
            (name, kind, [draw(VALUES[kind]), *(draw(st.none() | VALUES[kind]) for _ in times[1:])])
            for name, kind in zip(names, kinds, strict=True)
        ],
    )


def quoted_node(name: str) -> str:
    return node_of("`" + name.replace("`", "``") + "`")


@pytest.mark.slow
@settings(
    max_examples=EXAMPLES,
    database=None,
    deadline=None,
    phases=[Phase.explicit, Phase.generate],
    suppress_health_check=list(HealthCheck),
)
@given(devices(), st.booleans())
@example(
    ("d", [1, 2], [("a-b", ClientType.TEXT, [" lead", "null"]), ("a_b", ClientType.STRING, ["a\\,b", ""])]),
    False,
)
@example(("d", [1], [("root", ClientType.BLOB, [b"\xff"])]), True)
@example(("a-1", [1], [(f"p.{kind.name}", kind, [SAMPLES.get(kind.name, 20240229)]) for kind in VALUES]), True)
def test_export_and_import_preserve_names_types_and_values(
    root: ServerConnection,
    run: Callable[..., Result],
    tmp_path_factory: pytest.TempPathFactory,
    device: tuple[str, list[int], list[tuple[str, ClientType, list[Any]]]],
    by_device: bool,
) -> None:
    name, times, columns = device
    prefix, folder = f"root.trip.n{next(NUMBERS)}", tmp_path_factory.mktemp("trip")
    shape = client_shape(tuple(quoted_node(name) for name, _, _ in columns), tuple(kind for _, kind, _ in columns))
    cells = [Column.of(kind.stored_type, values) for _, kind, values in columns]
    tablet = Tablet(f"{prefix}.{quoted_node(name)}", shape, np.array(times), cells)
    root.raise_for_status(root.call("insertTablet", insert_request(root.session, tablet)))
    before = stored(root, prefix)
    assert sorted(kind for kind, _ in before.values()) == sorted(kind.name for _, kind, _ in columns)
    query = f"SELECT * FROM {prefix}.* ALIGN BY DEVICE" if by_device else prefix
    files = {"a.csv": ["--types"], "a.jsonl.gz": ["--types"], "a.parquet": []}
    for file_name, options in files.items():
        result = run("export", query, "-o", folder / file_name, "--zone", "Europe/Berlin", *options)
        assert result.exit_code == 0, result.output
    points = sum(len(values) for _, values in before.values())
    read = len({timestamp for _, values in before.values() for timestamp in values}) * len(columns)
    for file_name in files:
        root.execute(f"DELETE TIMESERIES {prefix}.**")
        result = run("import", folder / file_name)
        assert result.exit_code == 0, result.output
        assert stored(root, prefix) == before, file_name
        assert f"{read} values read = {points} stored + {read - points} empty + 0 rejected + 0 excl" in result.stdout


# --- export -----------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def lots(root: ServerConnection) -> None:
    for name, kind in {"due": "DATE", "raw": "BLOB", "seen": "TIMESTAMP", "code": "STRING"}.items():
        root.execute(f"CREATE TIMESERIES root.lots.`a-1`.d.{name} {kind}")
    root.execute(
        "INSERT INTO root.lots.`a-1`.d(time, due, raw, seen, code) VALUES (1, '2024-06-30', X'00ff', 5, '=1+1')"
    )


@pytest.mark.usefixtures("lots")
@pytest.mark.parametrize("query", ["root.lots", "root.lots.*", "root.lots.**", "root.lots.`a-1`"])
def test_export_of_path_includes_all_descendants_with_their_types(run: Callable[..., Result], query: str) -> None:
    result = run("export", query, "--types", "--zone", "UTC")
    header, row = (line.split(",") for line in result.stdout.replace("root.lots.`a-1`.d.", "").splitlines())
    assert dict(zip(header, row, strict=True)) == {
        "Time": "1970-01-01T00:00:00.001Z",
        "due(DATE)": "2024-06-30",
        "raw(BLOB)": "0x00ff",
        "seen(TIMESTAMP)": "1970-01-01T00:00:00.005Z",
        "code(STRING)": '"\'=1+1"',
    }
    assert "1 strings that a spreadsheet would run as formulas were escaped" in result.stderr


@pytest.mark.usefixtures("lots")
@pytest.mark.parametrize(
    ("query", "csv"),
    [
        (
            "SELECT due FROM root.lots.** WHERE time < now() ALIGN BY DEVICE",
            'Time,Device(TEXT),due(DATE)\n1,"root.lots.`a-1`.d",2024-06-30\n',
        ),
        ("SELECT raw AS r FROM root.lots.*.d", "Time,r(BLOB)\n1,0x00ff\n"),
        (
            "SELECT last_value(due), count(due) FROM root.lots.*.d",
            "last_value(root.lots.`a-1`.d.due)(DATE),count(root.lots.`a-1`.d.due)(INT64)\n2024-06-30,1\n",
        ),
        (
            "SELECT code FROM root.lots.** ALIGN BY DEVICE",
            'Time,Device(TEXT),code(STRING)\n1,"root.lots.`a-1`.d","=1+1"\n',
        ),
    ],
)
def test_export_of_a_query_keeps_date_blob_and_string_types(run: Callable[..., Result], query: str, csv: str) -> None:
    result = run("export", query, "--types", "--numbers", "--no-formula-escape")
    assert (result.stdout, result.stderr) == (csv, "")


@pytest.mark.usefixtures("lots")
def test_import_infers_types_from_untyped_export(run: Callable[..., Result], load: Callable[..., ImportedData]) -> None:
    types = load(run("export", "root.lots").stdout_bytes).types
    assert {path.rpartition(".")[2]: kind for path, kind in types.items()} == {
        "due": "DATE",
        "raw": "BLOB",
        "seen": "TIMESTAMP",
        "code": "TEXT",
    }


# --- import -----------------------------------------------------------------------------------------------------------


def test_import_with_conflicting_values_writes_nothing(
    root: ServerConnection, run: Callable[..., Result], file: Callable[[str], Path]
) -> None:
    path = file("Time,root.twice.a\n1,1\n2,2\n1,3\n")
    result = run("import", path)
    assert (result.exit_code, result.stdout, result.stderr.count("\n")) == (1, "", 1)
    assert stored(root, "root.twice") == {}
    result = run("import", path, "--last-wins")
    assert result.exit_code == 0
    assert "3 values read = 2 stored + 0 empty + 0 rejected + 1 excluded by an option" in result.stdout
    assert stored(root, "root.twice") == {"root.twice.a": ("INT32", {1: "3", 2: "2"})}


def test_only_the_expired_rows_of_a_tablet_are_rejected(
    root: ServerConnection, run: Callable[..., Result], file: Callable[[str], Path]
) -> None:
    root.execute("CREATE DATABASE root.aging")
    root.execute("SET TTL TO root.aging 3600000")
    now = int(time.time() * 1000)
    times = [now - age * 60_000 for age in (1, 500, 2, 3, 90, 4, 700)]
    path = file("Time,root.aging.d.a,root.aging.d.b\n" + "".join(f"{timestamp},1,2\n" for timestamp in times))
    result = run("import", path)
    assert result.exit_code == 1
    assert "14 values read = 8 stored + 0 empty + 6 rejected" in result.stdout
    assert [int(line.split(",")[0]) for line in Path(f"{path}.failed").read_text().splitlines()[1:]] == [
        times[1],
        times[4],
        times[6],
    ]
    assert [len(points) for _, points in stored(root, "root.aging").values()] == [4, 4]


def test_import_rejects_only_series_without_write_permission(
    root: ServerConnection, run: Callable[..., Result], file: Callable[[str], Path]
) -> None:
    root.execute("CREATE TIMESERIES root.shop.d.a FLOAT")
    root.execute("CREATE USER writer 'secret-1234'")
    root.execute("GRANT WRITE_DATA ON root.shop.** TO USER writer")
    result = run(
        "import", file("Time,root.shop.d.a,root.other.b\n1,1.5,1\n2,2.5,\n"), "-u", "writer", "-pw", "secret-1234"
    )
    assert (result.exit_code, "803" in result.stdout) == (1, True)
    assert "4 values read = 2 stored + 1 empty + 1 rejected" in result.stdout
    assert stored(root, "root.shop") == {"root.shop.d.a": ("FLOAT", {1: "1.5", 2: "2.5"})}


def test_import_into_new_device_uses_template_types(
    root: ServerConnection, run: Callable[..., Result], file: Callable[[str], Path]
) -> None:
    for statement in (
        "CREATE DATABASE root.mill",
        "CREATE DEVICE TEMPLATE motor ALIGNED (rpm FLOAT, serial STRING)",
        "SET DEVICE TEMPLATE motor TO root.mill",
    ):
        root.execute(statement)
    path = file("time,rpm,serial,extra\n2024-03-14T10:00:00Z,1450.5,12,7\n")
    assert "root.mill.m2.rpm FLOAT" in run("import", path, "--device", "root.mill.m2", "--dry-run").stdout
    assert run("import", path, "--device", "root.mill.m2").exit_code == 0
    timestamp = 1_710_410_400_000
    assert stored(root, "root.mill") == {
        "root.mill.m2.rpm": ("FLOAT", {timestamp: "1450.5"}),
        "root.mill.m2.serial": ("STRING", {timestamp: "b'12'"}),
        "root.mill.m2.extra": ("INT32", {timestamp: "7"}),
    }


def test_import_matches_existing_series_with_quoted_names(
    root: ServerConnection, run: Callable[..., Result], file: Callable[[str], Path]
) -> None:
    root.execute("CREATE TIMESERIES root.named.`web-1`.`a-b` INT64")
    assert run("import", file("time,device,a-b\n2024-01-01T00:00Z,web-1,1\n"), "--device", "root.named").exit_code == 0
    assert stored(root, "root.named") == {"root.named.`web-1`.`a-b`": ("INT64", {1_704_067_200_000: "1"})}


def test_import_skips_empty_files_and_sheets_with_a_note(
    root: ServerConnection, run: Callable[..., Result], file: Callable[[str], Path]
) -> None:
    folder, book = file("Time,root.book.t\n").parent, openpyxl.Workbook()
    book.active.append(["Read me first"])
    sheet = book.create_sheet("log")
    sheet.append(["time", "t"])
    sheet.append(["2024-01-01T00:00Z", "20,5"])
    book.save(folder / "book.xlsx")
    result = run("import", folder)
    assert (result.exit_code, result.stdout.count(": skipped: ")) == (0, 2)
    assert stored(root, "root.book") == {"root.book.log.t": ("DOUBLE", {1_704_067_200_000: "20.5"})}


def test_import_into_read_only_cluster_stops_without_rejecting_rows(
    root: ServerConnection, run: Callable[..., Result], file: Callable[[str], Path]
) -> None:
    path = file("Time,root.later.a\n1,1\n")
    root.execute("SET SYSTEM TO READONLY")
    try:
        result = run("import", path, "--retry-seconds", 0.2)
    finally:
        root.execute("SET SYSTEM TO RUNNING")
    assert (result.exit_code, "read-only" in result.stderr, "resume" in result.stderr) == (2, True, True)
    assert not Path(f"{path}.failed").exists()
    assert run("import", path).exit_code == 0
    assert stored(root, "root.later") == {"root.later.a": ("INT32", {1: "1"})}


@pytest.mark.parametrize("fault", ["lost", 305, 720, 9999])
def test_import_retries_writes_after_disconnect_or_transient_error(
    root: ServerConnection, port: str, file: Callable[[str], Path], monkeypatch: pytest.MonkeyPatch, fault: object
) -> None:
    """Import retries writes after a lost connection or a transient error.

    Tablets 3 to 9 do not reach the database. Without retries, the import stops and resumes instead.
    """
    monkeypatch.setattr(records, "BLOCK_BYTES", 100)
    sent = count(1)

    class Flaky(ServerConnection):
        def __init__(self, host: str, port: int) -> None:
            super().__init__(host, port)
            self.dropped: deque[bool] = deque()

        def send(self, method: str, *arguments: Any) -> None:
            self.dropped.append(method == "insertTablet" and 3 <= next(sent) <= 9)
            if not self.dropped[-1]:
                super().send(method, *arguments)

        def receive(self, method: str) -> Any:
            if not self.dropped.popleft():
                return super().receive(method)
            if fault == "lost":
                raise Disconnected("the server closed the connection")
            return client().TSStatus(fault, "injected")

    device, output = f"root.flaky.d{fault}", io.StringIO()
    path = file(f"Time,{device}.a\n" + "".join(f"{row},{row}\n" for row in range(100)))

    def attempt(retry_s: float) -> bool:
        reporter = ImportReporter(lambda *lines: print(*lines, file=output))
        return import_files(lambda: connect(port, Flaky), [str(path)], Options(), reporter, retry_s=retry_s)

    with pytest.raises(RetriesExhausted):
        attempt(0)
    assert attempt(10)
    assert "100 values read = 100 stored + 0 empty + 0 rejected" in output.getvalue()
    assert stored(root, device) == {f"{device}.a": ("INT32", {row: str(row) for row in range(100)})}
