"""The options and messages of `iotdb accounts`."""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import click

from iotdb_cluster.cli.accounts.device_lists import read_names
from iotdb_cluster.cli.accounts.fleet import FleetAccounts
from iotdb_cluster.cli.accounts.secrets_file import locked_secrets, read_secrets
from iotdb_cluster.cli.client.connection import Disconnected, RequestRefused
from iotdb_cluster.cli.import_export.connection_options import connection_options, connector
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.sources import READ_ERRORS, TemporaryCopy
from iotdb_cluster.common.warning_text import about, labeled
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.server.exit_codes import REFUSED, UNREACHABLE, CommandFailed

SHOWN_MAX = 10  # names in a message, and warnings about a list
_FILE = click.Path(dir_okay=False, path_type=Path)
_formula_option = click.option(
    "--formula-escape/--no-formula-escape", default=True, help="In CSV, '=a stands for the name =a (default: yes)."
)
_FILE_ERRORS = (DataFileError, *READ_ERRORS)


@click.group()
def accounts() -> None:
    """Create accounts for a list of devices, and rotate their secrets.

    Each command can be repeated, also after an interruption. See `iotdb docs device-accounts`.
    """


def _list_options[Command: Callable[..., Any]](command: Command) -> Command:
    for add in (
        _formula_option,
        click.option("--dry-run", is_flag=True, help="Print the names in LIST, and change nothing."),
        click.option("--encoding", help="The encoding of LIST, if it is not UTF-8."),
        click.option("--no-header", is_flag=True, help="The first line of LIST is a device too."),
        click.option("--column", metavar="HEADER", help="The column of LIST that has the names."),
        click.option("-o", "--output", type=_FILE, required=True, help="The CSV file to which secrets are added."),
        click.argument("device_list", metavar="LIST"),
    ):
        command = add(command)
    return command


@accounts.command()
@click.option("--role", required=True, help="The role of the devices. It must exist.")
@_list_options
@connection_options
def create(role: str, output: Path, **options: Any) -> None:
    """Give each device an account and a secret.

    LIST is a text file with one name per line, a CSV file, an .xlsx workbook, or - for standard input. A device that
    already has a secret keeps it.
    """
    users, escapes = _read_list(options), options["formula_escape"]
    with _connected(options) as fleet, _about_file(output), locked_secrets(output, formula_escape=escapes) as file:
        count, elsewhere = fleet.create(users, role, file)
        click.echo(f"{count_of(len(users), 'devices')}: added {count_of(count, 'secrets')} to {output}")
        if elsewhere:
            click.echo(
                f"Not in {output}, because of a secret from an earlier run: {_some(elsewhere)}. "
                "If that is lost, use iotdb accounts rotate"
            )


@accounts.command()
@_list_options
@connection_options
def rotate(output: Path, **options: Any) -> None:
    """Give each device a second secret.

    LIST is a list of devices, or the file with their present secrets. Use a new --output for each rotation. Both
    secrets work until you run `iotdb accounts revoke`.
    """
    users, escapes = _read_list(options), options["formula_escape"]
    with _connected(options) as fleet, _about_file(output), locked_secrets(output, formula_escape=escapes) as file:
        count = fleet.rotate(users, file)
        click.echo(f"{count_of(len(users), 'devices')}: added {count_of(count, 'secrets')} to {output}")
        if count:
            words = ["--keep", str(output), *([] if escapes else ["--no-formula-escape"])]
            click.echo(f"When the devices use them, run: iotdb accounts revoke {shlex.join(words)}")
        elif not fleet.skipped:
            click.echo("That file already has a secret for each. To begin another rotation, choose a new --output")


@accounts.command()
@click.option("--keep", type=_FILE, required=True, help="The file with the secrets that remain valid.")
@click.option("--force", is_flag=True, help="Also revoke a secret that is still in use, or newer than the kept one.")
@_formula_option
@connection_options
def revoke(keep: Path, force: bool, **options: Any) -> None:
    """End a rotation by revoking the old secrets.

    Each account in the file loses its other secret and any chosen password, which ends the connections that use them.
    """
    with _about_file(keep):
        kept = read_secrets(keep, formula_escape=options["formula_escape"])
    with _connected(options) as fleet:
        secrets, passwords = fleet.revoke_others(kept, is_forced=force)
        revoked = count_of(secrets, "secrets") + (f" and {count_of(passwords, 'passwords')}" if passwords else "")
        click.echo(f"{count_of(len(kept), 'devices')}: revoked {revoked}")


def _read_list(options: dict[str, Any]) -> list[str]:
    """Return the names in LIST. With --dry-run, print them and end the command."""
    source = options["device_list"]
    if options["no_header"] and options["column"]:
        raise CommandFailed("--column names a header, so it cannot be combined with --no-header")
    with _about_file(source):
        path = Path(source)
        if not path.is_file():  # a pipe can be read only once
            copy = TemporaryCopy()
            path = copy.path
            with click.open_file(source, "rb") as pipe, path.open("wb") as file:
                shutil.copyfileobj(pipe, file)
        names, warnings = read_names(
            path,
            options["column"],
            has_no_header=options["no_header"],
            encoding=options["encoding"],
            formula_escape=options["formula_escape"],
        )

    shown = warnings if options["dry_run"] else warnings[:SHOWN_MAX]
    for warning in shown:
        click.echo(labeled(about(source, warning), lower=True), err=True)
    if len(shown) < len(warnings):
        click.echo(f"--dry-run shows all {len(warnings)} warnings", err=True)
    if options["dry_run"]:
        click.echo("\n".join(names))
        click.get_current_context().exit()
    return names


@contextmanager
def _about_file(path: Path | str) -> Iterator[None]:
    try:
        yield
    except _FILE_ERRORS as error:
        raise CommandFailed(f"{path}: {getattr(error, 'strerror', None) or error}") from None


@contextmanager
def _connected(options: dict[str, Any]) -> Iterator[FleetAccounts]:
    """Log in. At the end of the block, fail if any device was skipped."""
    host, port = options["host"], options["port"]
    connect = connector(host, port, options["user"], options["password"], options["compact"], "UTC", CURRENT_DIALECT)
    try:
        with closing(connect()) as connection:
            connection.cancels_queries = False  # Ctrl-C must end the command, not just one batch
            connection.use_tables(None)
            fleet = FleetAccounts(connection)
            yield fleet
    except Disconnected as error:
        raise CommandFailed(f"no connection to {host}:{port} ({error}): repeat the command", UNREACHABLE) from None
    except RequestRefused as error:
        raise CommandFailed(error.message, REFUSED) from None
    if fleet.skipped:
        lines = (f"skipped {_some(users)}: {reason}" for reason, users in fleet.skipped.items())
        raise CommandFailed("\n".join(lines), REFUSED)


def _some(users: Sequence[str]) -> str:
    more = len(users) - SHOWN_MAX
    return ", ".join(users[:SHOWN_MAX]) + (f" and {more:,} more" if more > 0 else "")
