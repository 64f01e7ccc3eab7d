"""Certificates that expire or are renewed while a node runs, and reloads that need neither TLS nor a quorum."""

import asyncio
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from iotdb_cluster.cluster.config import NodeAddress, Settings
from iotdb_cluster.cluster.config.credentials import Credentials
from iotdb_cluster.common.limits import MAINTENANCE_THREADS
from iotdb_cluster.common.time_units import DAY_S
from iotdb_cluster.runtime.certificates import parse_certificates
from iotdb_cluster.runtime.world import World, real_world
from iotdb_cluster.server.certificate_watch import CertificateWatch
from iotdb_cluster.server.credentials import read_credentials
from tests.support.certificates import make_authority, make_certificate
from tests.support.commands import run_iotdb
from tests.support.processes import Processes

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")


def issue(directory: Path, days: int, authority_of: Path | None = None) -> Path:
    """Fill a directory with a node's certificate, and a new authority or that of another directory."""
    if authority_of is None:
        make_authority(directory)
    else:
        shutil.copytree(authority_of, directory)
    make_certificate(directory, days=days)
    return directory


def point(link: Path, target: Path) -> None:
    """Replace a symbolic link atomically, as Kubernetes does for a mounted secret."""
    link.with_suffix(".new").symlink_to(target)
    link.with_suffix(".new").replace(link)


def keys_for(directory: Path) -> dict[str, str]:
    keys = {"internal_tls_ca": str(directory / "ca.pem")}
    for prefix in ("internal", "rpc"):
        keys[f"{prefix}_tls_certificate"] = str(directory / "node.pem")
        keys[f"{prefix}_tls_key"] = str(directory / "node.key")
    return keys


def credentials_of(directory: Path) -> Credentials:
    seed = NodeAddress("127.0.0.1", 1, 2, 3)
    return read_credentials(Settings(seed, (seed,), "", **keys_for(directory)))


def expiry_by_openssl(path: Path) -> int:
    output = subprocess.check_output(["openssl", "x509", "-noout", "-enddate", "-in", path], text=True)
    return ssl.cert_time_to_seconds(output.strip().removeprefix("notAfter="))


def expiries(credentials: Credentials) -> list[int]:
    return [tls.files[0].certificates[0].expires_s for tls in credentials.configured_tls]


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.fixture
def world() -> Iterator[World]:
    world = real_world()
    yield world
    world.workers.close()


@pytest.mark.parametrize("days", [1, 36_500], ids=["two-digit year", "four-digit year"])
def test_expiry_times_equal_those_of_openssl(tmp_path: Path, days: int) -> None:
    paths = [issue(tmp_path, days) / "node.pem", tmp_path / "ca.pem"]
    chain = b"a comment\r\n".join(path.read_bytes().replace(b"\n", b"\r\n") for path in paths)
    parsed = [(certificate.name, certificate.expires_s) for certificate in parse_certificates(chain)]
    assert parsed == [("node", expiry_by_openssl(paths[0])), ("iotdb", expiry_by_openssl(paths[1]))]


