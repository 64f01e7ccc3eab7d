"""Receivers of messages on loopback: a webhook, a mail server and the real Alertmanager.

Each runs on threads or in a process of its own, so it serves synchronous tests, asynchronous ones and real nodes.
"""

from __future__ import annotations

import base64
import email
import email.policy
import http.client
import json
import shutil
import socket
import socketserver
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from email.message import EmailMessage
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, Self

import pytest

from tests.support.write_interfaces import reserved_port, until

ALERTMANAGER = "prometheus-alertmanager"
START_S_MAX = 30
STOP_POLL_S = 0.01
needs_alertmanager = pytest.mark.skipif(not shutil.which(ALERTMANAGER), reason=f"needs the package {ALERTMANAGER}")


def server_context(certificate: Path, key: Path) -> ssl.SSLContext:
    """Return a sink's `tls` for the result of `make_certificate`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    return context


class _Sink(socketserver.ThreadingTCPServer):
    """A server that runs within a `with` block. While `hangs` is set, it does not respond."""

    daemon_threads = True
    allow_reuse_address = True
    request_queue_size = 128

    def __init__(self, handler: type[socketserver.BaseRequestHandler], port: int, tls: ssl.SSLContext | None) -> None:
        super().__init__(("127.0.0.1", port), handler)
        self.port = self.server_address[1]
        self.tls = tls
        self.hangs = False
        self._closed = threading.Event()

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(STOP_POLL_S,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self.shutdown()
        self.server_close()

    def finish_request(self, request: Any, client_address: Any) -> None:
        with (
            suppress(OSError),  # tests make clients give up, and refuse certificates
            self.tls.wrap_socket(request, server_side=True) if self.tls else request as connection,
        ):
            super().finish_request(connection, client_address)

    def wait_while_hanging(self) -> None:
        while self.hangs and not self._closed.wait(STOP_POLL_S):
            pass


@dataclass(frozen=True)
class WebhookRequest:
    path: str
    headers: http.client.HTTPMessage
    body: bytes


class _WebhookHandler(BaseHTTPRequestHandler):
    server: WebhookSink

    def do_POST(self) -> None:
        sink = self.server
        request = WebhookRequest(self.path, self.headers, self.rfile.read(int(self.headers["Content-Length"])))
        status, hung = sink.status, sink.hangs
        sink.requests.append(request)
        if 200 <= status < 300 and not hung:
            sink.bodies.append(json.loads(request.body))
        sink.wait_while_hanging()
        if hung:
            return
        self.send_response_only(status)
        for name, value in ({"Content-Length": str(len(sink.response))} | sink.response_headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(sink.response)

    def log_message(self, *_: object) -> None:
        """Keep the output of tests clean."""


class WebhookSink(_Sink):
    """A webhook. `requests` has every attempt, and `bodies` the decoded JSON of those that it accepted.

    Set `status` to make it fail. A request that arrives while it `hangs` is never accepted.
    """

    def __init__(self, *, port: int = 0, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(_WebhookHandler, port, tls)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.port}"
        self.requests: list[WebhookRequest] = []
        self.bodies: list[Any] = []
        self.status = 200
        self.response = b"{}"
        self.response_headers: dict[str, str] = {}


@dataclass(frozen=True)
class Mail:
    sender: str
    recipients: list[str]
    message: EmailMessage

    @property
    def subject(self) -> str:
        return str(self.message["Subject"])

    @property
    def text(self) -> str:
        return self.message.get_body(("plain", "html")).get_content().replace("\r\n", "\n").removesuffix("\n")


class _SmtpHandler(socketserver.StreamRequestHandler):
    server: SmtpSink

    def _reply(self, *lines: str) -> None:
        self.wfile.write("".join(f"{line}\r\n" for line in lines).encode())

    def handle(self) -> None:
        self.server.wait_while_hanging()
        self._reply("220 sink")
        self._converse()

    def _converse(self) -> None:
        sink = self.server
        sender, recipients = "", []
        is_admitted = sink.login is None
        while line := self.rfile.readline().decode().strip():
            address = line.partition("<")[2].partition(">")[0]
            match line.split()[0].upper():
                case "EHLO":
                    offers = {"STARTTLS": sink.starttls, "AUTH PLAIN": sink.login}
                    self._reply("250-sink", *(f"250-{name}" for name in offers if offers[name]), "250 8BITMIME")
                case "STARTTLS" if sink.starttls:
                    self._reply("220 ready")
                    with sink.starttls.wrap_socket(self.request, server_side=True) as self.request:
                        self.finish()
                        self.setup()
                        return self._converse()
                case "AUTH":
                    is_admitted = tuple(base64.b64decode(line.split()[2]).decode().split("\0")[1:]) == sink.login
                    self._reply("235 welcome" if is_admitted else "535 wrong login")
                case "MAIL":
                    sender, recipients = address, []
                    self._reply("250 ok" if is_admitted else "530 log in first")
                case "RCPT":
                    recipients += [address] * (address not in sink.unknown_recipients)
                    self._reply("550 no such user" if address in sink.unknown_recipients else "250 ok")
                case "DATA":
                    self._receive(sender, recipients)
                case "QUIT":
                    return self._reply("221 bye")
                case _:
                    self._reply("250 ok")
        return None

    def _receive(self, sender: str, recipients: list[str]) -> None:
        self._reply("354 go on")
        lines = []
        while (line := self.rfile.readline()) != b".\r\n":
            if not line:
                return
            lines.append(line.removeprefix(b"."))
        status = self.server.status
        if status == 250:
            message = email.message_from_bytes(b"".join(lines), policy=email.policy.default)
            self.server.mails.append(Mail(sender, recipients, message))
        self._reply(f"{status} done")


class SmtpSink(_Sink):
    """A mail server that keeps what it accepted in `mails`. `url` is a receiver's URL without login or TLS.

    Set `status`, its response to a mail, to make it fail. It demands the user and password in `login`, if any.
    """

    def __init__(
        self,
        *,
        port: int = 0,
        login: tuple[str, str] | None = None,
        tls: ssl.SSLContext | None = None,
        starttls: ssl.SSLContext | None = None,
    ) -> None:
        super().__init__(_SmtpHandler, port, tls)
        self.url = f"mailto://127.0.0.1:{self.port}?from=iotdb@example.com&to=shift@example.com"
        self.login = login
        self.starttls = starttls
        self.mails: list[Mail] = []
        self.status = 250
        self.unknown_recipients: set[str] = set()


@dataclass(frozen=True)
class Alertmanager:
    """A running Alertmanager. `url` is a receiver's URL, and `webhook` gets its notifications."""

    url: str
    webhook: WebhookSink

    def alerts(self) -> list[dict]:
        """Return the forwarded alerts, firing and resolved, in order of arrival and with any repetitions."""
        return [alert for body in list(self.webhook.bodies) for alert in body["alerts"]]

    def stored(self) -> list[dict]:
        """Return the alerts that are firing. `SSL_CERT_FILE` must name the authority of its certificate."""
        with closing(http.client.HTTPSConnection(self.url.partition("://")[2], timeout=5)) as connection:
            connection.request("GET", "/api/v2/alerts")
            return json.load(connection.getresponse())


