"""Says why a message was not delivered.

The texts of libraries and the responses of receivers may repeat a URL's secrets, so no reason quotes them: each is a
fixed text, with at most a status code.
"""

from __future__ import annotations

import os
import smtplib
import socket
import ssl
from collections.abc import Iterator

from iotdb_cluster.runtime.sockets import certificate_problem

CAUSES_MAX = 8  # that are followed from one exception

_AUTHORITY_ADVICE = "add its certificate authority to the system's on every node, or to the file in SSL_CERT_FILE"


def status_reason(status: int) -> str:
    """Return the reason for an HTTP status that is not a success."""
    if status in (401, 403):
        return f"the login was refused with HTTP status {status}: check the password or token in the URL"
    if 300 <= status < 400:
        return f"it redirects with HTTP status {status}, and messages follow no redirects: write the final URL"
    if status == 429:
        return "it limits the rate of messages, with HTTP status 429: send fewer alerts to it"
    if status >= 500 or status == 408:
        return f"it is unavailable, with HTTP status {status}: check the receiver"
    return f"it refused the message with HTTP status {status}: check the URL, and the receiver's log"


def timeout_reason(timeout_s: float) -> str:
    """Return the reason for a receiver that did not respond in time."""
    return f"no response within {timeout_s:g} s: check the network and the receiver"


def exception_reason(error: BaseException) -> str | None:
    """Return the reason for a failure of the network, TLS or SMTP among an exception's causes, if there is one."""
    # Libraries wrap the precise exception in a general one, so the innermost counts.
    return next(filter(None, map(_own_reason, reversed(list(_causes(error))))), None)


def _causes(error: BaseException) -> Iterator[BaseException]:
    for _ in range(CAUSES_MAX):
        yield error
        if (cause := error.__cause__ or error.__context__) is None:
            return
        error = cause


def _own_reason(error: BaseException) -> str | None:
    match error:
        case ssl.SSLCertVerificationError():
            return f"its certificate is not accepted: {certificate_problem(error, _AUTHORITY_ADVICE)}"
        case ssl.SSLWantReadError() | ssl.SSLWantWriteError() | BlockingIOError():
            return None  # the normal state of a socket, which a later failure may have as its context
        case ssl.SSLError():
            return "TLS failed: check that the port uses TLS, and for email the option mode (starttls or ssl)"
        case socket.gaierror():
            return "its name cannot be resolved: check the name, and this machine's DNS"
        case TimeoutError():
            return "the connection timed out: check the network and the receiver"
        case smtplib.SMTPException():
            return _smtp_reason(error)
        case OSError(errno=int(code)) if code > 0:
            return f"the connection failed ({os.strerror(code)}): check the host, the port and the network"
    return None


def _smtp_reason(error: smtplib.SMTPException) -> str:
    match error:
        case smtplib.SMTPAuthenticationError():
            return f"the login was refused with SMTP status {error.smtp_code}: check the user and the password"
        case smtplib.SMTPRecipientsRefused():
            return "the mail server refused a recipient: check the option to, and whether the server needs a login"
        case smtplib.SMTPSenderRefused():
            advice = "check the option from, and whether the server needs a login or TLS"
            return f"the mail server refused the sender with SMTP status {error.smtp_code}: {advice}"
        case smtplib.SMTPResponseException():
            return f"the mail server refused the message with SMTP status {error.smtp_code}: check the port and its log"
        case smtplib.SMTPNotSupportedError():
            return "the mail server does not offer STARTTLS or a login: check the scheme, the port and the option mode"
        case smtplib.SMTPServerDisconnected():
            return "the mail server closed the connection: check the port, and the option mode (starttls or ssl)"
    return "the mail server offers no supported kind of login: use an account that accepts a password"
