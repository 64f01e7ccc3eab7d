"""The packets and the port of simulated MQTT devices."""

from __future__ import annotations

import socket

from iotdb_cluster.cli.local_cluster.loopback import LoopbackNode

RECONNECT_S = 1  # without jitter, as in the Paho clients, so that the devices of a dead node return together
RESPONSE_S_MAX = 60
CONNACK = b"\x20\x02\x00\x00"


def packet(first_byte: int, body: bytes) -> bytes:
    """Encode a packet of less than 16 KiB."""
    high, low = divmod(len(body), 128)
    return bytes([first_byte, low | 128, high] if high else [first_byte, low]) + body


def string(text: str) -> bytes:
    return len(text).to_bytes(2) + text.encode()


def configure_mqtt_port(member: LoopbackNode, holder: socket.socket) -> int:
    """Give a node a free MQTT port. `holder` keeps outgoing connections from taking it while the node is down."""
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    port: int = holder.getsockname()[1]
    member.conf.mkdir(parents=True)
    (member.conf / "iotdb-engine.properties").write_text(f"mqtt_port={port}\n")
    return port