def test_warnings_begin_30_days_before_a_certificate_or_its_authority_expires(tmp_path: Path) -> None:
    make_authority(tmp_path, days=100)
    make_certificate(tmp_path, days=200)
    credentials = credentials_of(tmp_path)
    expires_s = expiry_by_openssl(tmp_path / "ca.pem")
    assert credentials.warnings(expires_s - 30 * DAY_S - 1) == []
    (warning,) = credentials.warnings(expires_s - 30 * DAY_S)
    assert warning.what.startswith(
        f"the certificate 'iotdb' in {tmp_path}/ca.pem (internal_tls_ca) expires in 30 days, on "
    )
    internal, authority, client = credentials.warnings(expires_s + 90 * DAY_S)
    assert "(internal_tls_certificate) expires in 10 days" in internal.what
    assert "(internal_tls_ca) expired on " in authority.what
    assert "(rpc_tls_certificate) expires in 10 days" in client.what


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("half of the chain", "expected a certificate and its private key"),
        ("half of a second authority", "internal_tls_ca"),
        ("empty", "expected well-formed certificates in PEM format"),
        ("missing", "No such file"),
        ("old key", "the private key does not belong to the certificate"),
        ("half of the key", "expected a certificate and its private key"),
        ("expired", "the certificate expired on"),
        ("other authority", "not accepted with internal_tls_ca"),
    ],
)
async def test_unusable_files_are_reported_and_the_previous_certificate_stays(
    tmp_path: Path, world: World, caplog: pytest.LogCaptureFixture, fault: str, reason: str
) -> None:
    old = issue(tmp_path / "old", 100)
    new = issue(tmp_path / "new", 200, old)
    broken = issue(tmp_path / "broken", -1 if fault == "expired" else 300, None if fault == "other authority" else old)
    shutil.copy(old / "ca.pem", broken)
    if fault == "half of the chain":
        (broken / "node.pem").write_bytes((broken / "node.pem").read_bytes() + (old / "ca.pem").read_bytes()[:300])
    elif fault == "half of a second authority":
        (broken / "ca.pem").write_bytes((old / "ca.pem").read_bytes() + (old / "ca.pem").read_bytes()[:300])
    elif fault == "empty":
        (broken / "node.pem").write_bytes(b"")
    elif fault == "missing":
        (broken / "node.key").unlink()
    elif fault == "half of the key":
        (broken / "node.key").write_bytes((broken / "node.key").read_bytes()[:100])
    elif fault == "old key":
        shutil.copy(old / "node.key", broken)
    point(live := tmp_path / "live", old)
    credentials = credentials_of(live)
    watch = CertificateWatch(world, credentials)
    context = credentials.internal_tls.client_context

    point(live, broken)
    await watch.check()
    assert credentials.warnings(time.time()) == [], "the files may still be being written"
    for _ in range(3):
        await watch.check()
    warning = credentials.warnings(time.time())[0].sentence
    assert warning.startswith("the changed files of internal_tls_certificate were not loaded")
    assert reason in warning
    assert caplog.messages.count(warning) == 1
    assert credentials.internal_tls.client_context is context

    point(live, new)
    for _ in range(2):
        await watch.check()
    assert credentials.warnings(time.time()) == []
    assert expiries(credentials) == [expiry_by_openssl(new / "node.pem")] * 2


async def test_the_watch_follows_the_paths_of_a_reload(tmp_path: Path, world: World) -> None:
    first = issue(tmp_path / "first", 100)
    second = issue(tmp_path / "second", 200)
    credentials = credentials_of(first)
    credentials.renew_certificates(credentials_of(second))
    make_certificate(second, days=300)
    watch = CertificateWatch(world, credentials)
    for _ in range(2):
        await watch.check()
    assert expiries(credentials) == [expiry_by_openssl(second / "node.pem")] * 2


async def test_a_renewal_does_not_wait_for_flushes_and_compaction(tmp_path: Path, world: World) -> None:
    credentials = credentials_of(issue(tmp_path, 100))
    make_certificate(tmp_path, days=300)
    watch = CertificateWatch(world, credentials)
    released = threading.Event()
    jobs = asyncio.gather(*(world.workers.run(released.wait, 30) for _ in range(MAINTENANCE_THREADS)))
    await asyncio.sleep(0)
    for _ in range(2):
        await watch.check()
    released.set()
    assert all(await jobs), "the checks waited until a job had timed out"
    assert expiries(credentials) == [expiry_by_openssl(tmp_path / "node.pem")] * 2


def test_a_new_authority_is_not_reported_as_a_new_certificate(tmp_path: Path) -> None:
    credentials = credentials_of(issue(tmp_path, 100))
    with (tmp_path / "ca.pem").open("ab") as file:
        file.write(make_authority(tmp_path / "next").read_bytes())
    internal, client = credentials.renew_certificates(credentials_of(tmp_path))
    assert internal.startswith("internal_tls_certificate unchanged")
    assert internal.endswith("; internal_tls_ca renewed")
    assert "renewed" not in client


