"""`iotdb migrate --from HOST:PORT`: the options, the connections and the exit code."""

from __future__ import annotations

import hashlib
import re
import sqlite3
import ssl
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import click

from iotdb_cluster.cli.client.connection import LoginOptions, RequestRefused, ServerConnection
from iotdb_cluster.cli.import_export.connection_options import connection_options, connector
from iotdb_cluster.cli.import_export.import_session import CONNECTION_ERRORS, RETRY_S_DEFAULT, RetriesExhausted
from iotdb_cluster.cli.migrate.batches import MigrationEndpoints
from iotdb_cluster.cli.migrate.run import MigrationRun, Options
from iotdb_cluster.cli.migrate.servers import MigrationSession, detect_dialect
from iotdb_cluster.cli.migrate.state import MigrationStateFile
from iotdb_cluster.cli.migrate.sync import EARLIEST, LATEST, Span, SyncOptions
from iotdb_cluster.cli.migrate.target import MigrationTarget
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.dialects import CURRENT_DIALECT, Dialect
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.sockets import create_context
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DONE, INTERRUPTED, UNREACHABLE, CommandFailed
from iotdb_cluster.server.local_zone import machine_zone

_PROMPT_FOR_PASSWORD = "\0"
_ZONE = "+00:00"  # for both sessions; all times are sent as integers
_RESUME_HINT = "run the same command again to resume"


def _source_login(arguments: dict[str, Any]) -> LoginOptions:
    address = re.fullmatch(r"(.+):(\d{1,5})", arguments["address"])
    if address is None or not 0 < int(address[2]) < 65_536:
        raise click.BadParameter("expected HOST:PORT, such as iotdb1:6667", param_hint="--from")
    if (address[1], int(address[2])) == (arguments["host"], arguments["port"]):
        raise click.BadParameter("this is the target; --host and --port select another target", param_hint="--from")
    if arguments["from_user"] != "root" and not arguments["visible_only"]:
        raise click.BadParameter(
            "the source hides data from other users than root, so the copy could be incomplete without any error. "
            "Log in as root, or add --visible-only to copy what this user can read",
            param_hint="--from-user",
        )
    password = arguments["from_password"]
    if password == _PROMPT_FOR_PASSWORD:
        password = click.prompt("Password on the source", hide_input=True)
    try:
        tls = (
            create_context(ssl.Purpose.SERVER_AUTH, arguments["from_ca"] or "")
            if arguments["from_tls"] or arguments["from_ca"]
            else None
        )
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--from-ca") from None
    return LoginOptions(
        address[1], int(address[2]), arguments["from_user"], password, _ZONE, arguments["from_compact"], tls
    )


