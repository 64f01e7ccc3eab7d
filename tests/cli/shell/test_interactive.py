"""Tests the shell: statement splitting, result formatting, and use from a terminal, a pipe and the command line."""

import io
import json
import os
import pty
import re
import select
import signal
import socket
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.cli.client.connection import (
    Disconnected,
    PageColumn,
    RemoteResultSet,
    RequestRefused,
    ResultPage,
    ServerConnection,
)
from iotdb_cluster.cli.shell.cli_command import BadUsage, parse_arguments
from iotdb_cluster.cli.shell.formatting import format_pages, repaginate
from iotdb_cluster.cli.shell.runner import run_shell
from iotdb_cluster.cli.shell.shell import Shell
from iotdb_cluster.cli.shell.splitter import is_incomplete, split_statements
from iotdb_cluster.cli.shell.times import TimeFormat, check_pattern
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects import DEFAULT_DIALECT
from tests.support.commands import run_iotdb
from tests.support.processes import Processes
from tests.support.write_interfaces import reserved_port

ROOT = Path(__file__).parents[3]
WAIT_S = 60
SEEN_MAX = 1 << 20  # characters of unmatched output that `Terminal` keeps


# --- text -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("show version", ["show version"]),
        ("a; b;", ["a", "b"]),
        ("; ;\n\n ;", []),
        ("show version\nshow timeseries", ["show version", "show timeseries"]),
        ("select a\n  from root.x\nwhere time > 1\nquit", ["select a\n  from root.x\nwhere time > 1", "quit"]),
        ("insert into root.x(time,\n a)\n values(1,\n 'b;c')", ["insert into root.x(time,\n a)\n values(1,\n 'b;c')"]),
        ("set password 'a;\nb'; x", ["set password 'a;\nb'", "x"]),
        ("a 'it\\'s; so' b", ["a 'it\\'s; so' b"]),
        (
            "select\ns1,\ns2 from root.x;nonsense\nshow version",
            ["select\ns1,\ns2 from root.x", "nonsense", "show version"],
        ),
        ("never 'closed\nbut kept", ["never 'closed\nbut kept"]),
        (
            "select * from root.*\nselect a from root.x.to\nshow version",
            ["select * from root.*", "select a from root.x.to", "show version"],
        ),
        (
            "-- all\nselect *  -- of them\n-- here\nfrom root.a--b\nx '-- y\n -- z' --",
            ["select *  \nfrom root.a--b", "x '-- y\n -- z'"],
        ),
    ],
)
def test_shell_splits_statements_at_semicolons_and_line_ends(text: str, expected: list[str]) -> None:
    assert list(split_statements(text.splitlines())) == expected


@given(st.lists(st.text(st.characters(exclude_characters="\r\n;'\"`()-", exclude_categories=["Cs", "Cc", "Zl", "Zp"]))))
def test_unquoted_semicolon_always_ends_a_statement(pieces: list[str]) -> None:
    expected = [piece.strip() for piece in pieces if piece.strip()]
    assert list(split_statements(";".join(pieces).split("\n"))) == expected


@given(st.text("ab;'\"()\\, \n"))
def test_statement_splitting_preserves_all_text(text: str) -> None:
    result = list(split_statements(text.split("\n")))
    assert re.sub(r"[\s;]", "", "".join(result)) == re.sub(r"[\s;]", "", text)
    is_incomplete(text)


def test_shell_detects_incomplete_statements() -> None:
    assert [is_incomplete(text) for text in ("a (", "a 'b", "a,", "select", "a where")] == [True] * 5
    assert [is_incomplete(text) for text in ("", "a", "a (b)", "a 'b'", "(; a")] == [False] * 5


# --- times ------------------------------------------------------------------------------------------------------------


