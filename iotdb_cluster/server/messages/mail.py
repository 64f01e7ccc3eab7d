"""Sends email. The calls block."""

from __future__ import annotations

import ipaddress
import re
import smtplib
import ssl
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from email.headerregistry import Address
from email.message import EmailMessage
from email.utils import formatdate, make_msgid
from urllib.parse import unquote

from iotdb_cluster.runtime.messengers import DeliveryError, Destination, FailureKind, InvalidUrl, Message
from iotdb_cluster.server.messages.failures import SOCKET_WAIT_S_MAX, Failure, exception_failure, smtp_kind
from iotdb_cluster.server.messages.plain_text import SENDER_NAME, one_line
from iotdb_cluster.server.messages.urls import (
    ESCAPE_ADVICE,
    address_of,
    check_recipient_count,
    options_of,
    split_server_url,
)

SCHEMES = ("mailto", "mailtos")
FORM = "mailtos://[USER:PASSWORD@]HOST[:PORT]?from=ADDRESS&to=ADDRESS"

_OPTIONS = ("bcc", "cc", "from", "mode", "name", "reply", "to", "verify")
_PORTS = {None: 25, "starttls": 587, "ssl": 465}  # by mode
_ADDRESS = re.compile(r"[\w%+'=#&/-]+(\.[\w%+'=#&/-]+)*@[a-z0-9-]+(\.[a-z0-9-]+)*", re.ASCII | re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class _Mailing:
    """The parts of a URL. `addresses` are by option, and `mode` is None without TLS."""

    description: str
    host: str
    port: int
    mode: str | None
    verifies: bool
    login: tuple[str, str] | None = field(repr=False)
    sender: Address
    addresses: Mapping[str, Sequence[str]]

    @property
    def recipients(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(address for name in ("to", "cc", "bcc") for address in self.addresses[name]))


def _addresses(options: Mapping[str, str], name: str) -> list[str]:
    addresses = [address.strip() for address in re.split("[;,]", options[name].strip(";,"))] if name in options else []
    for position, address in enumerate(addresses, 1):
        if not _ADDRESS.fullmatch(address) or "=?" in address:
            raise InvalidUrl(f"address {position} of the option {name} is not valid: write name@example.com, in ASCII")
    return addresses


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _mailing(url: str) -> _Mailing:
    """Parse a URL. Raises InvalidUrl."""
    options = options_of(url, _OPTIONS)
    parts = split_server_url(url, FORM)
    if user := unquote(parts.username or ""):
        options.setdefault("from", user if "@" in user else f"{user}@{parts.hostname}")
    addresses = {name: _addresses(options, name) for name in ("from", "to", "cc", "bcc", "reply")}
    if parts.path.strip("/") or len(addresses["from"]) != 1 or not addresses["to"]:
        raise InvalidUrl(f"the URL needs one sender, a recipient and no path: write {FORM}; {ESCAPE_ADVICE}")
    mode, verify = options.get("mode", "starttls" if parts.scheme == "mailtos" else None), options.get("verify", "yes")
    if mode not in _PORTS or verify not in ("yes", "no"):
        raise InvalidUrl("the URL has an invalid option: write mode=starttls or mode=ssl, and verify=yes or verify=no")

    host, login = parts.hostname or "", None
    if "@" in parts.netloc:
        login = unquote(parts.username or ""), unquote(parts.password or "")
        if not all(part and part.isascii() for part in login):
            raise InvalidUrl(f"a login needs a user and a password, in ASCII: write {FORM}; {ESCAPE_ADVICE}")
        if mode is None and not _is_loopback(host):
            raise InvalidUrl("mailto:// would send the password without TLS: write mailtos://")
    mailing = _Mailing(
        f"{parts.scheme}://{address_of(parts, _PORTS[mode])}",
        host,
        parts.port or _PORTS[mode],
        mode,
        verify == "yes",
        login,
        Address(one_line(options.get("name", SENDER_NAME)), addr_spec=addresses["from"][0]),
        addresses,
    )
    check_recipient_count(len(mailing.recipients))
    return mailing


def describe(url: str) -> Destination:
    """Return the server and the addresses of a URL. Raises InvalidUrl."""
    mailing = _mailing(url)
    return Destination(mailing.description, mailing.recipients)


def deliver(url: str, message: Message, recipients: Sequence[str] | None) -> None:
    """Send one mail to some recipients, or to all. Raises DeliveryError."""
    mailing = _mailing(url)
    recipients = mailing.recipients if recipients is None else recipients
    accepted: list[str] = []
    try:
        refused = _submit(mailing, _mail(mailing, message), recipients)
    except smtplib.SMTPRecipientsRefused as error:
        failure = _refusal(error.recipients)
    except OSError as error:
        failure = exception_failure(error) or Failure("the connection failed: check the host, the port and TLS")
    else:
        if not refused:
            return
        failure, accepted = _refusal(refused), [address for address in recipients if address not in refused]
    # Outside the handlers, so that no traceback has the server's response.
    raise DeliveryError(f"cannot send to {mailing.description}: {failure.reason}", failure.kind, accepted=accepted)


def _refusal(refused: Mapping[str, tuple[int, bytes]]) -> Failure:
    listed = ", ".join(f"{address} (SMTP status {status})" for address, (status, _) in refused.items())
    is_lasting = all(smtp_kind(status) is FailureKind.LASTING for status, _ in refused.values())
    return Failure(
        f"the mail server refused the recipient {listed}: check the address, and whether the server needs a login",
        FailureKind.LASTING if is_lasting else FailureKind.PASSING,
    )


def _mail(mailing: _Mailing, message: Message) -> EmailMessage:
    mail = EmailMessage()
    mail["From"] = mailing.sender
    for header, option in (("To", "to"), ("Cc", "cc"), ("Reply-To", "reply")):
        if mailing.addresses[option]:
            mail[header] = ", ".join(mailing.addresses[option])
    mail["Subject"] = one_line(message.title)
    mail["Date"] = formatdate(usegmt=True)
    mail["Message-ID"] = make_msgid(domain=mailing.sender.domain)
    mail["Auto-Submitted"] = "auto-generated"  # so that no vacation notice comes back
    mail.set_content(message.text, cte="quoted-printable")
    return mail


def _submit(mailing: _Mailing, mail: EmailMessage, recipients: Sequence[str]) -> dict[str, tuple[int, bytes]]:
    """Hand a mail to the server, and return its response for each recipient that it has refused."""
    tls = None if mailing.mode is None else ssl.create_default_context()
    if tls is not None and not mailing.verifies:
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    with closing(
        smtplib.SMTP_SSL(mailing.host, mailing.port, timeout=SOCKET_WAIT_S_MAX, context=tls)
        if mailing.mode == "ssl"
        else smtplib.SMTP(mailing.host, mailing.port, timeout=SOCKET_WAIT_S_MAX)
    ) as server:
        if mailing.mode == "starttls":
            server.starttls(context=tls)
        if mailing.login is not None:
            server.login(*mailing.login)
        refused = server.send_message(mail, mailing.sender.addr_spec, list(recipients))
        with suppress(OSError):  # the server has accepted the mail, so it must not be sent again
            server.quit()
        return refused
