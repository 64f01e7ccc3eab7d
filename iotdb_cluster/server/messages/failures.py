"""Says why a message was not delivered, and what can end that.

The texts of libraries and the responses of receivers may repeat a URL's secrets, so no reason quotes them: each is a
fixed text, with at most a status code.
"""

from __future__ import annotations

import os
import smtplib
import socket
import ssl
from collections.abc import Iterator
from typing import NamedTuple

from iotdb_cluster.runtime.messengers import FailureKind
from iotdb_cluster.runtime.sockets import certificate_problem

CAUSES_MAX = 8  # that are followed from one exception
SOCKET_WAIT_S_MAX = 15  # for a connection, and for each read

_AUTHORITY_ADVICE = "add its certificate authority to the system's on every node, or to the file in SSL_CERT_FILE"


class Failure(NamedTuple):
    reason: str
    kind: FailureKind = FailureKind.PASSING


def _lasting(reason: str) -> Failure:
    return Failure(reason, FailureKind.LASTING)


def status_failure(status: int) -> Failure:
    """Return the failure for an HTTP status that is not a success."""
    if status in (401, 403):
        return _lasting(f"the login was refused with HTTP status {status}: check the password or token in the URL")
    if 300 <= status < 400:
        return _lasting(
            f"it redirects with HTTP status {status}, and messages follow no redirects: write the final URL"
        )
    if status == 429:
        return Failure("it limits the rate of messages, with HTTP status 429: send fewer alerts to it")
    if status >= 500 or status == 408:
        return Failure(f"it is unavailable, with HTTP status {status}: check the receiver")
    return Failure(
        f"it refused the message with HTTP status {status}: check the URL, and the receiver's log",
        FailureKind.CONTENT if status in (400, 413, 422) else FailureKind.LASTING,
    )


def timeout_failure(timeout_s: float) -> Failure:
    """Return the failure of a receiver that did not respond in time."""
    return Failure(f"no response within {timeout_s:g} s: check the network and the receiver")


def smtp_kind(status: int) -> FailureKind:
    return FailureKind.LASTING if status >= 500 else FailureKind.PASSING


def exception_failure(error: BaseException) -> Failure | None:
    """Return the failure of the network, TLS or SMTP among an exception's causes, if there is one."""
    # Libraries wrap the precise exception in a general one, so the innermost counts.
    return next(filter(None, map(_own_failure, reversed(list(_causes(error))))), None)


def _causes(error: BaseException) -> Iterator[BaseException]:
    for _ in range(CAUSES_MAX):
        yield error
        if (cause := error.__cause__ or error.__context__) is None:
            return
        error = cause


def _own_failure(error: BaseException) -> Failure | None:
    match error:
        case ssl.SSLCertVerificationError():
            return _lasting(f"its certificate is not accepted: {certificate_problem(error, _AUTHORITY_ADVICE)}")
        case ssl.SSLWantReadError() | ssl.SSLWantWriteError() | BlockingIOError():
            return None  # the normal state of a socket, which a later failure may have as its context
        case ssl.SSLError():
            return Failure("TLS failed: check that the port uses TLS, and for email the option mode (starttls or ssl)")
        case socket.gaierror():
            return Failure("its name cannot be resolved: check the name, and this machine's DNS")
        case TimeoutError():
            return Failure("the connection timed out: check the network and the receiver")
        case smtplib.SMTPException():
            return _smtp_failure(error)
        case OSError(errno=int(code)) if code > 0:
            return Failure(f"the connection failed ({os.strerror(code)}): check the host, the port and the network")
    return None


def _smtp_failure(error: smtplib.SMTPException) -> Failure:
    match error:
        case smtplib.SMTPAuthenticationError(smtp_code=status):
            reason = f"the login was refused with SMTP status {status}: check the user and the password"
            return Failure(reason, smtp_kind(status))
        case smtplib.SMTPSenderRefused(smtp_code=status):
            advice = "check the option from, and whether the server needs a login or TLS"
            return Failure(f"the mail server refused the sender with SMTP status {status}: {advice}", smtp_kind(status))
        case smtplib.SMTPResponseException(smtp_code=status):
            reason = f"the mail server refused the message with SMTP status {status}: check the port and its log"
            is_for_content = isinstance(error, smtplib.SMTPDataError) and status >= 500
            return Failure(reason, FailureKind.CONTENT if is_for_content else smtp_kind(status))
        case smtplib.SMTPNotSupportedError():
            advice = "check the scheme, the port and the option mode"
            return _lasting(f"the mail server does not offer STARTTLS or a login: {advice}")
        case smtplib.SMTPServerDisconnected():
            advice = "check the port, and the option mode (starttls or ssl)"
            return Failure(f"the mail server closed the connection: {advice}")
    return _lasting("the mail server offers no supported kind of login: use an account that accepts a password")