@given(
    st.integers(-62_135_500_000_000, 253_402_200_000_000),
    st.sampled_from(
        [UTC, timezone(timedelta(hours=8)), timezone(-timedelta(hours=3, minutes=30)), ZoneInfo("Asia/Kolkata")]
    ),
)
def test_iso_time_format_matches_datetime_isoformat(time_ms: int, zone: Any) -> None:
    local_time = (datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=time_ms)).astimezone(zone)
    expected = local_time.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    assert TimeFormat("default", "ms", zone).text(time_ms) == expected


def test_time_format_handles_extreme_years_and_sub_millisecond_precision() -> None:
    ns, us = TimeFormat("iso8601", "ns", UTC), TimeFormat("ISO8601", "us", UTC)
    assert ns.text(1_609_459_200_000_000_001) == "2021-01-01T00:00:00.000000001Z"
    assert us.text(-1) == "1969-12-31T23:59:59.999999Z"
    edges = TimeFormat("default", "ms", timezone(timedelta(hours=1)))
    assert edges.text((1 << 63) - 1) == "+292278994-08-17T08:12:55.807+01:00"
    assert edges.text(-(1 << 63)) == "-292275055-05-16T17:47:04.192+01:00"
    assert TimeFormat("long", "ms", UTC).text(-5) == "-5"


def test_time_format_supports_java_date_patterns() -> None:
    def text(pattern: str, precision: str = "ms", scale: int = 1) -> str:
        check_pattern(pattern)
        return TimeFormat(pattern, precision, timezone(timedelta(hours=8))).text(1_609_462_801_234 * scale)

    assert text("yyyy-MM-dd") == "2021-01-01"
    assert text("yyyy-MM-dd HH:mm:ss.SSS XXX") == "2021-01-01 09:00:01.234 +08:00"
    assert text("yyyy-MM-dd HH:mm:ss.SSS", "ns", 1_000_000) == "2021-01-01 09:00:01.234"
    assert text("ss.SSSSSS ss.SSSSSSSSS", "us", 1_000) == "01.234000 01.234000000"
    assert text("E, d MMM yy h 'o''clock' a Z") == "Fri, 1 Jan 21 9 o'clock AM +0800"
    with pytest.raises(ValueError, match="Illegal pattern character 'b'"):
        check_pattern("bogus")
    with pytest.raises(ValueError, match="Unterminated quote"):
        check_pattern("yyyy 'at")


# --- tables -----------------------------------------------------------------------------------------------------------


def page() -> ResultPage:
    columns = [
        PageColumn("Time", Column.of(DataType.INT64, [1, 2]), True),
        PageColumn("t", Column.of(DataType.TEXT, ["漢字", "a\nb"])),
        PageColumn("d", Column.of(DataType.DOUBLE, [1e10, None])),
    ]
    return ResultPage(columns, 2)


def format_page(result: ResultPage, style: str, times: TimeFormat, is_first: bool) -> list[str]:
    (text,) = format_pages([result], style, times, is_first)
    return text.removesuffix("\n").split("\n")


def test_result_page_is_formatted_as_table_csv_and_json() -> None:
    times = TimeFormat("long", "ms", UTC)
    assert format_page(page(), "table", times, True) == [
        "+----+----+------+",
        "|Time|   t|     d|",
        "+----+----+------+",
        "|   1|漢字|1.0E10|",
        "|   2|a\\nb|  null|",
        "+----+----+------+",
    ]
    assert format_page(page(), "csv", times, True) == ["Time,t,d", "1,漢字,1.0E10", '2,"a', 'b",']
    strings = ResultPage([PageColumn("t", Column.of(DataType.TEXT, ["a\rb", "c\x85d", "e "]))], 3)
    assert format_page(strings, "csv", times, False) == ['"a\rb"', "c\x85d", "e "]
    assert [json.loads(line)["d"] for line in format_page(page(), "json", times, True)] == [1e10, None]


