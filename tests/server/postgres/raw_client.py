"""A PostgreSQL client that sends and returns single messages. It shares no code with the server."""

import socket
import ssl
import struct
from collections.abc import Sequence

Message = tuple[str, bytes]


def message(kind: str, *fields: str | bytes) -> bytes:
    body = b"".join(field.encode() + b"\0" if isinstance(field, str) else field for field in fields)
    return kind.encode() + struct.pack("!i", len(body) + 4) + body


def _counted(code: str, values: Sequence[int]) -> bytes:
    return struct.pack(f"!H{len(values)}{code}", len(values), *values)


def startup(version: int = 3 << 16, **options: str) -> bytes:
    pairs = {"user": "root", "database": "plant", "TimeZone": "UTC"} | options
    return message("", version.to_bytes(4), *(text for pair in pairs.items() for text in pair), "")


def query(text: str) -> bytes:
    return message("Q", text)


def parse(text: str, name: str = "", oids: Sequence[int] = ()) -> bytes:
    return message("P", name, text, _counted("I", oids))


def bind(
    *values: bytes | None,
    statement: str = "",
    portal: str = "",
    formats: Sequence[int] = (),
    results: Sequence[int] = (),
) -> bytes:
    fields = [b"\xff" * 4 if value is None else len(value).to_bytes(4) + value for value in values]
    count = len(values).to_bytes(2)
    return message("B", portal, statement, _counted("h", formats), count, *fields, _counted("h", results))


def describe(kind: str, name: str = "") -> bytes:
    return message("D", kind + name)


def execute(portal: str = "", rows: int = 0) -> bytes:
    return message("E", portal, rows.to_bytes(4))


SYNC, FLUSH = message("S"), message("H")
TLS_REQUEST = message("", (80877103).to_bytes(4))


def error_fields(body: bytes) -> dict[str, str]:
    return {field[0]: field[1:] for field in body.decode().split("\0") if field}


def states(messages: Sequence[Message]) -> list[str]:
    """Return the SQLSTATE of each error among the messages."""
    return [error_fields(body)["C"] for kind, body in messages if kind == "E"]


class RawClient:
    """A connection to a server on the loopback interface."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), 60)
        self.stream = self.socket.makefile("rb")
        self.key = b""

    def __enter__(self) -> RawClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.stream.close()
        self.socket.close()

    def start_tls(self, context: ssl.SSLContext) -> None:
        self.socket.sendall(TLS_REQUEST)
        assert self.stream.read(1) == b"S"
        self.stream.close()
        self.socket = context.wrap_socket(self.socket, server_hostname="127.0.0.1")
        self.stream = self.socket.makefile("rb")

    def log_in(self, password: str = "root", **options: str) -> RawClient:
        responses = self.exchange(startup(**options) + message("p", password))
        assert responses[-1] == ("Z", b"I"), responses
        self.key = dict(responses)["K"]
        return self

    def exchange(self, data: bytes = b"", until: str = "Z") -> list[Message]:
        """Send bytes, and return the messages up to one whose type is in `until`, or up to the end of the stream."""
        if data:
            self.socket.sendall(data)
        messages = []
        while head := self.stream.read(5):
            messages.append((chr(head[0]), self.stream.read(int.from_bytes(head[1:]) - 4)))
            if messages[-1][0] in until:
                break
        return messages


def cancel(port: int, key: bytes) -> None:
    """Send a cancel request, and wait until the server has handled it."""
    with RawClient(port) as client:
        assert client.exchange(message("", (80877102).to_bytes(4), key)) == []
