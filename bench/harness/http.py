"""The blocking HTTP client of the benchmarks."""

from __future__ import annotations

import base64
import http.client
import urllib.request
from typing import Any, ClassVar
from urllib.parse import urlencode

from bench.harness.thrift import RequestFailed
from iotdb_cluster.cli.local_cluster.loopback import LoopbackNode

AUTHORIZATION = "Basic " + base64.b64encode(b"root:root").decode()


class HttpClient:
    """One HTTP connection to a server on loopback. It reconnects after `close`."""

    headers: ClassVar[dict[str, str]] = {}

    def __init__(self, port: int, timeout_s: float) -> None:
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout_s + 10)
        self.connection.connect()

    def close(self) -> None:
        self.connection.close()

    def request(self, path: str, body: bytes | None = None, **parameters: Any) -> bytes:
        request = "GET" if body is None else "POST", f"{path}?{urlencode(parameters)}", body, self.headers
        try:
            self.connection.request(*request)
            response = self.connection.getresponse()
        except ConnectionError:  # servers close connections that stay idle while the next requests are encoded
            self.connection.close()
            self.connection.request(*request)
            response = self.connection.getresponse()
        content = response.read()
        if response.status >= 300:
            raise RequestFailed(f"{response.status}: {content[:300].decode(errors='replace')}")
        return content


def metrics(member: LoopbackNode) -> dict[str, float]:
    """Return a node's metrics, by name with labels."""
    with urllib.request.urlopen(f"http://127.0.0.1:{member.web_port}/metrics", timeout=30) as response:
        lines = response.read().decode().splitlines()
    samples = (line.rpartition(" ") for line in lines if not line.startswith("#"))
    return {name: float(value) for name, _, value in samples}