@given(st.lists(st.integers(1, 7), max_size=6), st.integers(0, 9))
def test_repaginate_preserves_rows(blocks: list[int], rows: int) -> None:
    input_pages, offset = [], 0
    for count in blocks:
        input_pages.append(
            ResultPage([PageColumn("n", Column.of(DataType.INT64, list(range(offset, offset + count))))], count)
        )
        offset += count
    pages = list(repaginate(iter(input_pages), rows))
    assert [cell for item in pages for cell in item.columns[0].cells.tolist()] == list(range(offset))
    assert [item.rows for item in pages] == ([len(b) for b in _chunks(list(range(offset)), rows)] if rows else blocks)


def _chunks(items: list[int], size: int) -> list[list[int]]:
    return [items[start : start + size] for start in range(0, len(items), size)]


# --- the command line -------------------------------------------------------------------------------------------------


def test_cli_parses_options_and_rejects_invalid_ones() -> None:
    result = parse_arguments(["-h", "a", "-p", "1", "-u", "me", "-pw", "x", "-maxPRC", "-1", "-c", "-e", "'a", "b'"])
    assert (result.host, result.port, result.user, result.password, result.page_rows) == ("a", 1, "me", "x", 0)
    assert (result.text, result.compact) == ("a b", True)
    assert parse_arguments([]).password == "root"
    assert parse_arguments(["-pw"]).password is None
    assert parse_arguments(["-pw", "-u", "x"]).password is None
    assert parse_arguments(["-e"]).text is None
    for arguments in (["-x"], ["-p"], ["-p", "x"], ["-maxPRC", "x"], ["-format", "x"], ["stray"]):
        with pytest.raises(BadUsage):
            parse_arguments(arguments)


# --- with a server ----------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    with Processes(tmp_path_factory.mktemp("cli"), nodes=1) as cluster:
        yield cluster
    assert cluster.complaints() == []


@pytest.fixture
def port(node: Processes) -> str:
    return str(node.ports[0])


def cli(*arguments: str, stdin: str | None = None) -> tuple[int, str]:
    """Run the shell, and return its exit code and its output without timings."""
    process = run_iotdb("cli", *arguments, stdin=stdin)
    assert process.stderr == ""
    return process.returncode, re.sub(r"It costs \d+\.\d{3}s", "It costs", process.stdout)


def test_cli_e_option_runs_statements_and_sets_exit_code(port: str) -> None:
    code, out = cli("-p", port, "-e", "show version")
    assert (code, out.splitlines()) == (
        0,
        [
            "+---------------+",
            "|        version|",
            "+---------------+",
            "|         0.12.5|",
            "+---------------+",
            "Total line number = 1",
            "It costs",
        ],
    )
    code, out = cli("-p", port, "--continue-on-error", "-e", "nonsense; show fetch_size")
    assert code == 1, "one of them failed"
    assert out.startswith(
        "Msg: 401: Error occurred while parsing SQL to physical plan: line 1:0 mismatched input 'nonsense'"
    )
    assert out.endswith("Current fetch size: 1000\n")


def test_cli_prints_aligned_unaligned_paged_and_empty_results(port: str) -> None:
    inserts = (
        "insert into root.cli.d(timestamp, b, i, t) values(1, true, 1, 'one; two'); "
        "insert into root.cli.d(timestamp, i) values(1609459200000, 2)"
    )
    assert cli("-p", port, "-e", inserts) == (0, "Msg: The statement is executed successfully.\n" * 2)
    _, out = cli("-p", port, "-c", "-e", "select b, t, i from root.cli.d")
    assert out.splitlines()[1:6] == [
        "|                    Time|root.cli.d.b|root.cli.d.t|root.cli.d.i|",
        "+------------------------+------------+------------+------------+",
        "|1970-01-01T00:00:00.001Z|        true|    one; two|         1.0|",
        "|2021-01-01T00:00:00.000Z|        null|        null|         2.0|",
        "+------------------------+------------+------------+------------+",
    ]
    _, out = cli("-p", port, "-disableISO8601", "-maxPRC", "1", "-e", "select i from root.cli.d")
    assert out.count("It costs") == 1
    assert out.count("|root.cli.d.i|") == 2
    assert "|1609459200000|" in out
    assert out.endswith("Total line number = 2\n")
    _, out = cli("-p", port, "-e", "select b, i from root.cli.d disable align")
    head = [name.strip() for name in out.splitlines()[1].split("|")[1:-1]]
    assert head == ["Time", "root.cli.d.b", "Time", "root.cli.d.i"]
    assert cli("-p", port, "-e", "select nothing from root.cli.d")[1].splitlines()[-2:] == ["Empty set.", "It costs"]
    _, out = cli("-p", port, "-format", "csv", "-e", "select last t from root.cli.d")
    assert out == "Time,timeseries,value,dataType\n1970-01-01T00:00:00.001Z,root.cli.d.t,one; two,TEXT\n"


