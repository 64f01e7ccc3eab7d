"""`iotdb sql`: the shell with the current dialect and conventional options."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import click
from thriftpy2.thrift import TApplicationException

from iotdb_cluster.cli.client.connection import Disconnected, LoginOptions, RequestRefused
from iotdb_cluster.cli.client.port_hints import DEFAULT_PORTS
from iotdb_cluster.cli.client.tls_options import selected_tls_context, tls_options
from iotdb_cluster.cli.shell.formatting import FORMATS
from iotdb_cluster.cli.shell.runner import argument_lines, exit_code_of, read_lines, run_shell
from iotdb_cluster.cli.shell.shell import Shell
from iotdb_cluster.common.addresses import format_host_ports, normalize_host
from iotdb_cluster.dialects import DIALECTS_BY_NAME
from iotdb_cluster.server.exit_codes import CommandFailed
from iotdb_cluster.server.local_zone import machine_zone

_PROMPT_FOR_PASSWORD = "\0"  # cannot be part of a command line


@click.command("sql", context_settings={"help_option_names": ["--help"], "max_content_width": 120})
@click.option("-h", "--host", default="127.0.0.1", show_default=True, help="Address of any node.")
@click.option(
    "-p",
    "--port",
    type=click.IntRange(1, 65_535),
    default=DEFAULT_PORTS["cluster_rpc_port"],
    show_default=True,
    help="Client port of that node.",
)
@click.option("-u", "--user", default="root", show_default=True, help="User name.")
@click.option(
    "-pw",
    "--password",
    is_flag=False,
    flag_value=_PROMPT_FOR_PASSWORD,
    default="root",
    envvar="IOTDB_PASSWORD",
    help="Prompts if no value follows.  [default: $IOTDB_PASSWORD, otherwise root]",
)
@click.option(
    "--dialect",
    type=click.Choice(list(DIALECTS_BY_NAME)),
    default="current",
    show_default=True,
    help="SQL dialect; 1.0 and 2.0 are the current one.",
)
@click.option("--tables", is_flag=True, help="Use the table model instead of the tree.")
@click.option("-d", "--database", help="Use the tables of this database; implies --tables.")
@click.option(
    "-e", "--execute", "inline_sql", multiple=True, metavar="SQL", help="Run statements and exit. Repeatable."
)
@click.option(
    "-f",
    "--file",
    type=click.Path(path_type=Path, dir_okay=False, allow_dash=True),
    help="Run the statements of a file (- for standard input), then those of -e, and exit.",
)
@click.option(
    "--continue-on-error/--stop-on-error",
    "continues_on_error",
    help="Whether to go on after a failure (default: stop).",
)
@click.option(
    "--format", "style", type=click.Choice(FORMATS), default="table", show_default=True, help="Output format."
)
@click.option("--formula-escape/--no-formula-escape", default=True, help="Write =1+1 in CSV as '=1+1 (default: yes).")
@click.option("--zone", help="Time zone of the session, such as UTC or +08:00.  [default: this machine's]")
@click.option("--numbers", is_flag=True, help="Print timestamps as integers.")
@click.option(
    "--page-rows", type=click.IntRange(0), default=1_000, show_default=True, help="Rows per page; 0 turns paging off."
)
@click.option("--compact", is_flag=True, help="Use the compact Thrift protocol.")
@tls_options
def sql(
    host: str,
    port: int,
    user: str,
    password: str,
    dialect: str,
    tables: bool,
    database: str | None,
    inline_sql: tuple[str, ...],
    file: Path | None,
    continues_on_error: bool,
    style: str,
    formula_escape: bool,
    zone: str | None,
    numbers: bool,
    page_rows: int,
    compact: bool,
) -> int:
    """Open the SQL shell, or run statements from -e, -f or a pipe.

    Results go to standard output and errors to standard error. The first failure ends a script, with exit code 1.
    """
    tables = tables or database is not None
    if tables and not DIALECTS_BY_NAME[dialect].ts_blocks:
        raise click.UsageError("tables need the current dialect: omit --dialect")
    scripts = _scripts(file, inline_sql)
    if password == _PROMPT_FOR_PASSWORD:
        password = click.prompt("Password", hide_input=True, err=True)
    interactive = not scripts and sys.stdin.isatty()
    shell = Shell(
        LoginOptions(host, port, user, password, zone or machine_zone(), compact, selected_tls_context()).connect,
        sys.stdout,
        sys.stderr,
        dialect=DIALECTS_BY_NAME[dialect],
        fallback=False,
        page_rows=page_rows,
        time_display="long" if numbers else "default",
        style=style,
        formula_escape=formula_escape,
        prompt=input if interactive else None,
        tables=tables,
        database=database,
    )
    address = format_host_ports(normalize_host(host), port)
    with closing(shell):
        try:
            _ = shell.connection
        except RequestRefused as error:
            raise CommandFailed(f"cannot log in to {address} as {user}: {error}") from None
        except (Disconnected, TApplicationException) as error:
            raise CommandFailed(f"cannot connect to {address}: {error}") from None
        if interactive:
            shell.print_lines(
                f"Connected to {address} as {user}, SQL dialect: {dialect}. Type help for help, quit to leave."
            )
        return exit_code_of(lambda: run_shell(shell, *scripts, continues_on_error=continues_on_error))


def _scripts(file: Path | None, inline_sql: Sequence[str]) -> list[list[str]]:
    """Return the scripts to run, as lists of lines: the -f file first, then each -e argument."""
    try:
        scripts = [argument_lines(text) for text in inline_sql]
        return scripts if file is None else [read_lines(file), *scripts]
    except OSError as error:
        raise CommandFailed(f"cannot read the statements: {error}") from None
