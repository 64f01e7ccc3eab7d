"""Opens outgoing TCP connections, with or without TLS. The command-line tools use this without loading asyncio.

Connections must not occupy the ports of nodes on the same machine, but the kernel draws local ports from a range that
includes them. A client that polls a stopped node can even draw the port that it connects to, and TCP then connects the
socket to itself.
"""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import ssl
import struct
import sys
import termios
from contextlib import ExitStack

AUTHORITIES = "the system's store of certificate authorities"
_VALIDITY_ERRORS = (9, 10)  # OpenSSL's codes for a certificate that is not valid yet, and for one that has expired
_NAME_ERRORS = (62, 64)  # OpenSSL's codes for a host name, and for an IP address, that the certificate does not list


class TlsRefused(OSError):
    """A port accepted the connection, but the TLS handshake failed."""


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


def unacknowledged_bytes(descriptor: int) -> int:
    """Return how much of the data written to a socket the other machine has not confirmed; 0 if that is unknown."""
    if sys.platform != "linux":
        return 0
    return int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder)


def create_context(purpose: ssl.Purpose, authority: str) -> ssl.SSLContext:
    """Create an SSL context that trusts the authorities in the file `authority`, or the system's if that is empty.

    Raises ValueError, which names the file.
    """
    try:
        context = ssl.create_default_context(purpose, cafile=authority or None)
    except OSError as error:  # includes ssl.SSLError
        reason = "no certificates in PEM format" if isinstance(error, ssl.SSLError) else error.strerror
        raise ValueError(f"{authority}: {reason}") from None
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # existing authorities may lack the keyUsage extension
    return context


def certificate_problem(error: ssl.SSLCertVerificationError, authority_advice: str) -> str:
    """Return why a server's certificate was refused, with advice. `authority_advice` is for an unknown issuer."""
    advice = authority_advice
    if error.verify_code in _VALIDITY_ERRORS:
        advice = "check this machine's clock, or renew it: docs/security.md, Renewing certificates"
    elif error.verify_code in _NAME_ERRORS:
        advice = "connect to a name or address in its subjectAltName: docs/security.md, TLS"
    return f"{error.verify_message.rstrip('.')} ({advice})"


def wrap_client_socket(plain: socket.socket, context: ssl.SSLContext | None, host: str) -> socket.socket:
    """Wrap a client socket in TLS, unless `context` is None. Raises TlsRefused with advice for the user."""
    if context is None:
        return plain
    try:
        return context.wrap_socket(plain, server_hostname=host)
    except ssl.SSLCertVerificationError as error:
        problem = certificate_problem(error, "--ca FILE specifies the certificate authority")
        raise TlsRefused(f"its certificate is not accepted: {problem}") from None
    except ssl.SSLError as error:
        advice = "check the port number, or connect without --ca and --tls"
        raise TlsRefused(f"this port does not use TLS; {advice}: {error.reason}") from None
