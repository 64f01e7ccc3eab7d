"""Reads the files with secrets that the configuration names."""

from __future__ import annotations

import hashlib
import ssl
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from iotdb_cluster.cluster.config import BadConfiguration, Settings
from iotdb_cluster.cluster.config.credentials import Credentials, LoadedTls, TlsFile
from iotdb_cluster.runtime.certificates import Certificate, format_time, parse_certificates
from iotdb_cluster.runtime.sockets import create_context

SECRET_BYTES_MIN = 16
SECRET_BYTES_MAX = 4_096
HANDSHAKE_ROUNDS = 3  # enough for both ends of any TLS version to verify each other
KEY_MISMATCHES = ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED")  # the second is for a key of another type
GENERATE_SECRET_COMMAND = "python3 -c 'import secrets; print(secrets.token_hex(32))'"


def read_credentials(settings: Settings) -> Credentials:
    """Load the cluster secret and the TLS certificates. Raises BadConfiguration, naming the key and the file."""
    return Credentials(
        _read_secret(settings.cluster_secret_file),
        _internal_tls(settings.internal_tls_certificate, settings.internal_tls_key, settings.internal_tls_ca),
        _client_tls(settings.rpc_tls_certificate, settings.rpc_tls_key),
    )


def load_again(tls: LoadedTls) -> LoadedTls:
    """Load the current content of a certificate's files. Raises BadConfiguration."""
    paths = {file.setting: file.path for file in tls.files}
    if tls.client_context is None:
        return _load_client_tls(paths["rpc_tls_certificate"], paths.get("rpc_tls_key", ""))
    return _load_internal_tls(
        paths["internal_tls_certificate"], paths.get("internal_tls_key", ""), paths["internal_tls_ca"]
    )


def current_digests(files: Iterable[TlsFile]) -> list[bytes]:
    """Return a digest of the current content of each file, or empty bytes for one that cannot be read."""
    digests = []
    for file in files:
        try:
            digests.append(hashlib.sha256(Path(file.path).read_bytes()).digest())
        except OSError:  # loading the file reports the error
            digests.append(b"")
    return digests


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


def _internal_tls(certificate: str, key: str, authority: str) -> LoadedTls | None:
    if not (certificate or key or authority):
        return None
    if not certificate or not authority:
        raise BadConfiguration("TLS between nodes requires both internal_tls_certificate and internal_tls_ca")
    return _load_internal_tls(certificate, key, authority)


def _client_tls(certificate: str, key: str) -> LoadedTls | None:
    if key and not certificate:
        raise BadConfiguration("rpc_tls_key is set, but rpc_tls_certificate is not")
    return _load_client_tls(certificate, key) if certificate else None


def _load_internal_tls(certificate: str, key: str, authority: str) -> LoadedTls:
    files = _read_files(internal_tls_certificate=certificate, internal_tls_key=key, internal_tls_ca=authority)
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
    server, client = contexts
    return LoadedTls(server, client, _validity_defect(files[0]) or _handshake_defect(server, client), files=files)


def _load_client_tls(certificate: str, key: str) -> LoadedTls:
    files = _read_files(rpc_tls_certificate=certificate, rpc_tls_key=key)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    _load_certificate(context, certificate, key, "rpc_tls_certificate")
    return LoadedTls(context, defect=_validity_defect(files[0]), files=files)


def _read_files(**paths: str) -> tuple[TlsFile, ...]:
    """Read the files, given by configuration key. Call this before OpenSSL reads them, so that no change is missed."""
    files = []
    for setting, path in paths.items():
        if not path:
            continue
        try:
            content = Path(path).read_bytes()
            certificates = () if setting.endswith("_key") else _require_certificates(content)
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            raise BadConfiguration(f"{setting}={path}: {reason}") from None
        files.append(TlsFile(setting, path, hashlib.sha256(content).digest(), certificates))
    return tuple(files)


def _require_certificates(content: bytes) -> tuple[Certificate, ...]:
    if not (certificates := parse_certificates(content)):
        raise ValueError("no certificates in PEM format")
    return tuple(certificates)


def _validity_defect(file: TlsFile) -> str:
    """Return why the first certificate of a file is not valid now, or an empty string."""
    certificate = file.certificates[0]
    if time.time() > certificate.expires_s:
        return f"the certificate expired on {format_time(certificate.expires_s)}"
    if time.time() < certificate.valid_from_s:
        return f"the certificate is not valid before {format_time(certificate.valid_from_s)}"
    return ""


def _handshake_defect(server: ssl.SSLContext, client: ssl.SSLContext) -> str:
    """Return why two nodes with these contexts would refuse each other, or an empty string."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    ends = client.wrap_bio(to_client, to_server), server.wrap_bio(to_server, to_client, server_side=True)
    try:
        for end in ends * HANDSHAKE_ROUNDS:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except ssl.SSLError as error:
        reason = error.verify_message if isinstance(error, ssl.SSLCertVerificationError) else error.reason
        return f"the certificate is not accepted with internal_tls_ca ({reason})"
    return ""


def _load_certificate(context: ssl.SSLContext, certificate: str, key: str, name: str) -> None:
    try:
        context.load_cert_chain(certificate, key or None, password="")  # do not prompt for a password
    except OSError as error:
        reason = error.strerror
        if isinstance(error, ssl.SSLError) and error.reason in KEY_MISMATCHES:
            reason = "the private key does not belong to the certificate; install both files of the same pair"
        elif isinstance(error, ssl.SSLError):
            reason = "expected a certificate and its private key, in PEM format and without a password"
        raise BadConfiguration(f"{name}={certificate}{key and f', key {key}'}: {reason}") from None
