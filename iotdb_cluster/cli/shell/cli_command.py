"""`iotdb cli` and `start-cli.sh`: the shell with the dialect, options and messages of IoTDB 0.12."""

from __future__ import annotations

import ssl
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from getpass import getpass
from pathlib import Path

from thriftpy2.thrift import TApplicationException

from iotdb_cluster.cli.client.connection import Disconnected, LoginOptions, RequestRefused
from iotdb_cluster.cli.shell.formatting import FORMATS, PROGRAM_FORMATS
from iotdb_cluster.cli.shell.runner import FAILED, argument_lines, exit_code_of, read_lines, run_shell
from iotdb_cluster.cli.shell.shell import CONNECTION_ERROR_MESSAGE, PROMPT, Shell
from iotdb_cluster.dialects import DEFAULT_DIALECT
from iotdb_cluster.runtime.sockets import create_context
from iotdb_cluster.server.command_names import own_name
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DONE
from iotdb_cluster.server.local_zone import machine_zone

USAGE = """usage: {name} [-c] [-ca <file>] [-disableISO8601] [-e <execute>] [-f <file>]
       [-format <format>] [-h <host>] [-help] [-maxPRC <maxPrintRowCount>] [-p <port>] [-pw <password>]
       [--no-formula-escape] [--continue-on-error] [-tls] [-u <username>]
 -c                           Compact Thrift protocol instead of binary
 -ca <file>                   Use TLS and trust this certificate authority (PEM)
 --continue-on-error          Run the remaining statements after one that fails
 -disableISO8601              Display timestamp in number(optional)
 -e <execute>                 Execute statements and exit; must be the last option
 -f <file>                    Execute the statements of a file and exit
 -format <format>             table (default), csv, json or vertical
 -h <host>                    Host Name (optional, default 127.0.0.1)
 -help                        Display help information(optional)
 -maxPRC <maxPrintRowCount>   Rows per page (optional, default 1000; 0: all)
 --no-formula-escape          Write =1+1 in CSV without a leading apostrophe
 -p <port>                    Port (optional, default 55560)
 -pw <password>               Password (optional, default root; prompts if no value follows)
 --stop-on-error              Run no statement after one that fails (default)
 -tls                         Use TLS and trust the system's certificate authorities
 -u <username>                User name (optional, default root)"""
HINT = "For more information, please check the following hint."
TITLE = ("---------------------", "Starting IoTDB Cli", "---------------------")


class BadUsage(Exception):
    """The command line is invalid. The message gives the reason."""


@dataclass(slots=True)
class ShellArguments:
    """The parsed options of `iotdb cli`. `password` is None to prompt for it, and `text` holds the -e statements."""

    host: str = "127.0.0.1"
    port: int = 55_560
    user: str = "root"
    password: str | None = "root"
    text: str | None = None
    file: Path | None = None
    page_rows: int = 1_000
    numbers: bool = False
    compact: bool = False
    tls: ssl.SSLContext | None = None
    style: str = "table"
    formula_escape: bool = True
    continues_on_error: bool = False
    help: bool = False


def usage() -> str:
    """Return the help text of `iotdb cli`."""
    return USAGE.format(name=own_name("cli"))


def parse_arguments(argv: Sequence[str]) -> ShellArguments:
    """Parse the arguments of `iotdb cli`, or raise `BadUsage`."""
    parsed = ShellArguments()
    rest = list(argv)
    while rest:
        argument = rest.pop(0)
        option = argument.removeprefix("-") if argument.startswith("--") else argument
        if option == "-e":
            parsed.text = _unquote(" ".join(rest)) or None
            break
        if option in ("-continue-on-error", "-stop-on-error"):
            parsed.continues_on_error = option == "-continue-on-error"
        elif option in ("-help", "-disableISO8601", "-c", "-tls", "-no-formula-escape"):
            parsed.help |= option == "-help"
            parsed.numbers |= option == "-disableISO8601"
            parsed.compact |= option == "-c"
            parsed.formula_escape &= option != "-no-formula-escape"
            if option == "-tls" and parsed.tls is None:
                parsed.tls = create_context(ssl.Purpose.SERVER_AUTH, "")
        elif option == "-pw":
            has_value = bool(rest) and (not rest[0].startswith("-") or len(rest[0]) == 1)
            parsed.password = rest.pop(0) if has_value else None
        elif option in ("-h", "-p", "-u", "-maxPRC", "-f", "-format", "-ca"):
            if not rest:
                raise BadUsage(f"{argument} needs a value")
            _set_option(parsed, option, rest.pop(0))
        else:
            raise BadUsage(f"{argument} is not an option of this command")
    return parsed


