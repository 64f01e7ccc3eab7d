"""Builds MQTT packets and exchanges them over a socket."""

from __future__ import annotations

import json
import socket
import struct
from contextlib import suppress
from typing import Any

from tests.support.write_interfaces import password_of, unique

CLOSED = b""
PINGREQ, PINGRESP, DISCONNECT = b"\xc0\x00", b"\xd0\x00", b"\xe0\x00"


def packet(first: int, body: bytes = b"") -> bytes:
    size, length = len(body), b""
    while size > 127:
        size, digit = divmod(size, 128)
        length += bytes([digit + 128])
    return bytes([first]) + length + bytes([size]) + body


def string(text: str) -> bytes:
    return struct.pack(">H", len(text.encode())) + text.encode()


def connect(
    level: int = 4,
    user: str = "root",
    client_id: str | None = None,
    clean: bool = True,
    keep_alive: int = 0,
    **more: Any,
) -> bytes:
    head = string("MQIsdp" if level == 3 else "MQTT") + bytes([level, more.get("flags", 0xC0 | clean << 1)])
    properties = more.get("properties", b"\0") if level == 5 else b""
    login = string(user) + string(more.get("password", password_of(user)))
    name = string(unique("client") if client_id is None else client_id)
    return packet(0x10, head + struct.pack(">H", keep_alive) + properties + name + login)


def message(device: str, time: Any, value: Any = 1.5, name: str = "v") -> bytes:
    return json.dumps({"device": device, "timestamp": time, "measurements": [name], "values": [value]}).encode()


def publish(
    packet_id: int,
    payload: bytes,
    qos: int = 1,
    topic: str = "t",
    properties: bytes = b"",
    *,
    retain: bool = False,
    resent: bool = False,
) -> bytes:
    first = 0x30 | resent << 3 | qos << 1 | retain
    return packet(first, string(topic) + (struct.pack(">H", packet_id) if qos else b"") + properties + payload)


def ack(first: int, packet_id: int) -> bytes:
    return packet(first, struct.pack(">H", packet_id))


class Link:
    """A raw MQTT connection that starts by sending the packet `first`."""

    def __init__(self, port: int, first: bytes) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), 30)
        self.file = self.socket.makefile("rb")
        self.connack = self.exchange(first)

    def receive(self) -> bytes:
        """Return the next packet, or CLOSED."""
        with suppress(ConnectionResetError):
            head = self.file.read(2)
            return head + self.file.read(head[1]) if head else CLOSED
        return CLOSED

    def exchange(self, data: bytes) -> bytes:
        self.socket.sendall(data)
        return self.receive()

    def acknowledged(self, *payloads: bytes) -> list[int]:
        """Send QoS 1 messages at once, and return the indexes of those that are acknowledged."""
        self.socket.sendall(b"".join(publish(index + 1, payload) for index, payload in enumerate(payloads)))
        indexes: list[int] = []
        while len(indexes) < len(payloads) and (response := self.receive()):
            indexes.append(int.from_bytes(response[2:4]) - 1)
        return indexes

    def close(self) -> None:
        self.file.close()
        self.socket.close()
