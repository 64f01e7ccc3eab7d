"""The certificates of docs/security.md pass strict verification, and those of earlier releases still work here."""

import shutil
import ssl
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from iotdb_cluster.runtime.sockets import create_context
from tests.support.certificates import make_authority, make_certificate

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
AUTHORITY_WITHOUT_KEY_USAGE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3650 -subj /CN=iotdb "
    "-keyout ca.key -out ca.pem"
)


def strict(purpose: ssl.Purpose, authority: str) -> ssl.SSLContext:
    context = ssl.create_default_context(purpose, cafile=authority)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


def handshake(client: ssl.SSLContext, server: ssl.SSLContext, files: dict[str, Path]) -> list[str | None]:
    """Authenticate both sides in memory, as nodes do, and return the protocol version that each side reports."""
    server.verify_mode = ssl.CERT_REQUIRED
    for context in (client, server):
        context.load_cert_chain(files["certificate"], files["key"])
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        client.wrap_bio(to_client, to_server, server_hostname="localhost"),
        server.wrap_bio(to_server, to_client, True),
    )
    for end in ends * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return [end.version() for end in ends]


def test_the_documented_certificates_pass_strict_verification(tmp_path: Path) -> None:
    authority, files = str(make_authority(tmp_path)), make_certificate(tmp_path)
    client, server = strict(ssl.Purpose.SERVER_AUTH, authority), strict(ssl.Purpose.CLIENT_AUTH, authority)
    assert handshake(client, server, files) == ["TLSv1.3"] * 2


def test_an_authority_without_key_usage_is_still_trusted(tmp_path: Path) -> None:
    subprocess.run(AUTHORITY_WITHOUT_KEY_USAGE.split(), cwd=tmp_path, check=True, capture_output=True)
    authority, files = str(tmp_path / "ca.pem"), make_certificate(tmp_path)
    client, server = (
        create_context(ssl.Purpose.SERVER_AUTH, authority),
        create_context(ssl.Purpose.CLIENT_AUTH, authority),
    )
    assert handshake(client, server, files) == ["TLSv1.3"] * 2
    with pytest.raises(ssl.SSLCertVerificationError, match="key usage"):
        handshake(strict(ssl.Purpose.SERVER_AUTH, authority), server, files)
