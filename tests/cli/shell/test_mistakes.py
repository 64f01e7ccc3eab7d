"""A slip in a script, or a statement that fails, destroys no more than the script was meant to."""

import io
import os
import random
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from string import ascii_uppercase
from typing import Any, NamedTuple

import pytest

from iotdb_cluster.cli.client.connection import LoginOptions, RemoteResultSet, RequestRefused, ServerConnection
from iotdb_cluster.cli.shell.runner import run_shell
from iotdb_cluster.cli.shell.shell import Shell
from iotdb_cluster.dialects import V1_0
from tests.cli.shell.test_interactive import Terminal
from tests.support.commands import run_iotdb
from tests.support.processes import Processes

Cell = tuple[str, int, str]  # meter, time, measurement
CELLS = {(meter, time, name): 10.0 * time for meter in "abc" for time in (1, 2, 3) for name in ("kw", "volts")}
SCRIPTS_PER_STATEMENT = 12


class Meters:
    """The values of `CELLS` on a node: in the table `g.m`, or below `root.g`."""

    def __init__(self, connection: ServerConnection) -> None:
        self._connection = connection
        self.port = connection.port

    def cells(self) -> dict[Cell, float]:
        return {
            (meter, time, name): value
            for name in ("kw", "volts")
            for meter, time, value in self._readings(name)
            if value is not None
        }

    def _readings(self, name: str) -> list[tuple[str, int, Any]]:
        if not self._connection.tables:
            rows = self._rows(f"SELECT {name} FROM root.g.* ALIGN BY DEVICE")
            return [(device.decode()[-1], time, value) for time, device, value in rows]
        return [
            (meter.decode(), time, value) for meter, time, value in self._rows(f"SELECT meter, time, {name} FROM g.m")
        ]

    def _rows(self, query: str) -> list[tuple[Any, ...]]:
        try:
            result = self._connection.execute(query)
        except RequestRefused as error:
            if "not exist" not in error.message and "cannot be resolved" not in error.message:
                raise
            return []  # it was dropped
        assert isinstance(result, RemoteResultSet)
        pages = ([column.cells.tolist() for column in page.columns] for page in result.pages())
        return [row for columns in pages for row in zip(*columns, strict=True)]

    def fill(self) -> None:
        if self._connection.tables:
            self._connection.execute("CREATE DATABASE IF NOT EXISTS g")
            self._connection.execute("CREATE TABLE IF NOT EXISTS g.m (meter TAG, kw DOUBLE)")
            self._connection.execute("ALTER TABLE g.m ADD COLUMN IF NOT EXISTS volts DOUBLE")
            rows = ", ".join(f"({time}, '{meter}', {10 * time}, {10 * time})" for meter in "abc" for time in (1, 2, 3))
            self._connection.execute(f"INSERT INTO g.m(time, meter, kw, volts) VALUES {rows}")
            return
        for meter in "abc":
            self._connection.execute(
                f"INSERT INTO root.g.{meter}(time, kw, volts) VALUES (1,10,10), (2,20,20), (3,30,30)"
            )

    def run(self, *arguments: object, stdin: str | None = None, command: str = "sql") -> tuple[int, str, set[Cell]]:
        """Run the shell. Return its exit code, its output and the cells that it changed, which are then restored."""
        database = ["--database", "g"] if self._connection.tables and command == "sql" else []
        process = run_iotdb(command, "-p", self.port, *database, *arguments, stdin=stdin)
        return process.returncode, process.stdout + process.stderr, self.take_changes()

    def take_changes(self) -> set[Cell]:
        cells = self.cells()
        changed = {cell for cell in CELLS.keys() | cells.keys() if cells.get(cell) != CELLS.get(cell)}
        if changed:
            self.fill()
        return changed


@pytest.fixture(scope="module")
def login(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LoginOptions]:
    with Processes(tmp_path_factory.mktemp("mistakes"), nodes=1) as node:
        yield LoginOptions("127.0.0.1", node.ports[0], "root", "root", "UTC")
    assert node.complaints() == []


@pytest.fixture(scope="module")
def table(login: LoginOptions) -> Iterator[Meters]:
    with closing(login.connect(V1_0, tables=True)) as connection:
        meters = Meters(connection)
        meters.fill()
        yield meters


@pytest.fixture(scope="module")
def tree(login: LoginOptions) -> Iterator[Meters]:
    with closing(login.connect(V1_0)) as connection:
        meters = Meters(connection)
        meters.fill()
        yield meters


