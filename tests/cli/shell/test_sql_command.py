"""`iotdb sql`, the tools' connection in the current dialect, and the fallback from 0.12 to it."""

import io
import json
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.cli.client.connection import RemoteResultSet, RequestRefused, ServerConnection, first_failure
from iotdb_cluster.cli.client.dialect_fallback import NOTICE, DialectFallback
from iotdb_cluster.cli.main import main
from iotdb_cluster.cli.shell.prompt import complete_word
from iotdb_cluster.cli.shell.splitter import is_incomplete, split_lines, split_statements
from iotdb_cluster.dialects import V0_12, V1_0, Dialect
from tests.support.processes import Processes

Run = Callable[..., tuple[int, str, str]]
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
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with Processes(tmp_path_factory.mktemp("dialects"), nodes=1) as node:
        yield node.ports[0]
    assert node.complaints() == []


def login(port: int, dialect: Dialect, user: str = "root", password: str = "root") -> closing[ServerConnection]:
    connection = ServerConnection("127.0.0.1", port)
    connection.open(user, password, "UTC", dialect)
    return closing(connection)


def rows_of(result: RemoteResultSet | str) -> list[tuple[Any, ...]]:
    assert isinstance(result, RemoteResultSet)
    return [
        row for page in result.pages() for row in zip(*(column.cells.tolist() for column in page.columns), strict=True)
    ]


def insert_all_types(connection: ServerConnection, device: str) -> str:
    """Write a full row at time 1 and one value in each later row. Return the select list."""
    for kind, (literal, _) in VALUES.items():
        connection.execute(f"CREATE TIMESERIES {device}.v_{kind} WITH DATATYPE={kind}")
        connection.execute(f"INSERT INTO {device}(time, v_{kind}) VALUES (1, {literal})")
    for time, (kind, (literal, _)) in enumerate(VALUES.items(), 2):
        connection.execute(f"INSERT INTO {device}(time, v_{kind}) VALUES ({time}, {literal})")
    return ", ".join(f"v_{kind}" for kind in VALUES)


@pytest.mark.parametrize("fetch_rows", [1, 3, 1_000])
def test_results_have_all_ten_types_and_their_nulls(port: int, fetch_rows: int) -> None:
    with login(port, V1_0) as connection:
        device = f"root.types.d{fetch_rows}"
        names = insert_all_types(connection, device)
        connection.fetch_rows = fetch_rows
        result = connection.execute(f"SELECT {names} FROM {device}")
        assert isinstance(result, RemoteResultSet)
        assert [column.client_type.name for column in result.empty_page().columns[1:]] == list(VALUES)
        values = [value for _, value in VALUES.values()]
        single = [
            (2 + row, *(value if row == index else None for index, value in enumerate(values))) for row in range(10)
        ]
        assert rows_of(result) == [(1, *values), *single]


def test_columns_of_the_same_name_keep_their_own_values(port: int) -> None:
    with login(port, V1_0) as connection:
        connection.execute("INSERT INTO root.twins.d(time, a, b) VALUES (1, 10, 20)")
        result = connection.execute("SELECT a AS b, b FROM root.twins.d ALIGN BY DEVICE")
        assert rows_of(result) == [(1, b"root.twins.d", 10.0, 20.0)]


def test_status_400_means_success_only_in_1_0_dialect() -> None:
    status = SimpleNamespace(code=400, subStatus=None)
    assert first_failure(status, V1_0) is None
    assert first_failure(status, V0_12) is status


def test_dialect_fallback_runs_statement_once_and_only_after_parse_error(port: int) -> None:
    notes: list[str] = []
    with login(port, V0_12) as connection, closing(DialectFallback(notes.append)) as fallback:
        fallback.execute(connection, "CREATE DATABASE root.once")  # a second execution would fail
        fallback.execute(connection, "INSERT INTO root.once.line.motor(time, v) VALUES (1, 1), (2, 2)")
        assert notes == [NOTICE] * 2
        # In 0.12 a path includes everything below it; in the current dialect this query has no columns.
        assert rows_of(fallback.execute(connection, "SELECT * FROM root.once")) == [(1, 1.0), (2, 2.0)]
        with pytest.raises(RequestRefused, match=r"^401: "):
            fallback.execute(connection, "SELECT FROM")
        with pytest.raises(RequestRefused, match=r"^300: "):
            fallback.execute(connection, "SET STORAGE GROUP TO root.once")
        assert notes == [NOTICE] * 2
        with pytest.raises(RequestRefused, match="already"):
            fallback.execute(connection, "CREATE DATABASE root.once")
        assert notes == [NOTICE] * 3