def test_doctor_does_not_mistake_an_expired_certificate_for_a_stopped_node(tmp_path: Path) -> None:
    context = credentials_of(issue(tmp_path, -1)).client_tls.server_context

    def serve() -> None:
        with suppress(OSError), listener.accept()[0] as connection:
            context.wrap_socket(connection, server_side=True)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(60)
        pool.submit(serve)
        result = run_iotdb("doctor", "-p", listener.getsockname()[1], "--ca", tmp_path / "ca.pem")
    assert result.returncode == 1
    assert "certificate has expired (check this machine's clock, or renew it" in result.stderr
    assert "also works without --ca" in result.stderr
    assert "Start a node" not in result.stderr


def presented(port: int, files: Path) -> bytes:
    """Return the certificate that a port presents."""
    context = ssl.create_default_context(cafile=files / "ca.pem")
    context.load_cert_chain(files / "node.pem", files / "node.key")
    plain = socket.create_connection(("127.0.0.1", port), 10)
    with context.wrap_socket(plain, server_hostname="localhost") as secure:
        return secure.getpeercert(binary_form=True)


def append(cluster: Processes, number: int, line: str) -> None:
    with (cluster.member(number).conf / "iotdb-cluster.properties").open("a") as file:
        file.write(f"{line}\n")


@pytest.mark.slow
def test_a_cluster_reports_renews_and_reloads(new_cluster: Callable[..., Processes], tmp_path: Path) -> None:
    lasting = issue(tmp_path / "lasting", 365)
    expiring = issue(tmp_path / "expiring", 10, lasting)
    point(live := tmp_path / "live", expiring)
    with new_cluster(nodes=2, **keys_for(lasting)) as cluster:
        first, second = cluster.members

        def reload() -> subprocess.CompletedProcess[str]:
            return run_iotdb("sql", "-p", first.client_port, "--ca", lasting / "ca.pem", "-e", "LOAD CONFIGURATION")

        append(cluster, 1, "web_plain_passwords=true")
        for key, path in keys_for(live).items():
            append(cluster, 2, f"{key}={path}")
        output = reload().stdout
        assert (
            f":{first.meta_port}: changed: web_plain_passwords; internal_tls_certificate unchanged, expires" in output
        )
        assert f":{second.meta_port}: changed: internal_tls_certificate, internal_tls_key, " in output
        assert "rpc_tls_certificate renewed" in output
        assert "web_plain_passwords" not in cluster.log(2)

        warning = f"the certificate 'node' in {live}/node.pem (rpc_tls_certificate) expires in 10 days"
        assert f"warning: on {second.seed}, {warning}" in cluster.nodetool("status").stdout
        report = json.loads(run_iotdb("doctor", "-p", first.nodetool_port, "--json").stdout)
        assert [(row["node"], row["wrong"]) for row in report["findings"] if warning in row["what"]] == [
            (second.seed, True)
        ]
        until(lambda: warning in cluster.log(2))
        with urllib.request.urlopen(f"http://127.0.0.1:{second.web_port}/metrics", timeout=20) as response:
            samples = dict(line.rsplit(" ", 1) for line in response.read().decode().splitlines())
        expires_s = float(samples['iotdb_certificate_expiry_timestamp_seconds{setting="rpc_tls_certificate"}'])
        assert expires_s == expiry_by_openssl(expiring / "node.pem")

        append(cluster, 2, "slow_query_threshold=soon")
        failed = reload()
        assert failed.returncode
        assert f":{second.meta_port}: failed: The configuration was not loaded: " in failed.stdout + failed.stderr
        assert f":{first.meta_port}: changed: nothing" in failed.stdout + failed.stderr

        cluster.kill(1)  # the second node has no quorum from here on
        point(live, lasting)
        renewed = ssl.PEM_cert_to_DER_cert((lasting / "node.pem").read_text())
        for port in (*second.needed_ports, second.nodetool_port, second.web_port):
            until(lambda port=port: presented(port, lasting) == renewed)
        path = second.conf / "iotdb-cluster.properties"
        path.write_text(path.read_text().replace("=soon", "=4000"))
        os.kill(cluster.pid(2), signal.SIGHUP)
        until(lambda: "configuration loaded; changed: slow_query_threshold;" in cluster.log(2))
