"""Points published by a stock MQTT client, with users' passwords and privileges."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from typing import Any

import paho.mqtt.client as mqtt
import pytest

from iotdb_cluster.cli.client.connection import RemoteResultSet, ServerConnection
from iotdb_cluster.server.mqtt.payloads import read_points
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

WAIT_S = 20
MESSAGE_BYTES_MAX = 4_000


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    """Reserve a port for the node's MQTT listener."""
    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


@pytest.fixture(scope="module")
def node(port: int, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    keys = {"enable_mqtt_service": "true", "mqtt_port": port, "mqtt_max_message_size": MESSAGE_BYTES_MAX}
    with Processes(tmp_path_factory.mktemp("mqtt"), nodes=1, **keys) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def admin(node: Processes) -> Iterator[ServerConnection]:
    connection = ServerConnection("127.0.0.1", node.ports[0])
    connection.open("root", "root", "UTC")
    yield connection
    connection.close()


class Device:
    """A blocking wrapper around the paho MQTT client."""

    def __init__(self, port: int, user: str = "root", password: str = "root", protocol: int = mqtt.MQTTv311) -> None:
        self.connected, self.gone, self.subscribed = (threading.Event() for _ in range(3))
        self.reason: Any = None
        self.client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, protocol=protocol)
        self.client.username_pw_set(user, password)
        self.client.on_connect = lambda _, __, ___, reason, ____: self._record(self.connected, reason)
        self.client.on_subscribe = lambda _, __, ___, reasons, ____: self._record(self.subscribed, reasons[0])
        self.client.on_disconnect = lambda *_: self.gone.set()
        self.client.connect("127.0.0.1", port, keepalive=30)
        self.client.loop_start()
        assert self.connected.wait(WAIT_S)

    def _record(self, event: threading.Event, reason: Any) -> None:
        self.reason = reason
        event.set()

    def __enter__(self) -> Device:
        return self

    def __exit__(self, *_: object) -> None:
        self.client.disconnect()
        self.client.loop_stop()
        del self.client  # paho closes its wake-up sockets only when the client is freed, and the callbacks form a cycle

    def publish(self, payload: Any, qos: int = 1) -> None:
        """Publish a message and wait for its acknowledgement."""
        delivery = self.client.publish(
            "anything", payload if isinstance(payload, str) else json.dumps(payload), qos=qos
        )
        delivery.wait_for_publish(WAIT_S)
        assert delivery.is_published()


def test_points_published_by_paho_client_are_stored(node: Processes, port: int, admin: ServerConnection) -> None:
    with Device(port) as device:
        point = {
            "device": "root.mq.d1",
            "timestamp": 1,
            "measurements": ["t", "on", "name"],
            "values": [1.5, True, "'a'"],
        }
        device.publish(point, qos=1)
        rows = {
            "device": "root.mq.d1",
            "timestamps": [2, 3],
            "measurements": ["t", "name"],
            "values": [[2.5, "b"], [3, None]],
        }
        device.publish([rows, {**point, "device": "root.mq.d2"}], qos=2)
        device.publish("no JSON")  # acknowledged, because a retry could not succeed
        device.publish({**point, "timestamp": 4, "values": [4]}, qos=0)
        for time in range(5, 205):
            device.client.publish("many", json.dumps({**point, "timestamp": time}), qos=1)
        device.publish({**point, "timestamp": 205})
        device.client.subscribe("anything")
        assert device.subscribed.wait(WAIT_S)
        assert not device.reason.is_failure
    assert rows_of(admin, "SELECT t, on, name FROM root.mq.d1 WHERE time < 5") == [
        (1, 1.5, True, b"'a'"), (2, 2.5, None, b"b"), (3, 3.0, None, None),
    ]  # fmt: skip
    assert rows_of(admin, "SELECT count(t) FROM root.mq.*") == [(204, 1)]
    assert "1 of this kind so far): the payload is not JSON" in node.log(1)


@pytest.mark.parametrize("protocol", [mqtt.MQTTv31, mqtt.MQTTv311, mqtt.MQTTv5])
def test_publishing_works_in_every_mqtt_version_and_qos(port: int, admin: ServerConnection, protocol: int) -> None:
    path = f"root.versions.v{int(protocol)}"
    with Device(port, protocol=protocol) as device:
        for qos in range(3):
            device.publish({"device": path, "timestamp": qos, "measurements": ["x"], "values": [1.5]}, qos)
    assert rows_of(admin, f"SELECT x FROM {path}") == [(0, 1.5), (1, 1.5), (2, 1.5)]


def rows_of(connection: ServerConnection, text: str) -> list[tuple[Any, ...]]:
    result = connection.execute(text)
    assert isinstance(result, RemoteResultSet), result
    cells = [list(zip(*(column.cells.tolist() for column in page.columns), strict=True)) for page in result.pages()]
    return [row for page in cells for row in page]


def test_mqtt_enforces_password_privileges_and_message_size(
    node: Processes, port: int, admin: ServerConnection
) -> None:
    admin.execute("CREATE USER meter 'm3ter'")
    admin.execute("GRANT USER meter PRIVILEGES 'INSERT_TIMESERIES', 'CREATE_TIMESERIES' ON root.mq.own")
    point = {"timestamp": 1, "measurements": ["x"], "values": [1]}
    with Device(port, "meter", "wrong") as stranger:
        assert stranger.reason.is_failure
    with Device(port, "meter", "m3ter") as meter:
        assert not meter.reason.is_failure
        meter.publish({"device": "root.mq.other", **point})
        meter.publish({"device": "root.mq.own", **point})
        meter.client.publish("long", "x" * (MESSAGE_BYTES_MAX + 100), qos=0)
        meter.publish({"device": "root.mq.own", **point})
        assert not meter.gone.is_set()
    devices = [row[0] for row in rows_of(admin, "SHOW DEVICES")]
    assert b"root.mq.own" in devices
    assert b"root.mq.other" not in devices
    assert "please add privilege WRITE_DATA on [root.mq.other.x]" in node.log(1)


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        ("{", "is not JSON"),
        ("[1]", "is not an object"),
        ('{"device": "d", "timestamp": 1, "measurements": ["x"], "values": [1]}', '"device" must be a path'),
        ('{"device": "root.d", "timestamp": 1, "measurements": [], "values": []}', "must be a list of names"),
        ('{"device": "root.d", "timestamp": 1, "measurements": ["x"], "values": [1, 2]}', "one value for each of 1"),
        ('{"device": "root.d", "measurements": ["x"], "values": [1]}', "is not a timestamp"),
        ('{"device": "root.d", "timestamps": [1], "measurements": ["x"], "values": []}', "lists of the same length"),
        ('{"device": "root.d", "timestamp": 1, "measurements": ["x"], "values": [[1]]}', "must be a number, a string"),
    ],
)
def test_invalid_mqtt_payload_error_explains_cause(payload: str, reason: str) -> None:
    points = read_points(payload.encode())
    assert points.rows == []
    assert points.error is not None
    assert reason in points.error.message