def test_dialect_fallback_uses_session_time_zone(port: int) -> None:
    with login(port, V0_12) as connection, closing(DialectFallback(lambda _: None)) as fallback:
        for zone, value in (("+00:00", 1), ("+01:00", 2)):
            connection.set_zone(zone)
            fallback.execute(connection, f"INSERT INTO root.zones.d(time, `a-b`) VALUES (1970-01-01T02:00:00, {value})")
        assert rows_of(fallback.execute(connection, "SELECT ** FROM root.zones")) == [(3_600_000, 2), (7_200_000, 1)]


def test_dialect_fallback_reports_failed_login(port: int) -> None:
    notes: list[str] = []
    with login(port, V1_0) as admin:
        admin.execute("CREATE USER fallback_user 'first_password'")
        with login(port, V0_12, "fallback_user", "first_password") as connection:
            admin.execute("ALTER USER fallback_user SET PASSWORD 'second_password'")
            with pytest.raises(RequestRefused, match=r"^401: "):
                DialectFallback(notes.append).execute(connection, "SHOW DATABASES")
    assert len(notes) == 1
    assert "a second login failed" in notes[0]


# --- the commands -----------------------------------------------------------------------------------------------------


@pytest.fixture
def iotdb(port: int, capsys: pytest.CaptureFixture[str]) -> Run:
    """Run a command against the node; return its exit code, standard output and standard error."""

    def run(command: str, *arguments: str) -> tuple[int, str, str]:
        code = main([command, "--port" if command == "sql" else "-p", str(port), *arguments])
        return code, *capsys.readouterr()

    return run


def test_sql_prints_all_ten_types(port: int, iotdb: Run) -> None:
    with login(port, V1_0) as connection:
        query = f"SELECT {insert_all_types(connection, 'root.shown.d')} FROM root.shown.d LIMIT 3"
    code, out, _ = iotdb("sql", "--format", "csv", "--zone", "+01:00", "--page-rows", "2", "-e", query)
    assert code == 0
    assert out.splitlines()[1:] == [
        '1970-01-01T01:00:00.001+01:00,true,-7,9007199254740993,1.5,0.1,é,1970-01-02T01:00:00.000+01:00,2024-02-29,0x00ff,""',
        "1970-01-01T01:00:00.002+01:00,true,,,,,,,,,",
        "1970-01-01T01:00:00.003+01:00,,-7,,,,,,,,",
    ]
    _, out, _ = iotdb("sql", "--format", "json", "--numbers", "-e", query)
    assert list(json.loads(out.splitlines()[0]).values()) == [
        "1", True, -7, 9007199254740993, 1.5, 0.1, "é", "86400000", "2024-02-29", "0x00ff", "",
    ]  # fmt: skip


def test_wildcard_matches_one_level_in_sql_command_and_all_levels_in_cli(iotdb: Run) -> None:
    fill = "INSERT INTO root.a.line.d(time, v) VALUES (1, 1); INSERT INTO root.a.line.d.motor(time, v) VALUES (1, 2)"
    count = ("--format", "csv", "-e", "SELECT count(v) FROM root.a.line.d; SELECT count(v) FROM root.a.line.d.motor")
    assert iotdb("sql", "-e", fill, "-e", "DELETE FROM root.a.line.d.*")[0] == 0
    assert iotdb("sql", *count)[1].splitlines()[1::2] == ["0", "1"]
    assert iotdb("cli", "-e", "DELETE FROM root.a.line.d.*")[::2] == (0, "")
    assert iotdb("sql", *count)[1].splitlines()[1::2] == ["0", "0"]


@pytest.mark.parametrize(("dialect", "version"), [("current", "2.0.1"), ("0.13", "0.13.0"), ("0.12", "0.12.5")])
def test_sql_command_uses_selected_dialect(iotdb: Run, dialect: str, version: str) -> None:
    code, out, _ = iotdb("sql", "--dialect", dialect, "--format", "csv", "-e", "SHOW VERSION")
    assert code == 0
    assert out.splitlines()[1].startswith(version)


def test_sql_reports_errors_on_standard_error_and_can_continue(iotdb: Run) -> None:
    code, out, errors = iotdb(
        "sql", "--continue-on-error", "--dialect", "0.12", "-e", "SHOW DATABASES; show fetch_size"
    )
    assert (code, out) == (1, "Current fetch size: 1000\n")
    assert errors.startswith("Msg: 401: ")


