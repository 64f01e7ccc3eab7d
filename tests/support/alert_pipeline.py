"""Runs the real Prometheus and Alertmanager with the shipped files."""

import json
import re
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support.commands import run_iotdb
from tests.support.write_interfaces import reserved_port, until

Alert = tuple[str, str]  # its name and unit


class AlertPipeline(ExitStack):
    """The programs that deliver alerts, and a webhook. The shipped files differ only in ports and waiting times."""

    def __init__(self, directory: Path, node_ports: dict[str, int]) -> None:
        super().__init__()
        self.directory = directory
        self.received: list[dict] = []
        self.ports = {port: self.enter_context(reserved_port()) for port in ("9090", "9093", "9237")}
        self.ports |= node_ports | {"5001": self._start_webhook()}

    def _start_webhook(self) -> int:
        received = self.received

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                received.extend(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["alerts"])
                self.send_response_only(200)
                self.end_headers()

        server = self.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.callback(server.shutdown)
        return server.server_port

    def _with_test_ports(self, text: str) -> str:
        return re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(self.ports[port[0]]), text)

    def write_files(self, command: str) -> None:
        assert run_iotdb(*command.split()[1:], "--to", self.directory).returncode == 0
        for file in self.directory.glob("*.yml"):
            text = re.sub(r"(interval|group_wait|for): \d+[sm]\b", r"\1: 1s", file.read_text())
            file.write_text(self._with_test_ports(text.replace("> 120\n", "> 8\n")))

    @contextmanager
    def running(self, command: str) -> Iterator[None]:
        with subprocess.Popen(["env", *self._with_test_ports(command).split()], cwd=self.directory) as process:
            try:
                yield
            finally:
                process.kill()

    def firing(self) -> set[Alert]:
        latest = {alert["fingerprint"]: alert for alert in list(self.received)}
        return {name_and_unit(alert) for alert in latest.values() if alert["status"] == "firing"}

    def ever(self, status: str) -> set[Alert]:
        return {name_and_unit(alert) for alert in list(self.received) if alert["status"] == status}

    def expect(self, *alerts: Alert) -> None:
        """Wait until exactly these alerts have reached the webhook and have not been resolved."""
        assert until(lambda: self.firing() == set(alerts), 90), self.firing()


def name_and_unit(alert: dict) -> Alert:
    return alert["labels"]["alertname"], alert["labels"].get("unit", "")
