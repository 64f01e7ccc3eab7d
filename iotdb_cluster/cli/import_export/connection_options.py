"""The connection options of import and export, which are those of `iotdb cli` and of `iotdb sql`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import click

from iotdb_cluster.cli.client.connection import LoginOptions, ServerConnection
from iotdb_cluster.cli.client.tls_options import selected_tls_context, tls_options
from iotdb_cluster.dialects import Dialect

_PROMPT_FOR_PASSWORD = "\0"


def connection_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the connection and TLS options to a click command.

    The command receives the arguments `host`, `port`, `user`, `password` and `compact`.
    """
    for add in (
        click.option("-c", "compact", is_flag=True, help="Use the compact Thrift protocol instead of binary."),
        click.option(
            "-pw",
            "--password",
            "password",
            is_flag=False,
            flag_value=_PROMPT_FOR_PASSWORD,
            default="root",
            help="Prompts if no value follows.",
        ),
        click.option("-u", "--user", "user", default="root", show_default=True),
        click.option("-p", "--port", "port", type=click.IntRange(1, 65_535), default=55_560, show_default=True),
        click.option("-h", "--host", "host", default="127.0.0.1", show_default=True),
    ):
        command = add(command)
    return tls_options(command)


def connector(
    host: str, port: int, user: str, password: str, compact: bool, zone: str, dialect: Dialect
) -> Callable[[], ServerConnection]:
    """Prompt for the password if necessary, and return a function that opens a session."""
    if password == _PROMPT_FOR_PASSWORD:
        password = click.prompt("please input your password:", hide_input=True, prompt_suffix="")
    return partial(LoginOptions(host, port, user, password, zone, compact, selected_tls_context()).connect, dialect)
