"""A client that uses TLS is told only addresses that the certificates of their nodes list."""

import ssl
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from iotdb_cluster.coordinator.read import announced_addresses
from iotdb_cluster.rpc.handler import ClientRoute
from iotdb_cluster.runtime.certificates import Certificate, parse_certificates
from iotdb_cluster.runtime.origins import Origin
from tests.simulator.nodes import CLIENT_PORT
from tests.support.certificates import make_authority, make_certificate
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture(autouse=True)
def _reachable_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(announced_addresses, "is_ip_address", lambda _: True)  # simulated nodes have names


def install_certificate(trial: Trial, number: int, host: str) -> None:
    file = SimpleNamespace(certificates=[Certificate("", 0, 0, frozenset([host]))])
    credentials = trial.nodes[number].context.settings.credentials
    object.__setattr__(credentials, "client_tls", SimpleNamespace(files=[file]))


def new_client(trial: Trial, *, is_encrypted: bool = True) -> SqlSession:
    client = SqlSession(trial)
    client.session.route = ClientRoute(("client", 1), ("node1", CLIENT_PORT), Origin.LOCAL_CLIENT, is_encrypted)
    return client


def told(client: SqlSession) -> list[str]:
    hosts = [host for host, _ in client("SHOW AVAILABLE URLS")]
    assert [row[2] for row in client("SHOW DATANODES") if row[2] != "0.0.0.0"] == hosts
    return hosts


def test_each_node_must_have_its_host_in_its_own_certificate() -> None:
    everyone = ["node1", "node2", "node3"]
    with Trial(1, nodes=3, replication=3) as trial:
        for number, host in enumerate(("node1", "node2", "db.example.com"), 1):
            install_certificate(trial, number, host)
        client = new_client(trial)
        assert (told(client), told(new_client(trial, is_encrypted=False))) == ([], everyone)
        redirects = [
            trial.run(announced_addresses.announced_address(trial.nodes[1].context, client.session, record.address))
            for record in trial.state().nodes
        ]
        assert redirects == [("node1", CLIENT_PORT), ("node2", CLIENT_PORT), None]

        install_certificate(trial, 3, "node3")
        with patch.object(announced_addresses, "CERTIFIED_AGE_MS_MAX", -1):
            assert told(client) == everyone
        trial.crash(3)
        assert told(new_client(trial)) == everyone[:2]


def test_configured_addresses_are_announced_unchecked() -> None:
    public = ("db.example.com", 16_667)
    with Trial(1, nodes=1, replication=1, client_addresses={f"node1:{CLIENT_PORT}": public}) as trial:
        assert told(new_client(trial)) == ["db.example.com"]


def test_a_certificate_lists_the_hosts_for_which_openssl_accepts_it(tmp_path: Path) -> None:
    def is_accepted(host: str) -> bool:
        to_server = ssl.MemoryBIO()
        to_client = ssl.MemoryBIO()
        ends = client.wrap_bio(to_client, to_server, False, host), server.wrap_bio(to_server, to_client, True)
        for end in ends * 3:
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLCertVerificationError:
                return False
        return True

    authority = make_authority(tmp_path)
    paths = make_certificate(tmp_path, "critical,DNS:LocalHost,DNS:10.0.0.2,IP:10.0.0.1,IP:fd00::1,email:a@b.test")
    client = ssl.create_default_context(cafile=authority)
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(paths["certificate"], paths["key"])
    (certificate,) = parse_certificates(paths["certificate"].read_bytes())
    hosts = ["localhost", "10.0.0.1", "fd00:0::1", "10.0.0.2", "127.0.0.1", "node", "fd00::2"]
    assert list(filter(certificate.lists_host, hosts)) == list(filter(is_accepted, hosts)) == hosts[:3]
    assert not parse_certificates(authority.read_bytes())[0].hosts