def _is_listening(port: int) -> bool:
    with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port), timeout=5):
        return True
    return False


@contextmanager
def running_alertmanager(directory: Path, certificate: Path, key: Path) -> Iterator[Alertmanager]:
    """Run the real Alertmanager with TLS. It forwards each alert by itself. Mark the test with `needs_alertmanager`."""
    directory.mkdir(parents=True, exist_ok=True)
    with WebhookSink() as webhook, reserved_port() as port:
        configuration = {
            "route": {"receiver": "sink", "group_by": ["..."], "group_wait": "100ms", "group_interval": "500ms"},
            "receivers": [{"name": "sink", "webhook_configs": [{"url": webhook.url, "send_resolved": True}]}],
        }
        (directory / "alertmanager.yml").write_text(json.dumps(configuration))
        web = {"tls_server_config": {"cert_file": str(certificate), "key_file": str(key)}}
        (directory / "web.yml").write_text(json.dumps(web))
        command = [
            ALERTMANAGER,
            f"--config.file={directory / 'alertmanager.yml'}",
            f"--storage.path={directory / 'alertmanager'}",
            f"--web.config.file={directory / 'web.yml'}",
            f"--web.listen-address=127.0.0.1:{port}",
            "--cluster.listen-address=",
            "--log.level=warn",
        ]
        with subprocess.Popen(command) as process:
            try:
                assert until(lambda: _is_listening(port), START_S_MAX), "Alertmanager did not start"
                yield Alertmanager(f"alertmanagers://127.0.0.1:{port}", webhook)
            finally:
                process.kill()
