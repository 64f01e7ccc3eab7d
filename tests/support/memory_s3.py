"""A minimal S3 server on loopback whose objects are a dict, and whose uploads can share a limited bandwidth."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest.mock import patch
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

BUCKET = "backups"
_READ_BYTES = 16_384


class MemoryS3(ThreadingHTTPServer):
    """The bucket `BUCKET`. `uploads` has the key of each attempt to upload, with its times of beginning and end."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _READ_BYTES)
        self.objects: dict[str, bytes] = {}
        self.uploads: list[tuple[str, float, float]] = []
        self.bytes_per_s = float("inf")
        self.uplink = threading.Lock()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: MemoryS3

    def log_message(self, *_: object) -> None:
        """Log nothing."""

    def handle(self) -> None:
        with suppress(ConnectionError):  # the client has timed out
            super().handle()

    @property
    def _key(self) -> str:
        return unquote(urlsplit(self.path).path).removeprefix(f"/{BUCKET}").lstrip("/")

    def _respond(self, status: int, body: bytes = b"") -> None:
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def do_PUT(self) -> None:
        size = int(self.headers["Content-Length"])
        began_s = time.monotonic()
        data = b""
        while piece := self.rfile.read(min(_READ_BYTES, size - len(data))):
            data += piece
            with self.server.uplink:
                time.sleep(len(piece) / self.server.bytes_per_s)
        self.server.uploads.append((self._key, began_s, time.monotonic()))
        if len(data) == size:
            self.server.objects[self._key] = data
            self._respond(200)

    def do_DELETE(self) -> None:
        self.server.objects.pop(self._key, None)
        self._respond(204)

    def do_GET(self) -> None:
        objects = self.server.objects
        if self._key in objects:
            self._respond(200, objects[self._key])
        elif self._key:
            self._respond(404, b"<Error><Code>NoSuchKey</Code></Error>")
        else:
            (prefix,) = parse_qs(urlsplit(self.path).query)["prefix"]
            items = "".join(
                f"<Contents><Key>{escape(key)}</Key><Size>{len(data)}</Size></Contents>"
                for key, data in sorted(objects.items())
                if key.startswith(prefix)
            )
            self._respond(200, f"<ListBucketResult>{items}</ListBucketResult>".encode())

    do_HEAD = do_GET  # noqa: N815


@contextmanager
def memory_s3() -> Iterator[MemoryS3]:
    """Run a server. Meanwhile the AWS variables of this process lead to it and nowhere else."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not (name.startswith("AWS_") or name.lower().endswith("_proxy"))
    }
    with MemoryS3() as server:
        variables = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_EC2_METADATA_DISABLED": "true",
            **dict.fromkeys(("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG"), os.devnull),
        }
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            with patch.dict(os.environ, inherited | variables, clear=True):
                yield server
        finally:
            server.shutdown()
            thread.join()
