"""The tools' connection in the current dialect, and the fallback from 0.12 to it."""

from collections.abc import Iterator
from contextlib import closing
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.releases import Release
from iotdb_cluster.tools.cli_connection import Connection, Refused, Results, first_bad
from iotdb_cluster.tools.cli_fallback import NOTICE, DialectFallback

VALUES = {
    "BOOLEAN": ("true", True),
    "INT32": ("-7", -7),
    "INT64": ("9007199254740993", 9007199254740993),
    "FLOAT": ("1.5", 1.5),
    "DOUBLE": ("0.1", 0.1),
    "TEXT": ("'é'", "é".encode()),
    "TIMESTAMP": ("86400000", 86_400_000),
    "DATE": ("'2024-02-29'", 20240229),
    "BLOB": ("X'00ff'", b"\x00\xff"),
    "STRING": ("''", b""),
}


@pytest.fixture(scope="module")
def port(processes: ModuleType, tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with processes.Processes(tmp_path_factory.mktemp("dialects"), nodes=1) as node:
        yield node.ports[0]
    assert node.complaints() == []


def login(port: int, release: Release, user: str = "root", password: str = "root") -> closing[Connection]:
    connection = Connection("127.0.0.1", port)
    connection.open(user, password, "UTC", release)
    return closing(connection)


def rows_of(result: Results | str) -> list[tuple[Any, ...]]:
    assert isinstance(result, Results)
    return [
        row for page in result.pages() for row in zip(*(column.cells.tolist() for column in page.columns), strict=True)
    ]


def insert_all_types(connection: Connection, device: str) -> str:
    """Write a full row at time 1 and one value in each later row. Return the select list."""
    for kind, (literal, _) in VALUES.items():
        connection.execute(f"CREATE TIMESERIES {device}.v_{kind} WITH DATATYPE={kind}")
        connection.execute(f"INSERT INTO {device}(time, v_{kind}) VALUES (1, {literal})")
    for time, (kind, (literal, _)) in enumerate(VALUES.items(), 2):
        connection.execute(f"INSERT INTO {device}(time, v_{kind}) VALUES ({time}, {literal})")
    return ", ".join(f"v_{kind}" for kind in VALUES)


@pytest.mark.parametrize("fetch_rows", [1, 3, 1_000])
def test_results_have_all_ten_types_and_their_nulls(port: int, fetch_rows: int) -> None:
    with login(port, Release.V1_0) as connection:
        device = f"root.types.d{fetch_rows}"
        names = insert_all_types(connection, device)
        connection.fetch_rows = fetch_rows
        result = connection.execute(f"SELECT {names} FROM {device}")
        assert isinstance(result, Results)
        assert [column.client_type.name for column in result.empty().columns[1:]] == list(VALUES)
        values = [value for _, value in VALUES.values()]
        single = [(2 + row, *(value if row == at else None for at, value in enumerate(values))) for row in range(10)]
        assert rows_of(result) == [(1, *values), *single]


def test_columns_of_the_same_name_keep_their_own_values(port: int) -> None:
    with login(port, Release.V1_0) as connection:
        connection.execute("INSERT INTO root.twins.d(time, a, b) VALUES (1, 10, 20)")
        result = connection.execute("SELECT a AS b, b FROM root.twins.d ALIGN BY DEVICE")
        assert rows_of(result) == [(1, b"root.twins.d", 10.0, 20.0)]


def test_status_400_is_a_success_only_from_1_0() -> None:
    status = SimpleNamespace(code=400, subStatus=None)
    assert first_bad(status, Release.V1_0) is None
    assert first_bad(status, Release.V0_12) is status


def test_fallback_runs_a_statement_once_and_only_after_a_parse_error(port: int) -> None:
    notes: list[str] = []
    with login(port, Release.V0_12) as connection, closing(DialectFallback(notes.append)) as fallback:
        fallback.execute(connection, "CREATE DATABASE root.once")  # a second execution would fail
        fallback.execute(connection, "INSERT INTO root.once.line.motor(time, v) VALUES (1, 1), (2, 2)")
        assert notes == [NOTICE] * 2
        # In 0.12 a path includes everything below it; in the current dialect this query has no columns.
        assert rows_of(fallback.execute(connection, "SELECT * FROM root.once")) == [(1, 1.0), (2, 2.0)]
        with pytest.raises(Refused, match=r"^401: "):
            fallback.execute(connection, "SELECT FROM")
        with pytest.raises(Refused, match=r"^300: "):
            fallback.execute(connection, "SET STORAGE GROUP TO root.once")
        assert notes == [NOTICE] * 2
        with pytest.raises(Refused, match="already"):
            fallback.execute(connection, "CREATE DATABASE root.once")
        assert notes == [NOTICE] * 3


def test_fallback_follows_the_time_zone_of_the_session(port: int) -> None:
    with login(port, Release.V0_12) as connection, closing(DialectFallback(lambda _: None)) as fallback:
        for zone, value in (("+00:00", 1), ("+01:00", 2)):
            connection.set_zone(zone)
            fallback.execute(connection, f"INSERT INTO root.zones.d(time, `a-b`) VALUES (1970-01-01T02:00:00, {value})")
        assert rows_of(fallback.execute(connection, "SELECT ** FROM root.zones")) == [(3_600_000, 2), (7_200_000, 1)]


def test_fallback_reports_a_failed_second_login(port: int) -> None:
    notes: list[str] = []
    with login(port, Release.V1_0) as admin:
        admin.execute("CREATE USER fallback_user 'first_password'")
        with login(port, Release.V0_12, "fallback_user", "first_password") as connection:
            admin.execute("ALTER USER fallback_user SET PASSWORD 'second_password'")
            with pytest.raises(Refused, match=r"^401: "):
                DialectFallback(notes.append).execute(connection, "SHOW DATABASES")
    assert len(notes) == 1
    assert "a second login failed" in notes[0]