def test_sql_reads_a_file_standard_input_and_the_password_variable(
    iotdb: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = "INSERT INTO root.script.d(time, `it's;`) VALUES (1, 'C:\\')\nSELECT *\nFROM root.script.d\n"
    (tmp_path / "script.sql").write_text(script, encoding="utf-8-sig")
    expected = (0, "Time,root.script.d.`it's;`\n1,C:\\\n", "")
    for source in (["-f", str(tmp_path / "script.sql")], ["-f", "-"], []):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(script.encode("utf-8-sig"))))
        assert iotdb("sql", "--format", "csv", "--numbers", *source) == expected
    assert "cannot read the statements" in iotdb("sql", "-f", str(tmp_path / "missing.sql"))[2]
    monkeypatch.setenv("IOTDB_PASSWORD", "wrong")
    code, out, errors = iotdb("sql", "-e", "SHOW VERSION")
    assert (code, out) == (1, "")
    assert "cannot log in" in errors
    assert iotdb("sql", "--user", "root", "--password", "root", "-e", "SHOW VERSION")[0] == 0


def test_cli_reports_dialect_fallback_on_stderr(iotdb: Run) -> None:
    script = (
        "CREATE DATABASE root.fell; INSERT INTO root.fell.d(time, `a;b`) VALUES (1, 1), (2, 2); "
        "SELECT `a;b` * 2 AS twice FROM root.fell.**; SHOW DATABASES root.fell; SHOW CQS"
    )
    code, out, errors = iotdb("cli", "-format", "csv", "-disableISO8601", "-e", script)
    assert (code, errors) == (0, f"{NOTICE}\n" * 5)
    assert out.startswith("Time,twice\n1,2.0\n2,4.0\nDatabase,")


@pytest.mark.parametrize(
    ("name", "typed"),
    [
        ("my  data.csv", "my  data.csv"),
        ("my  data.csv", '"my  data.csv"'),
        ("my\tdata.csv", "my\tdata.csv -- a comment"),
        ("ann's data (1.csv", "ann's data (1.csv"),
        ("my; data.csv", "'my; data.csv'"),
    ],
)
@pytest.mark.parametrize("command", ["sql", "cli"])
def test_shell_import_accepts_file_names_with_spaces_and_quotes(
    iotdb: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, name: str, typed: str
) -> None:
    monkeypatch.chdir(tmp_path)
    device = f"root.named.{tmp_path.name}"
    (tmp_path / "my data.csv").write_text(f"Time,{device}.v(INT32)\n1,1\n")
    (tmp_path / name).write_text(f"Time,{device}.v(INT32)\n1,222\n")
    code, out, _ = iotdb(command, "-e", f"import {typed}\nSELECT v FROM {device}")
    assert code == 0, out
    assert out.startswith(f"{name}\n")
    assert " 222|" in out


def test_shell_import_reads_times_in_the_zone_of_the_session(iotdb: Run, tmp_path: Path) -> None:
    file = tmp_path / "local.csv"
    file.write_text("Time,root.zoned.d.v(INT32)\n2025-03-03 10:00:00,1\n")
    _, out, _ = iotdb("sql", "--zone", "+05:45", "-e", f"import {file}\nSELECT v FROM root.zoned.d")
    assert "2025-03-03T10:00:00.000+05:45" in out


# --- text -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "statement",
    [
        "CREATE CQ c\nRESAMPLE EVERY 1h\nBEGIN\n  SELECT avg(t) INTO root.b.d(t)\n  FROM root.a.d GROUP BY(1h)\nEND",
        "SELECT count(t) FROM root.a.d GROUP BY LEVEL=1\nHAVING count(t) > 1",
        "SELECT CASE\nWHEN t > 1 THEN\nt\nELSE 0\nEND FROM root.a.d",
        "EXPLAIN ANALYZE\nSELECT t FROM root.a.d",
        "INSERT INTO root.a.d(time, t)\nALIGNED VALUES (1, 'a\\', 'it''s;\n\nso\u2028')",
        "SELECT `a -- b`, `(` FROM root.a.d",
        "DROP ROLE explain",
    ],
)
def test_multiline_statements_are_not_split(statement: str) -> None:
    lines = split_lines(f"{statement}\nSHOW VERSION")
    assert list(split_statements(lines, V1_0)) == [statement, "SHOW VERSION"]
    assert list(split_statements([f"{line}\n" for line in lines], V1_0)) == [statement, "SHOW VERSION"]
    assert not is_incomplete(statement, V1_0)


@pytest.mark.parametrize(("typed", "word"), [("show datab", "databases"), ("CREATE C", "CQ"), ("... HAV", "HAVING")])
def test_shell_completes_keywords_of_current_dialect(typed: str, word: str) -> None:
    assert word in [completion.text for completion in complete_word(typed, V1_0)]


@pytest.mark.parametrize("style", ["csv", "json", "vertical"])
def test_every_format_shows_the_warning_of_a_statement(iotdb: Run, style: str) -> None:
    script = f"CREATE ROLE role_{style}; GRANT INSERT ON DATABASE absent WHERE unit = 'a' TO ROLE role_{style}"
    warning = "Warning: the database absent does not exist yet.\n"
    assert iotdb("sql", "--tables", "--format", style, "-e", script) == (0, "", warning)
