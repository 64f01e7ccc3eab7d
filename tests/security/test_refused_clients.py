"""Every port of a node with TLS reports the clients that it refuses."""

import socket
import ssl
from contextlib import ExitStack, closing
from pathlib import Path

import psycopg
import pytest
from iotdb.Session import Session

from tests.support.certificates import make_authority, make_certificate
from tests.support.http_calls import HttpCaller
from tests.support.mqtt_packets import Link, connect
from tests.support.processes import Processes
from tests.support.write_interfaces import reserved_port

pytestmark = pytest.mark.slow


def distrust(port: int, request: bytes = b"") -> None:
    """Begin a TLS handshake as a client that does not know the node's authority."""
    with socket.create_connection(("127.0.0.1", port), 30) as plain:
        if request:
            plain.sendall(request)
            assert plain.recv(1) == b"S"
        with pytest.raises(ssl.SSLCertVerificationError):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(plain, server_hostname="localhost")


def test_refusals_of_all_ports_are_listed_counted_and_audited(tmp_path: Path) -> None:
    make_authority(tmp_path)
    keys = {f"rpc_tls_{name}": path for name, path in make_certificate(tmp_path).items()}
    with ExitStack() as stack:
        mqtt, postgres = (stack.enter_context(reserved_port()) for _ in range(2))
        keys |= {"enable_mqtt_service": "true", "mqtt_port": mqtt}
        keys |= {"enable_postgres_port": "true", "postgres_port": postgres, "postgres_max_connections": 1}
        member = stack.enter_context(Processes(tmp_path / "node", nodes=1, **keys)).member(1)
        web = stack.enter_context(closing(HttpCaller(member.web_port)))
        assert web.call("GET", "/console/login-rules")[1] == {"accepts_passwords": True, "has_tls": True}
        for port in (mqtt, member.web_port, member.client_port):
            distrust(port)
        distrust(postgres, bytes.fromhex("0000000804d2162f"))
        for _ in range(3):
            Link(mqtt, connect(client_id="room7")).close()
        with closing(Session("127.0.0.1", member.client_port, "root", "root")) as session:
            session.open(False)  # this client ignores the refusal
        assert web.call("POST", "/write?db=d", "", "root:outdated")[0] == 401
        login = f"host=127.0.0.1 port={postgres} user=root dbname=postgres sslmode=require password="
        stack.enter_context(psycopg.connect(login + "root"))
        for password in ("outdated", "root"):
            with pytest.raises(psycopg.OperationalError):
                psycopg.connect(login + password)

        clients = web.call("POST", "/console/clients", '{"containing": ""}')[1]["nodes"][0]["clients"]
        assert [each["interface"] for each in clients["connected"]] == ["PostgreSQL"]
        assert {(each["interface"], each["reason"], each["user"]) for each in clients["refused"]} == {
            *((interface, "tls_handshake", "") for interface in ("MQTT", "HTTP", "Session API", "PostgreSQL")),
            *((interface, "tls_required", "root") for interface in ("MQTT", "Session API")),
            *((interface, "password", "root") for interface in ("HTTP", "PostgreSQL")),
            ("PostgreSQL", "limit", "root"),
        }
        problems = [each["what"] for each in web.call("POST", "/console/checkup", "{}")[1]["findings"] if each["wrong"]]
        assert "3 logins refused (MQTT, tls_required)" in str(problems)
        assert 'refused_clients_total{interface="MQTT",reason="tls_required"} 3' in str(web.call("GET", "/metrics")[1])
        audit = (member.directory / "logs" / "log_audit.log").read_text()
        assert audit.count("event=refused user=root client=127.0.0.1 interface=MQTT") == 2
