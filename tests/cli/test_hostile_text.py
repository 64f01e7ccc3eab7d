"""Hostile names stay text in real commands: on a terminal, in CSV files and in the shell's history."""

import csv
import io
import json
import os
import pty
import re
import select
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from iotdb_cluster.common.postgres.quoting import quote_name, quote_string
from tests.support.commands import run_iotdb
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
WAIT_S = 60
SEQUENCES = "\x1b]52;c;x\x07\x9b8m\x7f\x0e"  # sets the clipboard, hides text, and switches the character set
SHOWN = r"\x1b]52;c;x\x07\x9b8m\x7f\x0e"
NAME = f"n{SEQUENCES}"
FORMULAS = ["=A1&B1", "@ops", "-x", "'=1", "''+y", " =2", '=T("a,b")', "-inf", "-nan", "-7", "'tis"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    with Processes(tmp_path_factory.mktemp("hostile"), nodes=1) as started:
        name, text = quote_name(NAME), quote_string(NAME)
        script = f"""CREATE DATABASE d; USE d; CREATE TABLE {name} ({name} TAG, v DOUBLE); CREATE TABLE t ({name} TAG);
            INSERT INTO {name} VALUES (1, {text}, 1); INSERT INTO t VALUES (1, {text})"""
        sql(started, "--tables", "-e", script)
        sql(started, "-e", f"INSERT INTO root.odd.`{NAME}`(time, s) VALUES (1, 1)")
        yield started
    assert started.complaints() == []


def sql(cluster: Processes, *arguments: object) -> str:
    done = run_iotdb("sql", "-p", cluster.ports[0], *arguments)
    assert done.returncode == 0, done
    return done.stdout


def on_terminal(words: Sequence[object], home: Path, dialog: Sequence[tuple[str, str]] = ()) -> str:
    """Run a module on a pseudo-terminal and return its raw output. `dialog` has texts to wait for, and the answers."""
    master, terminal = pty.openpty()
    environment = os.environ | {"PYTHONPATH": str(ROOT), "TERM": "xterm", "COLUMNS": "200", "LINES": "50"}
    environment |= {"PROMPT_TOOLKIT_NO_CPR": "1", "IOTDB_HISTORY": str(home / "history")}
    command = [sys.executable, "-m", *map(str, words)]
    process = subprocess.Popen(command, stdin=terminal, stdout=terminal, stderr=terminal, cwd=home, env=environment)
    os.close(terminal)
    output, answered, pending, deadline = b"", 0, list(dialog), time.monotonic() + WAIT_S
    try:
        while time.monotonic() < deadline:
            if pending and pending[0][0].encode() in output[answered:]:
                answered = output.index(pending[0][0].encode(), answered) + len(pending[0][0])
                os.write(master, pending.pop(0)[1].encode())
            elif select.select([master], [], [], 0.1)[0]:
                try:
                    output += os.read(master, 65_536)
                except OSError:  # the process has closed the terminal
                    return output.decode()
        raise AssertionError(f"it does not end: {output[-800:]!r}")
    finally:
        process.kill()
        process.wait()
        os.close(master)


def assert_harmless(output: str) -> None:
    assert re.findall(r"\x1b\]|[\x07\x0e\x7f-\x9f]", output) == [], output


COMMANDS = {
    "table": ["sql", "-d", "d", "-e", "SELECT * FROM t"],
    "vertical": ["sql", "-d", "d", "--format", "vertical", "-e", "SELECT * FROM t"],
    "csv": ["sql", "-d", "d", "--format", "csv", "-e", "SELECT * FROM t"],
    "error": ["sql", "-d", "d", "-e", f"SELECT CAST({quote_name(NAME)} AS INT32) FROM t"],
    "export": ["export", "--database", "d", "t"],
    "import": ["import", "--database", "d", "--table", "u", "--dry-run", f"{NAME}.csv"],
}


@pytest.mark.parametrize("case", [*COMMANDS, "nodetool"])
def test_a_terminal_shows_control_characters_as_escapes(case: str, cluster: Processes, tmp_path: Path) -> None:
    (tmp_path / f"{NAME}.csv").write_text(f"time,note\n2025-01-01T00:00Z,{NAME}\n")
    words = {
        "nodetool": ["iotdb_cluster", "nodetool", "-p", cluster.member(1).nodetool_port, "content"],
    }.get(case) or ["iotdb_cluster", *COMMANDS[case], "-p", cluster.ports[0]]
    output = on_terminal(words, tmp_path)
    assert_harmless(output)
    assert SHOWN in output


def test_a_pipe_gets_the_exact_text(cluster: Processes) -> None:
    output = sql(cluster, "-d", "d", "--format", "csv", "-e", f"SELECT {quote_name(NAME)} FROM t")
    assert output == f"{NAME}\n{NAME}\n"


def test_the_editor_is_safe_and_saves_no_mistyped_password(cluster: Processes, tmp_path: Path) -> None:
    dialog = [
        ("IoTDB>", "ALTR USR root SET PASWD fern-77\r"),
        ("Msg: ", ""),
        ("IoTDB>", "SHOW DEVICES root.odd.\t"),
        ("52;c;x", "\r"),
        ("Total line number = 1", ""),
        ("IoTDB>", "quit\r"),
    ]
    assert_harmless(on_terminal(["iotdb_cluster", "sql", "-p", cluster.ports[0]], tmp_path, dialog))
    history = (tmp_path / "history").read_text()
    assert "SHOW DEVICES" in history
    assert "fern" not in history
    assert (tmp_path / "history").stat().st_mode & 0o777 == 0o600


def test_csv_of_the_shell_has_no_formulas_and_imports_as_the_same_rows(cluster: Processes, tmp_path: Path) -> None:
    rows = ", ".join(f"({1_700_000_000_000 + row}, {quote_string(text)})" for row, text in enumerate(FORMULAS))
    sql(cluster, "-d", "d", "-e", f'CREATE TABLE notes ("@note" STRING); INSERT INTO notes VALUES {rows}')
    for query in ("SELECT * FROM notes ORDER BY time", 'SELECT "@note" FROM notes ORDER BY time'):
        escaped = sql(cluster, "-d", "d", "--format", "csv", "-e", query)
        raw = sql(cluster, "-d", "d", "--format", "csv", "--no-formula-escape", "-e", query)
        assert [row[-1] for row in csv.reader(io.StringIO(raw))] == ["@note", *FORMULAS]
        assert [row[-1] for row in csv.reader(io.StringIO(escaped)) if row[-1].strip()[0] in "=+-@"] == ["-7"]

    (tmp_path / "notes.csv").write_text(sql(cluster, "-d", "d", "--format", "csv", "-e", "SELECT * FROM notes"))
    done = run_iotdb("import", "-p", cluster.ports[0], "--database", "d", "--table", "again", tmp_path / "notes.csv")
    assert done.returncode == 0, done
    original, again = (
        sql(cluster, "-d", "d", "--format", "json", "-e", f"SELECT * FROM {table} ORDER BY time").splitlines()
        for table in ("notes", "again")
    )
    assert [list(json.loads(line).values())[1] for line in again] == FORMULAS
    assert len(original) == len(again)


@pytest.mark.parametrize("option", ["--formula-escape", "--no-formula-escape"])
def test_csv_of_the_tree_shell_escapes_unless_told_not_to(option: str, cluster: Processes) -> None:
    sql(cluster, "-e", "INSERT INTO root.notes.d(time, s) VALUES (1, '=A1')")
    options = [option] if "no" in option else []
    done = run_iotdb("cli", "-p", cluster.ports[0], *options, "-format", "csv", "-e", "SELECT s FROM root.notes.d")
    assert done.stdout.splitlines()[1].split(",")[1] == ("=A1" if options else "'=A1")


@pytest.mark.parametrize("option", ["--formula-escape", "--no-formula-escape"])
def test_a_file_of_secrets_names_the_same_accounts_again(option: str, cluster: Processes, tmp_path: Path) -> None:
    def accounts(*arguments: object) -> list[str]:
        done = run_iotdb("accounts", *arguments, option, "-p", cluster.ports[0])
        assert done.returncode == 0, done
        return done.stdout.splitlines()

    role = f"fleet{len(option)}"
    names = [f"={role}+1", f"@{role}", f"+49{len(option)}"]
    sql(cluster, "-e", f"CREATE ROLE {role}")
    (tmp_path / "list.txt").write_text("\n".join(names))
    accounts("create", tmp_path / "list.txt", "--no-header", "--role", role, "-o", tmp_path / "old.csv")
    cells = [line.split(",")[0] for line in (tmp_path / "old.csv").read_text().splitlines()[1:]]
    assert cells == (names if "no" in option else [f"'{names[0]}", f"'{names[1]}", names[2]])
    assert accounts("rotate", tmp_path / "old.csv", "-o", tmp_path / "new.csv", "--dry-run") == names
    accounts("rotate", tmp_path / "old.csv", "-o", tmp_path / "new.csv")
    assert accounts("revoke", "--keep", tmp_path / "new.csv") == ["3 devices: revoked 3 secrets"]


def test_export_keeps_the_mode_of_the_file_that_it_replaces(cluster: Processes, tmp_path: Path) -> None:
    (tmp_path / "out.csv").touch(0o600)
    assert (
        run_iotdb("export", "-p", cluster.ports[0], "--database", "d", "t", "-o", tmp_path / "out.csv").returncode == 0
    )
    assert NAME in (tmp_path / "out.csv").read_text()
    assert (tmp_path / "out.csv").stat().st_mode & 0o777 == 0o600


def test_the_statement_that_doctor_suggests_changes_only_its_user(cluster: Processes) -> None:
    def advice() -> list[str]:
        report = json.loads(run_iotdb("doctor", "-p", cluster.member(1).nodetool_port, "--json").stdout)
        return [finding["do"] for finding in report["findings"] if "create the series" in finding["do"]]

    user = "x`; DROP USER carl --"
    sql(cluster, "-e", "CREATE USER carl 'carl-1234'; CREATE DATABASE root.hall")
    sql(cluster, "--tables", "-e", f"CREATE ROLE lines; CREATE USERS {quote_name(user)} WITH ROLE lines")
    sql(cluster, "-e", "GRANT WRITE_DATA ON root.hall.`a;b'`.** TO ROLE lines")
    (suggestion,) = advice()
    sql(cluster, "-e", suggestion.partition("or run: ")[2])
    assert advice() == []
    assert "carl" in sql(cluster, "--format", "csv", "-e", "LIST USER").splitlines()


def test_the_statements_that_errors_suggest_run(cluster: Processes) -> None:
    table = quote_name('Select "a"; DROP TABLE t --')
    sql(cluster, "-d", "d", "-e", f"CREATE TABLE {table} (unit TAG, v DOUBLE)")
    done = run_iotdb("sql", "-p", cluster.ports[0], "-d", "d", "-e", f"CREATE ALERT a ON {table} WHEN unit = north")
    suggestion = re.search("see (DESC .*), or put", done.stderr)
    assert suggestion, done
    assert "unit,STRING,TAG" in sql(cluster, "-d", "d", "--format", "csv", "-e", suggestion[1])
    assert sql(cluster, "-d", "d", "--format", "csv", "-e", "SELECT count(*) FROM t").splitlines()[1] == "1"