def test_cli_reads_statements_from_pipe_and_file(port: str, tmp_path: Path) -> None:
    text = (
        "set time_display_type=yyyy-MM-dd\nset fetch_size=1\nselect i\n  from root.cli.d\n"
        "show nonsense\nset time_zone=+08:00\nshow time_zone\nset time_zone=bogus\nset max_display_num=x\nhelp\n"
    )
    code, out = cli("-p", port, "--continue-on-error", stdin=text + "quit\nnever reached\n")
    assert code == 1
    assert "IoTDB>" not in out
    assert "|1970-01-01|" in out
    assert "Msg: 401:" in out, "an unknown SHOW goes to the server"
    assert "Current time zone: +08:00\n" in out
    assert "Time zone format error: 403: [SET_TIME_ZONE_ERROR]" in out
    assert 'Max display number format error, For input string: "x"' in out
    assert "never" not in out
    file = tmp_path / "all.sql"
    file.write_text("show version;\nshow fetch_size")
    code, out = cli("-p", port, "-f", str(file))
    assert (code, out.splitlines()[-1]) == (0, "Current fetch size: 1000")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_cli_reads_a_script_in_utf8(port: str, tmp_path: Path, encoding: str) -> None:
    script = tmp_path / "statements.sql"
    lines = (
        "-- sizes",
        "insert into root.size.d(time, t) values(1, 'Größe')",
        "select * from root.size.*",
        "show version",
    )
    text = "\r\n".join(lines)
    script.write_bytes(text.encode(encoding))
    code, out = cli("-p", port, "-format", "csv", "-disableISO8601", "-f", str(script))
    assert (code, out) == (0, "Time,root.size.d.t\n1,Größe\n        version\n0.12.5\n")


def test_a_file_of_unknown_encoding_is_refused_in_one_line(port: str, tmp_path: Path) -> None:
    script = tmp_path / "statements.sql"
    script.write_bytes("insert into root.size.d(time, t) values(1, '温度传感器')".encode("gb18030"))
    code, out = cli("-p", port, "-f", str(script))
    assert code == 1
    assert "line 1: the text is not UTF-8" in out
    assert out.endswith("save it as UTF-8\n")
    assert out.count("\n") == 1


@pytest.mark.parametrize("style", ["csv", "json"])
def test_cli_prints_errors_to_stderr_in_csv_and_json_formats(port: str, style: str) -> None:
    process = run_iotdb("cli", "-p", port, "-format", style, "-e", "nonsense")
    assert (process.returncode, process.stdout) == (1, "")
    assert process.stderr.startswith("Msg: 401")


@pytest.mark.slow
def test_cli_times_out_on_silent_port_with_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.cli.client.connection.CONNECT_TIMEOUT_S", 1.0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        code, out = cli("-p", str(port), "-e", "show version")
    assert code == 1
    assert out.endswith("(no response within 1 s: check that this is the client port)\n")


def test_cli_explains_login_connection_and_usage_errors(port: str) -> None:
    code, out = cli("-p", port, "-u", "root", "-pw", "wrong", "-e", "show version")
    assert (code, out) == (
        1,
        "IoTDB> can't execute sql because600: Authentication failed.\n"
        f"IoTDB> 600: Authentication failed. Host is 127.0.0.1, port is {port}.\n",
    )
    with reserved_port() as closed:
        code, out = cli("-p", str(closed), stdin="show version")
    assert code == 1
    assert out.startswith("IoTDB> Connection Error, please check whether the network is available or the server has")
    code, out = cli("-maxPRC", "many")
    assert code == 1
    assert out.startswith("IoTDB> error format of max print row count, it should be an integer number")
    assert cli("-help")[0] == 0


