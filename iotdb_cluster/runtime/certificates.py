"""Reads the names and validity periods of X.509 certificates, which the `ssl` module exposes only for a peer's."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from ipaddress import IPv4Address, IPv6Address, ip_address

from cryptography import x509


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
    """Return the certificates in a PEM file, in order. Raises ValueError if there is none, or one is malformed."""
    try:
        return [_describe(certificate) for certificate in x509.load_pem_x509_certificates(pem)]
    except ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType:
        raise ValueError("expected well-formed certificates in PEM format (BEGIN CERTIFICATE)") from None


def format_time(seconds: int) -> str:
    """Format the start or end of a validity period for a message."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M UTC")


def _describe(certificate: x509.Certificate) -> Certificate:
    common_names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return Certificate(
        name=str(common_names[0].value) if common_names else "",
        valid_from_s=int(certificate.not_valid_before_utc.timestamp()),
        expires_s=int(certificate.not_valid_after_utc.timestamp()),
        hosts=frozenset(_hosts(certificate)),
    )


def _hosts(certificate: x509.Certificate) -> Iterator[str | bytes]:
    for extension in certificate.extensions:
        for name in extension.value if isinstance(extension.value, x509.SubjectAlternativeName) else ():
            if isinstance(name, x509.DNSName):
                yield name.value.lower()
            elif isinstance(name.value, IPv4Address | IPv6Address):
                yield name.value.packed
