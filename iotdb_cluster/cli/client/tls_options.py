"""The --tls and --ca options of commands that connect to a server."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Any, TypeVar

import click

from iotdb_cluster.runtime.tls import trusting

_Command = TypeVar("_Command", bound=Callable[..., Any])
_PLACE = "iotdb.tls"


def _take(context: click.Context, option: click.Parameter, value: bool | str | None) -> None:
    if not value:
        return
    if isinstance(value, str):
        try:
            context.meta[_PLACE] = trusting(ssl.Purpose.SERVER_AUTH, value)
        except ValueError as error:
            raise click.BadParameter(str(error), context, option) from None
    elif _PLACE not in context.meta:
        context.meta[_PLACE] = trusting(ssl.Purpose.SERVER_AUTH, "")


def tls_options(command: _Command) -> _Command:
    """Add --tls and --ca to a click command, which reads the result with `selected_tls_context`."""
    ca = click.option(
        "--ca",
        "-ca",
        metavar="FILE",
        expose_value=False,
        callback=_take,
        help="Use TLS and trust this certificate authority (PEM).",
    )
    tls = click.option(
        "--tls",
        "-tls",
        is_flag=True,
        expose_value=False,
        callback=_take,
        help="Use TLS and trust the system's certificate authorities.",
    )
    return tls(ca(command))


def wanted_tls() -> ssl.SSLContext | None:
    """Return the TLS context that the running command's options select, or None for plain TCP."""
    found: ssl.SSLContext | None = click.get_current_context().meta.get(_PLACE)
    return found
