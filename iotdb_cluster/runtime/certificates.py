"""Reads the names and validity periods of X.509 certificates, which the `ssl` module exposes only for a peer's."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from ipaddress import ip_address

_BEGIN = re.compile(rb"^-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----", re.MULTILINE)
_BODY = re.compile(rb"([A-Za-z0-9+/=\s]*)-----END [A-Z0-9 ]+-----")
_VERSION_TAG = 0xA0
_EXTENSIONS_TAG = 0xA3
_DNS_NAME_TAG = 0x82
_IP_ADDRESS_TAG = 0x87
_UTC_TIME_TAG = 0x17
_BMP_STRING_TAG = 0x1E
_COMMON_NAME = b"\x55\x04\x03"  # the object identifier 2.5.4.3
_ALTERNATIVE_NAMES = b"\x55\x1d\x11"  # 2.5.29.17


@dataclass(frozen=True, slots=True)
class Certificate:
    """The common name of a certificate, which may be empty, and its validity period in seconds since the epoch.

    `hosts` are its subject's alternative names: DNS names in lower case, and IP addresses in packed form.
    """

    name: str
    valid_from_s: int
    expires_s: int
    hosts: frozenset[str | bytes] = frozenset()

    def lists_host(self, host: str) -> bool:
        """Return whether every client accepts this certificate for a host. Only exact alternative names count."""
        try:
            return ip_address(host).packed in self.hosts
        except ValueError:
            return host.lower() in self.hosts


def parse_certificates(pem: bytes) -> list[Certificate]:
    """Return the certificates in a PEM file, in order. Raises ValueError if one is incomplete or malformed."""
    pem = pem.removeprefix(b"\xef\xbb\xbf")
    certificates = []
    for begin in _BEGIN.finditer(pem):
        body = _BODY.match(pem, begin.end())
        if body is None:
            raise ValueError("a certificate is incomplete")
        try:
            certificates.append(_parse(base64.b64decode(body[1])))
        except ValueError, IndexError:
            raise ValueError("a certificate is malformed") from None
    return certificates


def format_time(seconds: int) -> str:
    """Format the start or end of a validity period for a message."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M UTC")


def _parse(der: bytes) -> Certificate:
    """Parse a certificate with the structure of RFC 5280, section 4.1."""
    signed_part = _contents(_contents(der)[0])[0]
    _serial, _algorithm, _issuer, validity, subject, *_ = (
        content for tag, content in _elements(signed_part) if tag != _VERSION_TAG
    )
    valid_from_s, expires_s = (_parse_time(tag, content) for tag, content in _elements(validity))
    return Certificate(_common_name(subject), valid_from_s, expires_s, frozenset(_hosts(signed_part)))


def _hosts(signed_part: bytes) -> Iterator[str | bytes]:
    lists = (_contents(content)[0] for tag, content in _elements(signed_part) if tag == _EXTENSIONS_TAG)
    for extension in _contents(next(lists, b"")):
        identifier, *_is_critical, value = _contents(extension)
        for tag, name in _elements(_contents(value)[0]) if identifier == _ALTERNATIVE_NAMES else ():
            if tag == _IP_ADDRESS_TAG:
                yield name
            elif tag == _DNS_NAME_TAG:
                yield name.decode("ascii", errors="replace").lower()


def _common_name(subject: bytes) -> str:
    for attributes in _contents(subject):
        for attribute in _contents(attributes):
            (_, identifier), (tag, value) = _elements(attribute)
            if identifier == _COMMON_NAME:
                return value.decode("utf-16-be" if tag == _BMP_STRING_TAG else "utf-8", errors="replace")
    return ""


def _parse_time(tag: int, content: bytes) -> int:
    text = content.decode("ascii")
    if tag == _UTC_TIME_TAG:  # the year has two digits
        text = ("19" if text >= "50" else "20") + text
    return int(datetime.fromisoformat(f"{text[:8]}T{text[8:]}").timestamp())


def _contents(der: bytes) -> list[bytes]:
    return [content for _, content in _elements(der)]


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of each of several consecutive DER elements."""
    offset = 0
    while offset < len(der):
        tag, length = der[offset : offset + 2]
        offset += 2
        if length & 0x80:  # the lower bits count the bytes of the length
            end = offset + (length & 0x7F)
            length = int.from_bytes(der[offset:end], "big")
            offset = end
        if offset + length > len(der):
            raise ValueError("an element is truncated")
        yield tag, der[offset : offset + length]
        offset += length