@pytest.mark.slow
def test_cli_exits_cleanly_when_output_pipe_closes(port: str) -> None:
    for arguments in ("-help", f"-p {port} -maxPRC 0 -e show functions"):
        line = f"set -o pipefail; {sys.executable} -m iotdb_cluster cli {arguments} | head -1"
        process = subprocess.run(
            ["bash", "-c", line],
            cwd=ROOT,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
        )
        assert (process.returncode, process.stderr) == (0, "")


def test_cli_import_statement_loads_csv_and_reports_bad_rows(port: str, tmp_path: Path) -> None:
    good = tmp_path / "good.csv"
    good.write_text(
        'Time,root.imp.d.i(INT64),root.imp.d.t,root.imp.d.f\n1,5,"a, ""b""",1.5\n1970-01-01T00:00:00.002Z,,c,\n'
    )
    code, out = cli("-p", port, "-e", f"import {good}; select i, t, f from root.imp.d")
    assert code == 0
    assert out.startswith(f"{good}\nImport complete\n")
    rows = [line.split("|")[1:-1] for line in out.splitlines() if line.startswith("|1970")]
    assert [[cell.strip() for cell in row[1:]] for row in rows] == [["5", 'a, "b"', "1.5"], ["null", "c", "null"]]
    bad = tmp_path / "bad.csv"
    bad.write_text(
        "Time,Device,i(INT32),t(TEXT)\n1,root.imp.e,1,x\n2,root.imp.e,2.5,y\n3,root.imp.f,3,z\n4,root.imp.e,4,w,5\n"
    )
    code, out = cli("-p", port, "-e", f"import {bad}")
    assert code == 1
    assert "Line '3', column 'root.imp.e.i': '2.5' can't convert to 'INT32'" in out
    assert "2 of 4 rows were imported" in out
    assert (
        tmp_path / "bad.csv.failed"
    ).read_text() == "Time,Device,i(INT32),t(TEXT)\n2,root.imp.e,2.5,y\n4,root.imp.e,4,w,5\n"
    assert cli("-p", port, "-e", "import /no/such.csv") == (1, "/no/such.csv\nFile not found!\n")


# --- in a terminal ----------------------------------------------------------------------------------------------------


class Terminal:
    """A shell process on a pseudo-terminal."""

    def __init__(self, port: str, home: Path, command: Sequence[str] = ("iotdb_cluster", "cli")) -> None:
        self.pid, self._master = pty.fork()
        if not self.pid:
            modes = termios.tcgetattr(0)
            modes[3] |= termios.NOFLSH  # otherwise Ctrl-C may discard pending output
            termios.tcsetattr(0, termios.TCSANOW, modes)
            os.chdir(ROOT)
            env = {
                **os.environ,
                "PYTHONPATH": str(ROOT),
                "TERM": "xterm",
                "COLUMNS": "160",
                "PROMPT_TOOLKIT_NO_CPR": "1",
                "IOTDB_HISTORY": str(home / "history"),
            }
            os.execve(sys.executable, [sys.executable, "-m", *command, "-p", port], env)
        self._seen = ""

    def expect(self, text: str) -> str:
        """Wait for `text` and return the output up to and including it, without escape sequences."""
        deadline = time.monotonic() + WAIT_S
        searched = 0  # avoids searching megabytes of output repeatedly
        while self._seen.find(text, searched) < 0:
            if len(self._seen) > SEEN_MAX:
                self._seen = self._seen[-len(text) :]
            searched = max(0, len(self._seen) - len(text))
            assert time.monotonic() < deadline, f"{text!r} did not come: {self._seen[-800:]!r}"
            if select.select([self._master], [], [], 0.1)[0]:
                try:
                    part = os.read(self._master, 65_536).decode(errors="replace")
                except OSError:
                    part = ""
                assert part, f"it ended before {text!r}: {self._seen[-800:]!r}"
                self._seen += re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]|\x1b[=>]|\r", "", part)
        offset = self._seen.index(text) + len(text)
        result, self._seen = self._seen[:offset], self._seen[offset:]
        return result

    def type(self, text: str) -> None:
        os.write(self._master, text.encode())

    def exit_code(self) -> int:
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            if select.select([self._master], [], [], 0.05)[0]:
                try:
                    os.read(self._master, 65_536)
                except OSError:
                    time.sleep(0.01)
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self.pid = 0
                return os.waitstatus_to_exitcode(status)
        raise AssertionError("it does not end")

    def end(self) -> None:
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)
        os.close(self._master)