def cells_where(selects: Callable[[str, int, str], bool]) -> set[Cell]:
    return {cell for cell in CELLS if selects(*cell)}


METER_A = cells_where(lambda meter, _, __: meter == "a")


# --- generated scripts ------------------------------------------------------------------------------------------------


class Intended(NamedTuple):
    """A statement with spaces between its tokens, and a test for the cells that it changes."""

    text: str
    changes: Callable[[str, int, str], bool]


STATEMENTS = [
    Intended("DELETE FROM m WHERE meter = 'a'", lambda meter, _, __: meter == "a"),
    Intended(
        "DELETE FROM m WHERE time > 1 AND meter IN ( 'a' , 'b' )", lambda meter, time, _: time > 1 and meter < "c"
    ),
    Intended("DELETE FROM g . m WHERE abs(kw) * 2 > 30 AND NOT meter = 'a'", lambda m, time, _: time > 1 and m != "a"),
    Intended("DELETE FROM m WHERE kw IS NULL OR kw BETWEEN 15 AND 25", lambda _, time, __: time == 2),
    Intended(
        "DELETE FROM m WHERE kw IN ( SELECT max(kw) FROM m ) AND meter LIKE 'b%'", lambda m, t, _: (m, t) == ("b", 3)
    ),
    Intended("DELETE DEVICES FROM m WHERE meter > 'a' AND meter < 'c'", lambda meter, _, __: meter == "b"),
    Intended("UPDATE m SET kw = 0 WHERE meter = 'a' AND time = 2", lambda *cell: cell == ("a", 2, "kw")),
    Intended("UPDATE m SET kw = kw * 2 , volts = NULL WHERE meter = 'c'", lambda meter, _, __: meter == "c"),
    Intended(
        "UPDATE m SET kw = CASE WHEN time = 1 THEN 0 ELSE kw END WHERE meter = 'a'", lambda *c: c == ("a", 1, "kw")
    ),
    Intended(
        "INSERT INTO m(time,meter,kw) SELECT time , meter , 0 FROM m WHERE meter = 'b' AND time = 3",
        lambda *c: c == ("b", 3, "kw"),
    ),
    Intended("ALTER TABLE m DROP COLUMN IF EXISTS volts", lambda _, __, name: name == "volts"),
    Intended("DROP TABLE IF EXISTS m . m", lambda *_: False),
    Intended("PREPARE p AS DELETE FROM m", lambda *_: False),
    Intended("DELETE FROM root.g.a.* WHERE time > 1 AND time < 3", lambda meter, time, _: (meter, time) == ("a", 2)),
    Intended(
        "DELETE FROM root.g.a.kw , root.g.b.kw WHERE time <= 1", lambda m, t, name: m < "c" and (t, name) == (1, "kw")
    ),
    Intended("DELETE TIMESERIES root.g.a .kw", lambda meter, _, name: (meter, name) == ("a", "kw")),
    Intended("DELETE STORAGE GROUP root.g .other", lambda *_: False),
    Intended("DROP DATABASE root.g .other", lambda *_: False),
]
BREAKS = [
    "\n",
    "\n",
    "\n\n",
    "\r\n \r\n",
    " -- it's; a note\n",
    "\n--old; DROP TABLE m\n\n",
    " /* ;\nFLUSH\n*/ ",
    "\n/**/\n",
]
STATEMENT_WORDS = ["SELECT", "SHOW", "SET", "USE", "DESC", "FLUSH", "BEGIN", "END", "COMMIT", "LIST", "DROP", "help"]
NEIGHBORS = ["", "SHOW VERSION\n", "show fetch_size;", "SHOW DATABASES\n\n"]


def mistyped(word: str, rng: random.Random) -> str:
    at = rng.randrange(len(word))
    letter = rng.choice(ascii_uppercase)
    return rng.choice(
        [
            word[:at] + word[at + 1 :],
            word[:at] + letter + word[at:],
            word[:at] + letter + word[at + 1 :],
            word[:at] + word[at + 1 : at + 2] + word[at] + word[at + 2 :],
            rng.choice(STATEMENT_WORDS),
            f"{rng.choice(['x', *STATEMENT_WORDS])} {word}",  # an alias
            rng.choice(["'", '"', "/* ", "("]) + word,  # never closed
        ]
    )


