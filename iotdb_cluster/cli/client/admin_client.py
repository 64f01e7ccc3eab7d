"""The client of a node's nodetool port. A request and its response are each one line of JSON."""

from __future__ import annotations

import json
import ssl
import sys
from collections.abc import Iterable
from typing import Any, NoReturn

import click
import msgspec
from msgspec import Struct

from iotdb_cluster.cli.client.port_hints import with_port_hint
from iotdb_cluster.common.addresses import format_host_ports, normalize_host
from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.nodetool import Failure, Forming, Request
from iotdb_cluster.runtime import sockets
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DONE, REFUSED, UNREACHABLE

RESPONSE_BYTES_MAX = 64 * 1024 * 1024
_REFUSALS = (Status.START_UP_ERROR, Status.NO_PERMISSION, Status.WRONG_LOGIN_PASSWORD)


class AdminUnreachable(Exception):
    """The nodetool port returned no valid response. The message gives the reason."""


class AdminTlsRefused(AdminUnreachable):
    """The nodetool port is open, but the TLS handshake failed."""


def send_admin_request(
    host: str, port: int, request: dict[str, Any], timeout_s: float = 10, tls: ssl.SSLContext | None = None
) -> dict[str, Any]:
    """Send a request to a nodetool port and return the response, or raise `AdminUnreachable`."""
    try:
        tcp_socket = sockets.connect(normalize_host(host), port, timeout_s)
        with sockets.wrap_client_socket(tcp_socket, tls, normalize_host(host)) as connection:
            connection.sendall(json.dumps(request).encode() + b"\n")
            received = bytearray()
            while not received.endswith(b"\n") and len(received) < RESPONSE_BYTES_MAX:
                chunk = connection.recv(1 << 16)
                if not chunk:
                    break
                received += chunk
        if not received:
            raise ConnectionError("the node closed the connection without a response")
        response = json.loads(received)
    except (OSError, ValueError) as error:
        kind = AdminTlsRefused if isinstance(error, sockets.TlsRefused) else AdminUnreachable
        raise kind(f"{format_host_ports(normalize_host(host), port)}: {with_port_hint(error, host, port)}") from None
    return dict(response)


class NodetoolClient:
    """Sends typed requests to a nodetool port, and prints the results of `nodetool` commands.

    `received` is the JSON object of the latest response. `--json` prints that instead of the decoded response, so that
    it shows exactly the fields of the node's release. `login` is a user and password, sent only if the node needs them.
    """

    def __init__(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        *,
        as_json: bool = False,
        login: tuple[str, str] | None = None,
    ) -> None:
        self._login = login
        self._host = host
        self._port = port
        self._tls = tls
        self.as_json = as_json
        self.received: dict[str, Any] = {}

    def send[ResponseT: Struct](
        self, request: Request[ResponseT], timeout_s: float = 10
    ) -> ResponseT | Failure | Forming:
        """Send a request and return its response, or raise `AdminUnreachable`."""
        fields = msgspec.to_builtins(request)
        self.received = send_admin_request(self._host, self._port, fields, timeout_s, self._tls)
        if self._login is not None and self.received.get("code") == Status.NO_PERMISSION:
            fields |= {"user": self._login[0], "password": self._login[1]}
            self.received = send_admin_request(self._host, self._port, fields, timeout_s, self._tls)
        try:
            if "error" in self.received:
                return msgspec.convert(self.received, Failure)
            if self.received.get("forming"):
                return msgspec.convert(self.received, Forming)
            return msgspec.convert(self.received, request.response_type())
        except msgspec.ValidationError as error:
            address = format_host_ports(normalize_host(self._host), self._port)
            raise AdminUnreachable(f"{address}: invalid response to {request.command()}: {error}") from None

    def send_or_exit_if_unreachable[ResponseT: Struct](
        self, request: Request[ResponseT], timeout_s: float = 10, advice: str = ""
    ) -> ResponseT | Failure | Forming:
        """Send a request and return its response. If there is none, print the error and `advice`, and exit."""
        try:
            return self.send(request, timeout_s)
        except AdminUnreachable as error:
            text = f"nodetool: Failed to connect to '{self._host}:{self._port}' - {error}."
            exit_with(f"{text}\n{advice}" if advice else text, BAD_ARGUMENTS)

    def send_or_exit[ResponseT: Struct](
        self, request: Request[ResponseT], timeout_s: float = 10, advice: str = ""
    ) -> ResponseT | Forming:
        """Send a request and return its response. On failure, print the error and exit the program.

        `advice` follows the error if the node does not respond.
        """
        response = self.send_or_exit_if_unreachable(request, timeout_s, advice)
        if isinstance(response, Failure) and response.code in _REFUSALS:
            exit_with(f"refused: {response.error.removeprefix(f'{response.code}: ')}", REFUSED)
        if isinstance(response, Failure):
            exit_with(f"error: {response.error}", UNREACHABLE)
        return response

    def __call__[ResponseT: Struct](
        self, request: Request[ResponseT], timeout_s: float = 10, forming_exit_code: int = DONE, advice: str = ""
    ) -> ResponseT:
        """Like `send_or_exit`, but also report a cluster that is being created, and exit with `forming_exit_code`."""
        response = self.send_or_exit(request, timeout_s, advice)
        if not isinstance(response, Forming):
            return response
        waiting = [f"This node is waiting for {response.waits_for}."] if response.waits_for else []
        self.show(["The cluster is being created.", *waiting])
        sys.exit(forming_exit_code)

    def show(self, lines: Iterable[str], part: object = None) -> None:
        """Print `lines`, or with `--json` the latest response or the given `part` of it."""
        if self.as_json:
            lines = [json.dumps(self.received if part is None else part, sort_keys=True)]
        for line in lines:
            click.echo(line)


def exit_with(message: str, exit_code: int) -> NoReturn:
    """Print an error message and exit the program."""
    click.echo(message, err=True)
    sys.exit(exit_code)