@pytest.fixture
def terminal(port: str, tmp_path: Path) -> Iterator[Callable[[], Terminal]]:
    terminals: list[Terminal] = []

    def start() -> Terminal:
        terminals.append(Terminal(port, tmp_path))
        return terminals[-1]

    yield start
    for item in terminals:
        item.end()


@pytest.mark.slow
def test_terminal_session_supports_completion_paging_paste_and_history(
    terminal: Callable[[], Terminal], tmp_path: Path
) -> None:
    shell = terminal()
    assert "version 0.12.5" in shell.expect("login successfully")
    shell.expect("IoTDB>")
    shell.type("insert into root.tty.d(timestamp, s) values(1,\r1)\r")
    shell.expect("Msg: The statement is executed successfully.")
    shell.type("insert into root.tty.d(timestamp, s) values(2, 2)\r")
    shell.expect("Msg: The statement is executed successfully.")
    shell.type("set max_display_num=1\r")
    shell.expect("Max display number has set to 1")
    shell.type("select s from root.tt\t")
    shell.expect("y")  # completed
    shell.type(".d\r")
    shell.expect("Reach the max_display_num = 1. Press ENTER to show more, input 'q' to quit.")
    shell.type("\r")
    shell.expect("Total line number = 2")
    pasted = "; select count(s)\nfrom root.tty.d\nwhere time > 1\nshow time_display_type"
    shell.type(f"show fetch_size\x1b[200~{pasted}\x1b[201~\r")
    shell.expect("Current fetch size: 1000")
    shell.expect("|count(root.tty.d.s)|")
    shell.expect("Current time format: default")
    shell.type("alter user root set password 'root'\r")
    shell.expect("Msg: The statement is executed successfully.")
    shell.expect("IoTDB>")
    shell.type("alter link center set (proxy='http://gw:hunter2@proxy')\r")
    shell.expect("does not exist")  # the prompt is also drawn while the line is typed
    shell.expect("IoTDB>")
    shell.type("half a line\x03")
    shell.type("quit\r")
    assert shell.exit_code() == 0
    kept = (tmp_path / "history").read_text()
    assert "select s from root.tty.d" in kept
    assert "password" not in kept
    assert "hunter2" not in kept
    assert "half" not in kept


def running_statements(port: str) -> list[bytes]:
    """Return the statements that are running on the server."""
    connection = ServerConnection("127.0.0.1", int(port))
    try:
        connection.open("root", "root", "UTC")
        result = connection.execute("SHOW QUERY PROCESSLIST")
        assert isinstance(result, RemoteResultSet)
        return [text for page in result.pages() for text in page.columns[2].cells.tolist()]
    finally:
        connection.close()


