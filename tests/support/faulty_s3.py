"""A loopback proxy in front of the tests' S3 server, which injects faults."""

from __future__ import annotations

import http.client
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from unittest.mock import patch
from urllib.parse import urlsplit


class Response(NamedTuple):
    """A response for the client. If `is_cut`, the connection closes in the middle of the body."""

    status: int
    body: bytes = b""
    headers: tuple[tuple[str, str], ...] = ()
    is_cut: bool = False


# Receives the method, the path and a function that forwards the request. None closes the connection without a response.
Fault = Callable[[str, str, Callable[[], Response]], Response | None]


def no_fault(_method: str, _path: str, forward: Callable[[], Response]) -> Response:
    return forward()


def s3_error(status: int, code: str) -> Response:
    return Response(status, f"<Error><Code>{code}</Code><Message>injected</Message></Error>".encode())


class FaultyS3(ThreadingHTTPServer):
    """Passes each request through `fault`, which may forward it to the S3 server on a loopback port."""

    def __init__(self, server_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.upstream_port = server_port
        self.fault: Fault = no_fault


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: FaultyS3

    def log_message(self, *_: object) -> None:
        """Log nothing."""

    def _serve(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        response = self.server.fault(self.command, self.path, lambda: self._forward(body))
        if response is None:
            self.close_connection = True
            return
        headers = {name.title(): value for name, value in response.headers if name.lower() != "transfer-encoding"}
        if self.command != "HEAD":
            headers["Content-Length"] = str(len(response.body))
        self.send_response_only(response.status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(response.body[: len(response.body) // 2] if response.is_cut else response.body)
        self.close_connection |= response.is_cut

    def _forward(self, body: bytes) -> Response:
        with closing(http.client.HTTPConnection("127.0.0.1", self.server.upstream_port, timeout=60)) as connection:
            connection.request(self.command, self.path, body, dict(self.headers))  # the signature covers Host
            response = connection.getresponse()
            return Response(response.status, response.read(), tuple(response.getheaders()))

    do_GET = do_PUT = do_HEAD = do_DELETE = _serve  # noqa: N815


@contextmanager
def faulty_s3() -> Iterator[FaultyS3]:
    """Run a proxy, and point AWS_ENDPOINT_URL at it. Use it within `s3_server`, which sets the other variables."""
    endpoint = urlsplit(os.environ["AWS_ENDPOINT_URL"])
    assert (endpoint.hostname, os.environ["AWS_EC2_METADATA_DISABLED"]) == ("127.0.0.1", "true")
    assert endpoint.port
    with (
        FaultyS3(endpoint.port) as proxy,
        patch.dict(os.environ, AWS_ENDPOINT_URL=f"http://127.0.0.1:{proxy.server_port}"),
    ):
        thread = threading.Thread(target=proxy.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
            thread.join()