def script_of(statement: str, rng: random.Random, has_typo: bool) -> str:
    tokens = statement.split()
    if has_typo:
        at = rng.choice([index for index, token in enumerate(tokens) if token.isupper() and token.isalpha()])
        tokens[at : at + 1] = mistyped(tokens[at], rng).split()
    break_share = rng.choice([0.2, 0.5, 1])
    breaks = [line_break for line_break in BREAKS if "/*" not in tokens or "*/" not in line_break]
    text = tokens[0] + "".join(
        (rng.choice(breaks) if rng.random() < break_share else " ") + token for token in tokens[1:]
    )
    return rng.choice(NEIGHBORS) + text + rng.choice([";", "\n;\n", "\n", "\n\n"]) + rng.choice(NEIGHBORS)


@pytest.mark.parametrize("intended", STATEMENTS, ids=lambda intended: intended.text)
def test_no_layout_or_typo_changes_more_than_the_statement(
    table: Meters, tree: Meters, tmp_path: Path, intended: Intended
) -> None:
    rng = random.Random(intended.text)
    meters = tree if "root." in intended.text else table
    expected = cells_where(intended.changes)
    file = tmp_path / "script.sql"
    for number in range(SCRIPTS_PER_STATEMENT):
        has_typo = number % 6 > 0
        script = script_of(intended.text, rng, has_typo)
        file.write_text(script, newline="")
        source: Sequence[object] = rng.choice([["-e", script], ["-f", file], []])
        command = rng.choice(["sql", "cli"]) if meters is tree else "sql"
        _, output, changed = meters.run("--continue-on-error", *source, stdin=script, command=command)
        assert changed <= expected if has_typo else changed == expected, (command, script, output)


def test_a_condition_in_an_argument_of_its_own_applies(table: Meters) -> None:
    assert table.run("-e", "DELETE FROM m", "-e", "WHERE meter = 'a'")[::2] == (0, METER_A)


# --- after a failure --------------------------------------------------------------------------------------------------

LATER_STATEMENTS = "INSERT INTO m(time, meter, kw) VALUES (1, 'a', 0); ALTER TABLE m SET PROPERTIES TTL=1; DROP TABLE m"


@pytest.mark.parametrize(
    "failure",
    [
        *("BEGIN", "START\nTRANSACTION READ WRITE", "BEGN", "SET autocommit = 0", "SELECT 1,\nBEGIN"),
        *("USE stagin", "use", "UES staging", "\\c staging", "SHOW TABLES\nUSER staging", "SHOW 'a;\nUSE x;\nSHOW 'b"),
        *("INSERT INTO copy SELECT time, meter, kww FROM m", "set time_zone=Mars", "import absent.csv"),
    ],
)
def test_nothing_runs_after_a_failure(table: Meters, tmp_path: Path, failure: str) -> None:
    script = f"{failure};\n{LATER_STATEMENTS}"
    (tmp_path / "whole.sql").write_text(script)
    (tmp_path / "first.sql").write_text(failure)
    sources: list[list[object]] = [[], ["-e", script], ["-f", "-"], ["-f", tmp_path / "whole.sql"]]
    sources += [["-e", failure, "-e", LATER_STATEMENTS], ["-f", tmp_path / "first.sql", "-e", LATER_STATEMENTS]]
    for source in sources:
        code, output, changed = table.run(*source, stdin=script)
        assert (code, changed) == (1, set())
        assert "failed. Nothing after it was run." in output


@pytest.mark.parametrize("command", ["sql", "cli"])
def test_a_script_names_the_failed_statement_and_goes_on_only_if_asked(tree: Meters, command: str) -> None:
    script = "DELETE FROM root.g.a.*;\n-- next\nINSERT INTO root.g.b(time, kw)\nVALUES (1, 'x');\nDELETE FROM root.g.**"
    for options in ([], ["--stop-on-error"]):
        code, output, changed = tree.run(*options, "-e", script, command=command)
        assert (code, changed) == (1, METER_A)
        assert "Statement 2 (line 3, INSERT INTO ...) failed. Nothing after it was run." in output
    assert tree.run("-e", "DELETE FROM root.g.a.*; help", command=command)[::2] == (0, METER_A)
    assert tree.run("--continue-on-error", "-e", script, command=command)[::2] == (1, set(CELLS))


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le"])
def test_a_pipe_stops_at_text_in_another_encoding(table: Meters, encoding: str) -> None:
    script = b"SHOW TABLES;\nDELETE FROM m\n" + "WHERE meter = 'Küche';\nDROP TABLE m".encode(encoding)
    process = subprocess.run(
        [sys.executable, "-m", "iotdb_cluster", "sql", "-p", str(table.port), "-d", "g"],
        input=script,
        capture_output=True,
        check=False,
    )
    assert (process.returncode, table.take_changes()) == (1, set())
    assert b"standard input, line 3: the text is not UTF-8" in process.stderr