@pytest.mark.slow
def test_ctrl_c_cancels_running_query_on_server(terminal: Callable[[], Terminal], port: str) -> None:
    """Ctrl-C in the shell cancels the running query on the server.

    The query would return two billion rows, so it ends only if it is cancelled.
    """
    cli("-p", port, "-e", "insert into root.tty.c(timestamp, s) values(1, 1)")
    shell = terminal()
    shell.expect("login successfully")
    shell.expect("IoTDB>")
    shell.type("set max_display_num=0\r")
    shell.expect("Max display number has set to 0")
    shell.type("select count(s) from root.tty.c group by ([0, 2100000000), 1ms)\r")
    shell.expect("1970-01-01T00:00:02.000")
    assert running_statements(port) == [b"select count(s) from root.tty.c group by ([0, 2100000000), 1ms)"]
    shell.type("\x03")
    shell.expect("Msg: ")
    shell.type("show version\r")
    shell.expect("0.12.5")
    assert running_statements(port) == []
    shell.type("quit\r")
    assert shell.exit_code() == 0


class InterruptedConnection(ServerConnection):
    """A connection that raises SIGINT a given number of times before and after it sends its first `fetchResults`."""

    def __init__(self, port: str, before: int, behind: int) -> None:
        super().__init__("127.0.0.1", int(port))
        self._times = [before, behind]
        self.open("root", "root", "UTC")

    def send(self, method: str, *arguments: Any) -> None:
        before, behind = self._times if method == "fetchResults" else (0, 0)
        for _ in range(before):
            signal.raise_signal(signal.SIGINT)
        super().send(method, *arguments)
        if before or behind:
            self._times = [0, 0]
        for _ in range(behind):
            signal.raise_signal(signal.SIGINT)


ROWS_TO_CANCEL = "select count(s) from root.tty.c group by ([0, 100000), 1ms)"


@pytest.mark.parametrize(("before", "behind"), [(1, 0), (0, 1)])
def test_connection_stays_usable_after_ctrl_c_during_fetch(port: str, before: int, behind: int) -> None:
    cli("-p", port, "-e", "insert into root.tty.c(timestamp, s) values(1, 1)")
    connection = InterruptedConnection(port, before, behind)
    results = connection.execute(ROWS_TO_CANCEL)
    assert isinstance(results, RemoteResultSet)
    with pytest.raises(RequestRefused, match=r"was killed|Has not executed query"):
        list(results.pages())
    version = connection.execute("show version")
    assert isinstance(version, RemoteResultSet)
    assert [page.columns[0].cells.tolist() for page in version.pages()] == [[b"0.12.5"]]
    connection.close()


@pytest.mark.parametrize("presses", [1, 2])
def test_ctrl_c_ends_a_script(port: str, presses: int) -> None:
    cli("-p", port, "-e", "insert into root.tty.c(timestamp, s) values(1, 1)")
    connections = iter([InterruptedConnection(port, 0, presses), InterruptedConnection(port, 0, 0)])
    with closing(
        Shell(lambda *_, **__: next(connections), io.StringIO(), io.StringIO(), dialect=DEFAULT_DIALECT, fallback=False)
    ) as shell:
        assert run_shell(shell, [ROWS_TO_CANCEL, "delete from root.tty.c.s"]) == 130
    for unused in connections:
        unused.close()
    assert "Total line number = 1" in cli("-p", port, "-e", "select s from root.tty.c")[1]


def test_second_ctrl_c_closes_connection(port: str) -> None:
    cli("-p", port, "-e", "insert into root.tty.c(timestamp, s) values(1, 1)")
    connection = InterruptedConnection(port, 0, 2)
    results = connection.execute(ROWS_TO_CANCEL)
    assert isinstance(results, RemoteResultSet)
    with pytest.raises(Disconnected):
        list(results.pages())
    with pytest.raises(Disconnected):
        connection.execute("show version")


@pytest.mark.slow
def test_shell_reconnects_after_server_restart(node: Processes, terminal: Callable[[], Terminal]) -> None:
    shell = terminal()
    shell.expect("login successfully")
    node.kill(1)
    shell.type("show version\r")
    shell.expect("Connection Error, please check whether the network is available or the server has started.")
    node.launch(1)
    node.wait()
    shell.type("show version\r")
    shell.expect("Total line number = 1")
    shell.type("exit\r")
    assert shell.exit_code() == 0
