"""The --tls and --ca options of commands that connect to a server."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Any

import click

from iotdb_cluster.runtime.sockets import create_context

_META_KEY = "iotdb.tls"


def _store_tls_context(context: click.Context, option: click.Parameter, value: bool | str | None) -> None:
    if not value:
        return
    if isinstance(value, str):
        try:
            context.meta[_META_KEY] = create_context(ssl.Purpose.SERVER_AUTH, value)
        except ValueError as error:
            raise click.BadParameter(str(error), context, option) from None
    elif _META_KEY not in context.meta:
        context.meta[_META_KEY] = create_context(ssl.Purpose.SERVER_AUTH, "")


def tls_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add --tls and --ca to a click command, which reads the result with `selected_tls_context`."""
    ca = click.option(
        "--ca",
        "-ca",
        metavar="FILE",
        expose_value=False,
        callback=_store_tls_context,
        help="Use TLS and trust this certificate authority (PEM).",
    )
    tls = click.option(
        "--tls",
        "-tls",
        is_flag=True,
        expose_value=False,
        callback=_store_tls_context,
        help="Use TLS and trust the system's certificate authorities.",
    )
    return tls(ca(command))


def selected_tls_context() -> ssl.SSLContext | None:
    """Return the TLS context that the running command's options select, or None for plain TCP."""
    tls_context: ssl.SSLContext | None = click.get_current_context().meta.get(_META_KEY)
    return tls_context