@pytest.mark.parametrize("command", ["sql", "cli"])
def test_nothing_runs_from_an_argument_in_another_encoding(tree: Meters, command: str) -> None:
    script = b"DELETE FROM root.g.a.*;\nSHOW TIMESERIES root.K\xfcche".decode(errors="surrogateescape")
    code, output, changed = tree.run("-e", script, command=command)
    assert (code, changed) == (1, set())
    assert "-e, line 2: the text is not UTF-8" in output


def test_a_closed_output_fails_a_script_that_it_cuts_short(table: Meters) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    command = [sys.executable, "-m", "iotdb_cluster", "sql", "-p", str(table.port), "-d", "g", "-e", "SHOW TABLES"]
    with open(writing, "wb") as output:
        assert subprocess.run(command, stdout=output, check=False).returncode == 0
        process = subprocess.run([*command, "-e", "DROP TABLE m"], stdout=output, stderr=subprocess.PIPE, check=False)
    assert (process.returncode, table.take_changes()) == (1, set())
    assert b"Nothing after it was run" in process.stderr


def test_comments_and_strings_end_where_the_server_ends_them(table: Meters) -> None:
    assert table.run("-e", "DELETE FROM m /* all /* but */ WHERE meter = 'a' -- */")[::2] == (0, METER_A)
    script = (
        r"UPDATE m SET kw = length($$it's;$$) WHERE meter = E'\x61' AND time = 1; SELECT 'kw=' || min(kw)::text FROM m"
    )
    code, output, changed = table.run("-e", script)
    assert (code, changed) == (0, {("a", 1, "kw")})
    assert "kw=5" in output


def test_a_lost_connection_never_returns_to_the_first_database(table: Meters, login: LoginOptions) -> None:
    errors = io.StringIO()
    shell = Shell(login.connect, io.StringIO(), errors, dialect=V1_0, fallback=False, tables=True, database="g")
    with closing(shell):
        assert shell.run("CREATE DATABASE staging")
        assert shell.run("CREATE TABLE staging.m (meter TAG)")
        shell.connection.abandon()
        assert run_shell(shell, ["USE staging; DELETE FROM m"]) == 1
        assert shell.run("USE staging")
        shell.connection.abandon()
        assert [shell.run("DELETE FROM m") for _ in range(2)] == [False, True]
        assert shell.run("DROP DATABASE staging")
        shell.connection.abandon()
        assert [shell.run("DELETE FROM m") for _ in range(3)] == [False] * 3
    assert table.take_changes() == set()


# --- in a terminal ----------------------------------------------------------------------------------------------------


def test_a_terminal_waits_for_the_semicolon_of_a_delete_or_update(table: Meters, tmp_path: Path) -> None:
    shell = Terminal(str(table.port), tmp_path, ["iotdb_cluster", "sql", "--database", "g"])
    try:
        shell.expect("IoTDB>")
        shell.type("DELETE FROM m\r\r")
        shell.expect("end with ;")
        shell.type("\x1b\rWHERE meter = 'a'\r;\r")  # Esc and Enter submit any other text
        shell.expect("3 rows deleted")
        assert table.take_changes() == METER_A
        shell.type("\x1b[200~UPDATE m SET kw = 0\r\rWHERE meter = 'a'\x1b[201~\rAND time = 1;\r")
        shell.expect("1 row updated")
        shell.type("DELETE FROM m\rSHOW TABLES;\r")
        shell.expect("Msg: 700")
        shell.type("SELECT * FROM absent; DROP TABLE m\r")
        shell.expect("Nothing after it was run")
        shell.type("USE stagin\r" + "SHOW TABLES\r" * 100 + "DROP TABLE m\r")  # a paste that the terminal does not mark
        shell.expect("pasted after the failed statement was not run")
        shell.type("quit\r")
        assert shell.exit_code() == 0
    finally:
        shell.end()
    assert table.take_changes() == {("a", 1, "kw")}


def test_the_terminal_of_iotdb_cli_waits_for_the_semicolon_too(tree: Meters, tmp_path: Path) -> None:
    shell = Terminal(str(tree.port), tmp_path)
    try:
        shell.expect("login successfully")
        shell.type("DELETE FROM root.g.a.*\r")
        shell.expect("end with ;")
        shell.type("WHERE time < 2;\r")
        shell.expect("executed successfully")
    finally:
        shell.end()
    assert tree.take_changes() == {("a", 1, "kw"), ("a", 1, "volts")}