def _parse_timestamp(text: str | None, option: str, precision: str, default: int) -> int:
    if text is None:
        return default
    try:
        if re.fullmatch(r"-?\d+", text):
            return min(max(int(text), EARLIEST), LATEST)
        given = datetime.fromisoformat(text)
        elapsed = given.replace(tzinfo=given.tzinfo or zone_info(machine_zone())) - datetime.fromtimestamp(0, UTC)
    except ValueError, OverflowError:
        raise click.BadParameter("expected an integer or a time such as 2024-06-01T12:00Z", param_hint=option) from None
    return min(max(elapsed // timedelta(microseconds=1) * from_ms(1, precision) // 1_000, EARLIEST), LATEST)


def _options(arguments: dict[str, Any], precision: str) -> Options:
    start = _parse_timestamp(arguments["since"], "--since", precision, EARLIEST)
    span = Span(start, _parse_timestamp(arguments["until"], "--until", precision, LATEST + 1) - 1)
    if span.start > span.end:
        raise click.BadParameter("it must be later than --since", param_hint="--until")
    sync = SyncOptions(span, precision, arguments["retry_seconds"], arguments["quick"], arguments["delete"])
    return Options(sync, arguments["paths"], arguments["users"], arguments["dry_run"])


@contextmanager
def _progress_bar() -> Iterator[Callable[[float, int], None]]:
    from rich.progress import BarColumn, TaskProgressColumn, TimeRemainingColumn

    from iotdb_cluster.cli.drawing import progress_bars

    columns = BarColumn(), TaskProgressColumn(), TimeRemainingColumn()
    with progress_bars(*columns, transient=True, disable=not sys.stderr.isatty()) as progress:
        task = progress.add_task("Counting", total=1.0)
        yield lambda fraction, points: progress.update(task, completed=fraction, description=f"{points:,} points")


@contextmanager
def _login_errors(title: str) -> Iterator[None]:
    try:
        yield
    except CONNECTION_ERRORS as error:
        raise CommandFailed(f"{title}: {error}", UNREACHABLE) from None
    except (RequestRefused, ValueError) as error:
        raise CommandFailed(f"{title}: {error}") from None


def _migrate(arguments: dict[str, Any]) -> bool:
    login = _source_login(arguments)
    source_title, target_title = (
        f"the source {arguments['address']}",
        f"the target {arguments['host']}:{arguments['port']}",
    )
    host, port, user, password, compact = (arguments[name] for name in ("host", "port", "user", "password", "compact"))
    connect = connector(host, port, user, password, compact, _ZONE, CURRENT_DIALECT)
    with _login_errors(source_title):
        dialect, version, precision = detect_dialect(login.connect, arguments["source_version"])
    with _login_errors(target_title), closing(connect()) as connection:
        target_precision = connection.properties.timestampPrecision
    if target_precision != precision:
        raise CommandFailed(
            f"the source has times in {precision} and the target in {target_precision}; "
            f"create the target with timestamp_precision={precision}"
        )
    options = _options(arguments, precision)
    click.echo(f"Source: IoTDB {version} at {arguments['address']}, times in {precision}")

    def connect_as(other: Dialect, tables: bool = False) -> ServerConnection:
        with closing(connect()) as current:
            return current.open_another(other, tables)

    def endpoints_of(tables: bool) -> MigrationEndpoints:
        connect_target = partial(connect_as, CURRENT_DIALECT, True) if tables else connect
        source = MigrationSession(source_title, partial(login.connect, dialect, tables), dialect, is_source=True)
        reader = MigrationSession(target_title, connect_target, CURRENT_DIALECT, is_source=False)
        return MigrationEndpoints(source, reader, MigrationTarget(connect_target, options.sync.retry_s))

    servers = f"{source_title} {target_title}"
    path = arguments["state"] or Path(f".iotdb-migrate-{hashlib.sha256(servers.encode()).hexdigest()[:8]}.state")
    key = repr((servers, dialect.name, replace(options, sync=replace(options.sync, retry_s=0))))
    with ExitStack() as stack:
        tree, tables = endpoints_of(False), endpoints_of(True)
        for endpoint in (*tree, *tables):
            stack.callback(endpoint.close)
        try:
            state = stack.enter_context(closing(MigrationStateFile(None if options.dry_run else path, key)))
            is_complete = MigrationRun(tree, tables, connect_as, options, state).run(click.echo, _progress_bar)
        except sqlite3.Error as error:
            raise CommandFailed(f"state file {path}: {error}; --state selects another file") from None
        state.remove()
    return is_complete


@click.command("migrate", context_settings={"help_option_names": ["--help", "-help"], "max_content_width": 120})
@click.option("--from", "address", required=True, metavar="HOST:PORT", help="Client address of the source.")
@click.option("--from-user", default="root", show_default=True, help="User on the source.")
@click.option(
    "--from-password",
    is_flag=False,
    flag_value=_PROMPT_FOR_PASSWORD,
    default="root",
    help="Prompts if no value follows.",
)
@click.option("--visible-only", is_flag=True, help="Accept that a --from-user other than root may not see all data.")
@click.option("--from-tls", is_flag=True, help="Use TLS for the source.")
@click.option("--from-ca", metavar="FILE", help="Use TLS for the source and trust this certificate authority (PEM).")
@click.option("--from-compact", is_flag=True, help="Use the compact Thrift protocol for the source.")
@click.option("--source-version", metavar="VERSION", help="Release of the source, such as 0.13 (default: detected).")
@click.option("--dry-run", is_flag=True, help="Count what would be copied, but write nothing.")
@click.option("--path", "paths", multiple=True, help="Copy only this path or pattern and all below; can be repeated.")
@click.option("--since", metavar="TIME", help="Copy only points from this time on (ISO 8601 or an integer).")
@click.option("--until", metavar="TIME", help="Copy only points before this time.")
@click.option("--users/--no-users", default=True, help="Copy users, roles and grants (default: yes).")
@click.option("--quick", is_flag=True, help="Catch up faster: skip ranges that have equal counts on both servers.")
@click.option("--delete", is_flag=True, help="Delete points of the copied series that only the target has.")
@click.option("--state", type=click.Path(path_type=Path, dir_okay=False), help="File for the resume position.")
@click.option(
    "--retry-seconds",
    type=click.FloatRange(0),
    default=RETRY_S_DEFAULT,
    help="How long to retry when a server is unavailable (default: 60).",
)
@connection_options
def migrate(**arguments: Any) -> None:
    """Copy a running Apache IoTDB (0.12 to 2.0) to this cluster, and verify the copy.

    The source is only read. Run the same command again to resume after an interruption, or to catch up with changes
    before the cut-over. --host, --port, --user and --password are those of the target.
    """
    try:
        is_complete = _migrate(arguments)
    except RequestRefused as error:
        raise CommandFailed(str(error)) from None
    except RetriesExhausted as error:
        raise CommandFailed(f"{error}; {_RESUME_HINT}", UNREACHABLE) from None
    except KeyboardInterrupt:
        raise CommandFailed(f"interrupted; {_RESUME_HINT}", INTERRUPTED) from None
    sys.exit(DONE if is_complete else BAD_ARGUMENTS)
