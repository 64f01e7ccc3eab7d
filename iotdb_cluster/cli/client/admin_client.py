"""The client of a node's nodetool port. A request and its response are each one line of JSON."""

from __future__ import annotations

import json
import ssl
import sys
from dataclasses import dataclass
from typing import Any

import click

from iotdb_cluster.cli.client.port_hints import with_port_hint
from iotdb_cluster.common.addresses import format_host_ports, normalize_host
from iotdb_cluster.common.errors import Status
from iotdb_cluster.runtime import sockets
from iotdb_cluster.runtime.tls import TlsRefused, wrap_client_socket
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, REFUSED, UNREACHABLE

RESPONSE_BYTES_MAX = 64 * 1024 * 1024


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
        with wrap_client_socket(tcp_socket, tls, normalize_host(host)) as connection:
            connection.sendall(json.dumps(request).encode() + b"\n")
            received = bytearray()
            while not received.endswith(b"\n") and len(received) < RESPONSE_BYTES_MAX:
                chunk = connection.recv(1 << 16)
                if not chunk:
                    break
                received += chunk
        response = json.loads(received)
    except (OSError, ValueError) as error:
        kind = AdminTlsRefused if isinstance(error, TlsRefused) else AdminUnreachable
        raise kind(f"{format_host_ports(normalize_host(host), port)}: {with_port_hint(error, host, port)}") from None
    return dict(response)


@dataclass(frozen=True, slots=True)
class NodetoolClient:
    """Sends the requests of `nodetool` commands and prints their results."""

    host: str
    port: int
    as_json: bool
    tls: ssl.SSLContext | None = None

    def __call__(self, command: str, *, timeout_s: float = 10, **arguments: Any) -> dict[str, Any]:
        """Send a command and return its response. On failure, print the error and exit the program."""
        try:
            response = send_admin_request(self.host, self.port, {"command": command, **arguments}, timeout_s, self.tls)
        except AdminUnreachable as error:
            click.echo(f"nodetool: Failed to connect to '{self.host}:{self.port}' - {error}.", err=True)
            sys.exit(BAD_ARGUMENTS)
        if response.get("code") == Status.START_UP_ERROR:
            click.echo(f"refused: {str(response['error']).removeprefix('504: ')}", err=True)
            sys.exit(REFUSED)
        if "error" in response:
            click.echo(f"error: {response['error']}", err=True)
            sys.exit(UNREACHABLE)
        return response

    def show(self, response: dict[str, Any], lines: list[str]) -> None:
        """Print a response as JSON if that was requested, and otherwise as the formatted `lines`."""
        if self.as_json:
            lines = [json.dumps(response, sort_keys=True)]
        elif response.get("forming"):
            lines = ["The cluster is being created."]
            if response.get("waits_for"):
                lines.append(f"This node is waiting for {response['waits_for']}.")
        for line in lines:
            click.echo(line)
