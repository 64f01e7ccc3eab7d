"""Keeps outgoing connections from occupying the ports of nodes on the same machine.

The kernel draws local ports from a range that includes the usual ports of a node. A client that polls a stopped node
can even draw the port that it connects to, and TCP then connects the socket to itself.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from contextlib import ExitStack


def check_outgoing(connection: socket.socket) -> None:
    """Allow a node to listen on the connection's local port. Raises ConnectionRefusedError for a self-connection."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if connection.getsockname() == connection.getpeername():
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # skips TIME_WAIT
        raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))


def connect(host: str, port: int, timeout_s: float) -> socket.socket:
    """Return a blocking connection that has passed `check_outgoing`. Raises OSError."""
    with ExitStack() as on_error:
        connection = on_error.enter_context(socket.create_connection((host, port), timeout_s))
        check_outgoing(connection)
        on_error.pop_all()
    return connection
