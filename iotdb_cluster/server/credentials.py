"""Reads the files with secrets that the configuration names."""

from __future__ import annotations

import ssl
from pathlib import Path

from iotdb_cluster.cluster.config import BadConfiguration, Settings
from iotdb_cluster.cluster.config.credentials import Credentials
from iotdb_cluster.runtime.tls import Tls, create_context

SECRET_BYTES_MIN = 16
SECRET_BYTES_MAX = 4_096
GENERATE_SECRET_COMMAND = "python3 -c 'import secrets; print(secrets.token_hex(32))'"


def read_credentials(settings: Settings) -> Credentials:
    """Load the cluster secret and the TLS certificates. Raises BadConfiguration, naming the key and the file."""
    return Credentials(_read_secret(settings.cluster_secret_file), _internal_tls(settings), _client_tls(settings))


def permission_warnings(settings: Settings) -> list[str]:
    """Return a warning for each secret file that every user of this machine can read."""
    secrets = {
        "cluster_secret_file": settings.cluster_secret_file,
        "internal_tls_key": settings.internal_tls_key or settings.internal_tls_certificate,
        "rpc_tls_key": settings.rpc_tls_key or settings.rpc_tls_certificate,
    }
    return [
        f"{key}: every user of this machine can read {path}: run chmod 600 on it"
        for key, path in secrets.items()
        if path and Path(path).stat().st_mode & 0o004
    ]


def _read_secret(path: str) -> bytes:
    if not path:
        return b""
    try:
        secret = Path(path).read_bytes().strip()
    except OSError as error:
        raise BadConfiguration(f"cluster_secret_file={path}: {error.strerror}") from None
    if not SECRET_BYTES_MIN <= len(secret) <= SECRET_BYTES_MAX:
        raise BadConfiguration(
            f"cluster_secret_file={path}: the secret must have {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes, not "
            f"{len(secret)}; generate one with {GENERATE_SECRET_COMMAND}"
        )
    return secret


def _internal_tls(settings: Settings) -> Tls | None:
    certificate, key, authority = (
        settings.internal_tls_certificate,
        settings.internal_tls_key,
        settings.internal_tls_ca,
    )
    if not (certificate or key or authority):
        return None
    if not certificate or not authority:
        raise BadConfiguration("TLS between nodes requires both internal_tls_certificate and internal_tls_ca")
    contexts = []
    for purpose in (ssl.Purpose.CLIENT_AUTH, ssl.Purpose.SERVER_AUTH):
        try:
            context = create_context(purpose, authority)
        except ValueError as error:
            raise BadConfiguration(f"internal_tls_ca={error}") from None
        context.check_hostname = False  # the CA is private to the cluster, so any certificate from it is a node's
        context.verify_mode = ssl.CERT_REQUIRED
        _load_certificate(context, certificate, key, "internal_tls_certificate")
        contexts.append(context)
    return Tls(*contexts)


def _client_tls(settings: Settings) -> Tls | None:
    if not settings.rpc_tls_certificate:
        if settings.rpc_tls_key:
            raise BadConfiguration("rpc_tls_key is set, but rpc_tls_certificate is not")
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    _load_certificate(context, settings.rpc_tls_certificate, settings.rpc_tls_key, "rpc_tls_certificate")
    return Tls(context)


def _load_certificate(context: ssl.SSLContext, certificate: str, key: str, name: str) -> None:
    try:
        context.load_cert_chain(certificate, key or None, password="")  # do not prompt for a password
    except OSError as error:
        reason = error.strerror
        if isinstance(error, ssl.SSLError):
            reason = "expected a certificate and its private key, in PEM format and without a password"
        raise BadConfiguration(f"{name}={certificate}{key and f', key {key}'}: {reason}") from None