def _set_option(parsed: ShellArguments, option: str, value: str) -> None:
    if option == "-h":
        parsed.host = value
    elif option == "-u":
        parsed.user = value
    elif option == "-ca":
        try:
            parsed.tls = create_context(ssl.Purpose.SERVER_AUTH, value)
        except ValueError as error:
            raise BadUsage(f"-ca {error}") from None
    elif option == "-f":
        parsed.file = Path(value)
    elif option == "-format":
        if value not in FORMATS:
            raise BadUsage(f"-format {value}: expected one of {', '.join(FORMATS)}")
        parsed.style = value
    elif option == "-p":
        if not value.isdecimal() or not 0 < int(value) < 65_536:
            raise BadUsage(f"-p {value}: expected a port from 1 to 65535")
        parsed.port = int(value)
    else:
        try:
            parsed.page_rows = max(0, int(value))
        except ValueError:
            raise BadUsage(f"{PROMPT}error format of max print row count, it should be an integer number") from None


def _unquote(text: str) -> str:
    quoted = len(text) > 1 and text[0] == text[-1] and text[0] in "'\""
    return text[1:-1] if quoted else text


def main(argv: Sequence[str] | None = None) -> int:
    """Run `iotdb cli`. Return 0, or 1 if the arguments are invalid or the login or a statement fails."""
    return exit_code_of(lambda: _main(sys.argv[1:] if argv is None else argv))


def _main(argv: Sequence[str]) -> int:
    try:
        arguments = parse_arguments(argv)
        lines = None if arguments.file is None else read_lines(arguments.file)
        if arguments.text is not None:
            lines = [*(lines or ()), *argument_lines(arguments.text)]
    except BadUsage as error:
        print(error, HINT, usage(), sep="\n")
        return BAD_ARGUMENTS
    except OSError as error:
        print(f"{PROMPT}{error}")
        return BAD_ARGUMENTS
    if arguments.help:
        print(usage())
        return DONE
    return _run(arguments, lines)


def _run(arguments: ShellArguments, lines: Sequence[str] | None) -> int:
    interactive = lines is None and sys.stdin.isatty()
    password = arguments.password
    if password is None:
        password = getpass("please input your password:")
    login = LoginOptions(
        arguments.host, arguments.port, arguments.user, password, machine_zone(), arguments.compact, arguments.tls
    )
    errors = sys.stderr if arguments.style in PROGRAM_FORMATS else sys.stdout
    shell = Shell(
        login.connect,
        sys.stdout,
        errors,
        dialect=DEFAULT_DIALECT,
        fallback=True,
        page_rows=arguments.page_rows,
        time_display="long" if arguments.numbers else "default",
        style=arguments.style,
        formula_escape=arguments.formula_escape,
        prompt=input if interactive else None,
    )
    try:
        try:
            _ = shell.connection
        except (RequestRefused, Disconnected, TApplicationException) as error:
            refused = isinstance(error, RequestRefused)
            reason, cause = (str(error), "") if refused else (CONNECTION_ERROR_MESSAGE, f" ({error})")
            if arguments.text is not None:
                print(f"{PROMPT}can't execute sql because{reason}", file=errors)
            print(f"{PROMPT}{reason} Host is {arguments.host}, port is {arguments.port}.{cause}", file=errors)
            return FAILED
        if interactive:
            shell.print_lines(
                *TITLE, f"IoTDB cluster shell, version {shell.version}", "", f"{PROMPT}login successfully"
            )
        scripts = [] if lines is None else [lines]
        return run_shell(shell, *scripts, continues_on_error=arguments.continues_on_error)
    finally:
        shell.close()
