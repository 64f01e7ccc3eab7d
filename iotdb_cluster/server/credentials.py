"""Reads the secrets that the configuration or the environment names."""

from __future__ import annotations

import codecs
import hashlib
import os
import ssl
import stat
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from iotdb_cluster.cluster.config import BadConfiguration, Settings
from iotdb_cluster.cluster.config.credentials import Credentials, LoadedTls, TlsFile
from iotdb_cluster.cluster.config.property_files import parse_password
from iotdb_cluster.runtime.certificates import format_time, parse_certificates
from iotdb_cluster.runtime.sockets import create_context
from iotdb_cluster.server.command_names import name_of

SECRET_BYTES_MIN = 16
SECRET_BYTES_MAX = 4_096
HANDSHAKE_ROUNDS = 3  # enough for both ends of any TLS version to verify each other
KEY_MISMATCHES = ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED")  # the second is for a key of another type
SECRET_FILE = "cluster.secret"  # beside the property files
SECRET_VARIABLE = "IOTDB_CLUSTER_SECRET"
PASSWORD_VARIABLE = "IOTDB_ADMIN_PASSWORD"


def with_credentials(settings: Settings, conf: Path) -> Settings:
    """Return the settings with the cluster secret, the certificates and the administrator's first password.

    `conf` is the directory of the property files. Raises BadConfiguration, naming the key and the file.
    """
    if not settings.cluster_secret_file and SECRET_VARIABLE not in os.environ and os.path.lexists(conf / SECRET_FILE):
        settings = replace(settings, cluster_secret_file=str((conf / SECRET_FILE).absolute()))
    password = _read_password(settings)
    return replace(settings, credentials=read_credentials(settings), admin_password=password)


def read_credentials(settings: Settings) -> Credentials:
    """Load the cluster secret and the TLS certificates. Raises BadConfiguration, naming the key and the file."""
    return Credentials(
        _read_secret(settings.cluster_secret_file),
        _internal_tls(settings.internal_tls_certificate, settings.internal_tls_key, settings.internal_tls_ca),
        _client_tls(settings.rpc_tls_certificate, settings.rpc_tls_key),
        _exposed_files(settings),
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


def _exposed_files(settings: Settings) -> dict[str, str]:
    """Return the path of each secret file that every user of this machine can read, by key."""
    secrets = {
        "admin_password_file": settings.admin_password_file,
        "cluster_secret_file": settings.cluster_secret_file,
        "internal_tls_key": settings.internal_tls_key or settings.internal_tls_certificate,
        "rpc_tls_key": settings.rpc_tls_key or settings.rpc_tls_certificate,
    }
    return {key: path for key, path in secrets.items() if path and _is_readable_by_all(Path(path).resolve())}


def _is_readable_by_all(path: Path) -> bool:
    return bool(path.stat().st_mode & stat.S_IROTH) and all(each.stat().st_mode & stat.S_IXOTH for each in path.parents)


def _given_values(key: str, path: str, variable: str) -> dict[str, bytes]:
    """Return the content of a key's file and that of an environment variable, if they are set, by their description."""
    values = {variable: os.fsencode(os.environ[variable])} if variable in os.environ else {}
    if path:
        try:
            values[f"{key}={path}"] = Path(path).read_bytes()
        except OSError as error:
            advice = ": give the file to the user that runs the node" if isinstance(error, PermissionError) else ""
            raise BadConfiguration(f"{key}={path}: {error.strerror}{advice}") from None
    return values


def _only_value(values: Mapping[str, bytes]) -> tuple[str, bytes]:
    if len(set(values.values())) > 1:
        raise BadConfiguration(f"{' and '.join(values)} give different values: set only one of them")
    return next(iter(values.items()))


def _read_secret(path: str) -> bytes:
    given = _given_values("cluster_secret_file", path, SECRET_VARIABLE)
    if not given:
        return b""
    source, secret = _only_value({source: value.strip() for source, value in given.items()})
    if not SECRET_BYTES_MIN <= len(secret) <= SECRET_BYTES_MAX:
        raise BadConfiguration(
            f"{source}: the secret must have {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes, not {len(secret)}; "
            f"`{name_of('secret')}` creates one"
        )
    return secret


def _read_password(settings: Settings) -> str:
    """Return the password with which this node would form a cluster. An empty source is an error, not the default."""
    given = _given_values("admin_password_file", settings.admin_password_file, PASSWORD_VARIABLE)
    if not given:
        return settings.admin_password
    values = {source: value.removeprefix(codecs.BOM_UTF8).rstrip(b"\r\n") for source, value in given.items()}
    if settings.admin_password != Settings.admin_password:
        values["admin_password"] = settings.admin_password.encode()
    source, content = _only_value(values)
    try:
        return parse_password(content)
    except ValueError as error:
        raise BadConfiguration(f"{source}: {error}") from None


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
            certificates = () if setting.endswith("_key") else tuple(parse_certificates(content))
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            raise BadConfiguration(f"{setting}={path}: {reason}") from None
        files.append(TlsFile(setting, path, hashlib.sha256(content).digest(), certificates))
    return tuple(files)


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
