"""The core of the SQL shell: runs built-in commands locally, sends other statements to the server, prints results."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TextIO

from thriftpy2.thrift import TApplicationException

from iotdb_cluster.cli.client.connection import (
    Disconnected,
    RemoteResultSet,
    RequestRefused,
    ResultPage,
    ServerConnection,
)
from iotdb_cluster.cli.client.dialect_fallback import DialectFallback
from iotdb_cluster.cli.import_export.import_command import import_path
from iotdb_cluster.cli.shell.formatting import format_pages, group_pages, repaginate
from iotdb_cluster.cli.shell.times import TimeFormat, check_pattern
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.warning_text import WarningText, labeled, split_warnings
from iotdb_cluster.dialects import DEFAULT_DIALECT, Dialect
from iotdb_cluster.rpc.zones import zone_info

PROMPT = "IoTDB> "
CONNECTION_ERROR_MESSAGE = "Connection Error, please check whether the network is available or the server has started."
SUCCESS_MESSAGE = "Msg: The statement is executed successfully."
PLAIN_SUCCESS = "Execute successfully"
FETCH_ROWS_MAX = 2_147_483_647
BULK_FETCH_ROWS = 50_000  # for the rest of a long result that is printed without asking, unless fetch_size was set
GROUP_BYTES = 4 * MIB  # of the pages of such a result that are formatted together
_IMPORT = re.compile(r"\s*import\b", re.IGNORECASE)
HELP = [
    ("<your-sql>", "Execute your sql statement"),
    ("show timeseries", "Show all time series"),
    ("set time_display_type=xxx", "long, default, ISO8601, or a pattern such as yyyy-MM-dd HH:mm:ss"),
    ("show time_display_type", "Show time display type"),
    ("set time_zone=xxx", "+08:00, Asia/Shanghai"),
    ("show time_zone", "Show time zone"),
    ("set fetch_size=xxx", "Rows per request"),
    ("show fetch_size", "Show fetch size"),
    ("set max_display_num=xxx", "Rows per page; 0 prints all rows without asking"),
    ("import PATH", "Import a file, as `iotdb import PATH` does"),
    ("quit, exit", "Leave the shell"),
]
LOCAL_COMMANDS = (*(command.partition("=")[0].partition(" PATH")[0] for command, _ in HELP[1:-1]), "quit", "exit")


class Quit(Exception):
    """The user entered `quit` or `exit`."""


class Shell:
    """A SQL shell session, which runs statements, prints their results and reconnects when necessary."""

    def __init__(
        self,
        connect: Callable[[Dialect], ServerConnection],
        out: TextIO,
        errors: TextIO,
        *,
        dialect: Dialect,
        fallback: bool,
        page_rows: int = 1_000,
        time_display: str = "default",
        style: str = "table",
        formula_escape: bool = True,
        prompt: Callable[[str], str] | None = None,
        tables: bool = False,
        database: str | None = None,
    ) -> None:
        """Create a shell. `connect` opens a session in a dialect, and failures are printed to `errors`.

        With `fallback`, statements that 0.12 cannot parse run in the current dialect. `prompt` is called before each
        further page; None prints all pages. `tables` starts a table session, in `database` if that is given.
        """
        self.dialect = dialect
        self._fallback = DialectFallback() if fallback else None
        self.on_failure: Callable[[], None] = lambda: None  # called before an error is printed
        self.was_interrupted = False  # Ctrl-C was pressed during the latest statement
        self._connect = connect
        self._out = out
        self._errors = errors
        self._page_rows = page_rows
        self._time_display = time_display
        self._style = style
        self._formula_escape = formula_escape
        self._prompt = prompt
        self._fetch_rows = 1_000
        self._has_fetch_size = False
        self._zone = ""
        self._tables, self._database = tables, database
        self._connection: ServerConnection | None = None
        self._precision = "ms"
        self._version = ""
        self._builtin_commands: list[tuple[str, Callable[[str], bool]]] = [
            ("quit", self._quit),
            ("exit", self._quit),
            ("help", self._help),
            ("set time_display_type", self._set_time_display_type),
            ("show time_display_type", self._show_time_display_type),
            ("show timestamp_display", self._show_time_display_type),
            ("set time_zone", self._set_time_zone),
            ("show time_zone", self._show_time_zone),
            ("set fetch_size", self._set_fetch_size),
            ("show fetch_size", self._show_fetch_size),
            ("set max_display_num", self._set_max_display_num),
        ]

    # --- the connection -----------------------------------------------------------------------------------------------

    @property
    def version(self) -> str:
        """The version that the server reports."""
        return self._version

    @property
    def uses_tables(self) -> bool:
        """Whether statements run in a table session."""
        return self._tables or (self._fallback is not None and self._fallback.uses_tables)

    @property
    def connection(self) -> ServerConnection:
        """The connection to the server, reopened if lost. Opening can raise `Disconnected` or `RequestRefused`."""
        if self._connection is None:
            connection = self._connect(self.dialect)
            connection.fetch_rows = self._fetch_rows
            properties = connection.properties
            self._version, self._precision = properties.version, properties.timestampPrecision
            try:
                if self._zone:
                    connection.set_zone(self._zone)
                if self._tables:
                    connection.use_tables(self._database)
            except RequestRefused:
                self._database = None  # it may have been dropped; the next statement can choose another
                connection.close()
                raise
            self._connection = connection
        return self._connection

    def close(self) -> None:
        if self._fallback is not None:
            self._fallback.close()
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _on_connection_lost(self, reason: object) -> None:
        if self._fallback is not None:
            self._fallback.abandon()
        if self._connection is not None:
            self._connection.abandon()
            self._connection = None
        self._fail(f"{PROMPT}{CONNECTION_ERROR_MESSAGE} ({reason})")

    def print_lines(self, *lines: str) -> None:
        self._write("".join(line + "\n" for line in lines))

    def _write(self, text: str) -> None:
        self._out.write(text)
        self._out.flush()

    def _fail(self, text: str) -> bool:
        """Print an error and return False, the result of a failed statement."""
        self.on_failure()
        self._errors.write(text + "\n")
        self._errors.flush()
        return False

    # --- statements ---------------------------------------------------------------------------------------------------

    def run(self, statement: str) -> bool:
        """Run a statement or shell command, print its result and return whether it succeeded. `quit` raises `Quit`."""
        self.was_interrupted = False
        if (command_word := _IMPORT.match(statement)) is not None:  # white space in a file name is significant
            return self._run_reporting_errors(lambda: self._import(statement[command_word.end() :].strip()))
        normalized = " ".join(statement.split())
        for command, action in self._builtin_commands:
            rest = normalized[len(command) :]
            if normalized.lower().startswith(command) and (not rest or not (rest[0].isalnum() or rest[0] == "_")):
                return self._run_reporting_errors(lambda action=action, rest=rest: action(rest.strip()))  # type: ignore[misc]
        return self._run_reporting_errors(lambda: self._execute_noting_interrupts(statement))

    def _run_reporting_errors(self, action: Callable[[], bool]) -> bool:
        try:
            return action()
        except RequestRefused as refused:
            return self._fail(f"Msg: {refused}")
        except Disconnected as error:
            self._on_connection_lost(error)
        except TApplicationException as error:
            return self._fail(f"Msg: 500: {error.message}")
        except KeyboardInterrupt:
            self.was_interrupted = True
            self._on_connection_lost("interrupted")
        return False

    def _execute_noting_interrupts(self, statement: str) -> bool:
        with self._noting_interrupts(self.connection):
            return self._execute(statement)

    @contextmanager
    def _noting_interrupts(self, connection: ServerConnection) -> Iterator[None]:
        earlier_count = connection.interrupted_calls
        try:
            yield
        finally:
            self.was_interrupted |= connection.interrupted_calls > earlier_count

    def _execute(self, statement: str) -> bool:
        started_at = time.monotonic()
        connection = self.connection
        result = (
            connection.execute(statement) if self._fallback is None else self._fallback.execute(connection, statement)
        )
        if isinstance(result, RemoteResultSet):
            has_succeeded = self._print(result, started_at)
            self._tell(result.message, result.warnings)  # after the rows, which would scroll them out of sight
            return has_succeeded
        self._tables, self._database = connection.tables, connection.database  # for a new connection
        if self._style == "table":
            self.print_lines(SUCCESS_MESSAGE)
        self._tell(*split_warnings(result))
        return True

    def _tell(self, message: str, warnings: list[WarningText]) -> None:
        if self._style == "table" and message not in ("", PLAIN_SUCCESS):
            self.print_lines(message)
        for warning in warnings:
            print(labeled(warning), file=sys.stderr, flush=True)

    def _print(self, results: RemoteResultSet, started_at: float) -> bool:
        connection = self.connection
        times = TimeFormat(self._time_display, self._precision, zone_info(connection.zone()))
        total, first = 0, True
        try:
            for rows, text in self._page_texts(results, times):
                if not first:
                    started_at = self._print_elapsed(started_at)
                    if not self._confirm_next_page():
                        return True
                total += rows
                self._write(text)
                first = False
        except KeyboardInterrupt:
            self.was_interrupted = True
            return self._fail("Msg: interrupted")
        finally:
            connection.fetch_rows = self._fetch_rows
            results.close()
        if first:
            self._write(self._format([results.empty_page()], times, True)[0])
        if self._style == "table":
            self.print_lines(f"Total line number = {total}" if total else "Empty set.")
        self._print_elapsed(started_at)
        return True

    def _format(self, pages: list[ResultPage], times: TimeFormat, has_first: bool) -> list[str]:
        options = {"quote_empty": self.dialect.csv_quotes_empty, "formula_escape": self._formula_escape}
        return format_pages(pages, self._style, times, has_first, **options)

    def _page_texts(self, results: RemoteResultSet, times: TimeFormat) -> Iterator[tuple[int, str]]:
        """Yield the number of rows and the text of each page."""
        asks = self._prompt is not None and self._page_rows > 0
        shows_blocks = not results.aligned or (self._style == "table" and not self._page_rows)
        groups = group_pages(repaginate(results.pages(), self._page_rows), 0 if asks else GROUP_BYTES)
        for number, pages in enumerate(groups):
            yield from zip((page.rows for page in pages), self._format(pages, times, not number), strict=True)
            if not (asks or shows_blocks or self._has_fetch_size):
                self.connection.fetch_rows = BULK_FETCH_ROWS

    def _print_elapsed(self, started_at: float) -> float:
        """Print a query's elapsed time. Return -1, which as `started_at` prevents printing it a second time."""
        if started_at >= 0 and self._style == "table":
            self.print_lines(f"It costs {time.monotonic() - started_at:.3f}s")
        return -1.0

    def _confirm_next_page(self) -> bool:
        if self._prompt is None or not self._page_rows:
            return True
        text = f"Reach the max_display_num = {self._page_rows}. Press ENTER to show more, input 'q' to quit."
        try:
            return self._prompt(text).strip() == ""
        except EOFError, KeyboardInterrupt:
            self.print_lines("")
            return False

    # --- built-in commands --------------------------------------------------------------------------------------------

    def _quit(self, _: str) -> bool:
        raise Quit

    def _help(self, _: str) -> bool:
        self.print_lines(*(f"    {command}\t {description}" for command, description in HELP))
        return True

    def _set_time_display_type(self, rest: str) -> bool:
        if not rest.startswith("="):
            return self._fail("Time display format error, please input like set time_display_type=ISO8601")
        kind = rest[1:].strip()
        try:
            check_pattern(kind)
        except ValueError as error:
            return self._fail(f"time display format error, {error}")
        self._time_display = kind
        self.print_lines(f"Time display type has set to {kind}")
        return True

    def _show_time_display_type(self, _: str) -> bool:
        self.print_lines(f"Current time format: {self._time_display}")
        return True

    def _set_time_zone(self, rest: str) -> bool:
        if not rest.startswith("=") or not rest[1:].strip():
            return self._fail("Time zone format error, please input like set time_zone=+08:00")
        zone = rest[1:].strip()
        try:
            self.connection.set_zone(zone)
        except RequestRefused as refused:
            return self._fail(f"Time zone format error: {refused}")
        self._zone = zone
        self.print_lines(f"Time zone has set to {zone}")
        return True

    def _show_time_zone(self, _: str) -> bool:
        self.print_lines(f"Current time zone: {self.connection.zone()}")
        return True

    def _parse_number(self, rest: str, setting: str, example: str) -> int | None:
        """Parse the `=NUMBER` of a `set` command. If it is invalid, print an error and return None."""
        if not rest.startswith("="):
            self._fail(f"{setting} format error, please input like {example}")
            return None
        try:
            return int(rest[1:].strip())
        except ValueError:
            self._fail(f'{setting} format error, For input string: "{rest[1:].strip()}"')
            return None

    def _set_fetch_size(self, rest: str) -> bool:
        number = self._parse_number(rest, "Fetch size", "set fetch_size=10000")
        if number is None:
            return False
        self._fetch_rows = number if 0 < number <= FETCH_ROWS_MAX else FETCH_ROWS_MAX
        self._has_fetch_size = True
        self.connection.fetch_rows = self._fetch_rows
        self.print_lines(f"Fetch size has set to {number}")
        return True

    def _show_fetch_size(self, _: str) -> bool:
        self.print_lines(f"Current fetch size: {self._fetch_rows}")
        return True

    def _set_max_display_num(self, rest: str) -> bool:
        number = self._parse_number(rest, "Max display number", "set max_display_num=1000")
        if number is None:
            return False
        self._page_rows = max(0, number)
        self.print_lines(f"Max display number has set to {number}")
        return True

    def _import(self, path: str) -> bool:
        if len(path) > 1 and path[0] == path[-1] and path[0] in "'\"":
            path = path[1:-1]
        if not path:
            return self._fail("Please input like: import /User/myfile")
        if self._tables:
            return self._fail("In a table session, run: iotdb import --database NAME --table NAME FILE")
        self.print_lines(path)
        if not Path(path).exists():
            return self._fail("File not found!")
        zone = self.connection.zone()
        has_succeeded = import_path(
            lambda: self._connect(DEFAULT_DIALECT), path, self._precision, zone, self.print_lines
        )
        if not has_succeeded:
            self.on_failure()
        return has_succeeded


def completions(connection: ServerConnection, text: str) -> list[str]:
    """Return the paths that can complete `text`: the children of its part before the last dot."""
    if connection.tables:
        return []
    result: Any = connection.execute(f"SHOW CHILD PATHS {text.rpartition('.')[0]}")
    if not isinstance(result, RemoteResultSet):
        return []
    return [cell.decode() for page in result.pages() for cell in page.columns[0].cells.tolist()]
