"""Numbered readings from a persistent Paho client and through Mosquitto survive the failures of real nodes."""

from __future__ import annotations

import itertools
import json
import os
import queue
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import paho.mqtt.client as paho
import pytest

from iotdb_cluster.server.mqtt.replays import IDLE_S
from tests.support import mqtt_packets as mqtt
from tests.support.mosquitto import Broker, broker_with_bridge
from tests.support.processes import Processes
from tests.support.write_interfaces import PASSWORD, connect, reserved_port, rows_of, until

pytestmark = pytest.mark.slow

T0 = 1_700_000_000_000
WAIT_S = 90
USER = "plant"
SETUP = (
    f"CREATE USER {USER} '{PASSWORD}'",
    "CREATE DATABASE plant",
    f"GRANT INSERT, CREATE ON DATABASE plant TO USER {USER}",
    *(f"CREATE TABLE plant.{name} (sender STRING TAG, n INT64 FIELD)" for name in ("timed", "untimed")),
    "CREATE TABLE plant.states (sensor STRING TAG, value DOUBLE FIELD)",
    "CREATE MQTT RULE timed TOPIC 'timed/{sender}' INTO plant.timed WITH (time='ts')",
    "CREATE MQTT RULE untimed TOPIC 'untimed/{sender}' INTO plant.untimed",
    "CREATE MQTT RULE states TOPIC 'state/{sensor}' INTO plant.states",
)


def messages_of(sender: str, number: int) -> list[tuple[str, bytes]]:
    """Return a reading with its time, and the same one without."""
    timed, untimed = {"ts": T0 + number, "n": number}, {"n": number}
    return [(f"timed/{sender}", json.dumps(timed).encode()), (f"untimed/{sender}", json.dumps(untimed).encode())]


class Device:
    """A Paho client with a persistent session that tries the nodes in turn. One thread makes all calls to it."""

    name = "direct"

    def __init__(self, ports: Sequence[int]) -> None:
        self.sessions_present: list[bool] = []
        self._ports = itertools.cycle(ports)
        self._outbox: queue.SimpleQueue[tuple[str, bytes]] = queue.SimpleQueue()
        self._is_closed = threading.Event()
        self._client = paho.Client(paho.CallbackAPIVersion.VERSION2, "meter", clean_session=False)
        self._client.username_pw_set(USER, PASSWORD)
        self._client.on_connect = self._on_connect
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _on_connect(self, _client: Any, _data: Any, flags: Any, reason: Any, _properties: Any) -> None:
        if not reason.is_failure:
            self.sessions_present.append(flags.session_present)

    def _run(self) -> None:
        while not self._is_closed.wait(0.3):
            with suppress(ConnectionError):  # the node is down
                self._client.connect("127.0.0.1", next(self._ports), keepalive=3)
                while not self._is_closed.is_set() and self._client.loop(0.05) == paho.MQTT_ERR_SUCCESS:
                    while self._client.is_connected() and not self._outbox.empty():
                        self._client.publish(*self._outbox.get(), qos=1)

    def send(self, numbers: range) -> None:
        for number in numbers:
            for message in messages_of(self.name, number):
                self._outbox.put(message)

    def close(self) -> None:
        self._is_closed.set()
        self._thread.join()
        self._client.disconnect()


class Sensors:
    """Devices that publish to a broker with QoS 0, as ESPHome and Zigbee2MQTT do."""

    name = "bridged"

    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self._link = mqtt.Link(broker.port, mqtt.connect())

    def send(self, numbers: range) -> None:
        messages = [message for number in numbers for message in messages_of(self.name, number)]
        self._send(b"".join(mqtt.publish(0, payload, 0, topic) for topic, payload in messages))

    def retain(self, sensor: str) -> None:
        self._send(mqtt.publish(0, b"4.5", 0, f"state/{sensor}", retain=True))

    def _send(self, packets: bytes) -> None:
        assert self._link.exchange(packets + mqtt.PINGREQ) == mqtt.PINGRESP

    def close(self) -> None:
        self._link.close()


class Plant:
    """A cluster whose nodes all have an MQTT port, and the senders of its readings."""

    def __init__(self, cluster: Processes, ports: list[int]) -> None:
        self.cluster = cluster
        self.ports = ports
        self.senders: list[Device | Sensors] = []
        self.sent = 0
        self.reader = 1  # the node for queries

    def query(self, *statements: str) -> list[tuple[Any, ...]]:
        """Run statements on a node that runs, and return the rows of a final SELECT."""
        with closing(connect(self.cluster.ports[self.reader - 1], tables=True)) as session:
            if statements[-1].startswith("SELECT"):
                return rows_of(session, statements[-1])
            for statement in statements:
                session.execute(statement)
        return []

    def send(self, count: int) -> None:
        for sender in self.senders:
            sender.send(range(self.sent, self.sent + count))
        self.sent += count

    def wait_until_stored(self, count: int) -> None:
        def has_all() -> bool:
            time.sleep(0.2)
            counts = self.query("SELECT count(DISTINCT n) FROM plant.untimed GROUP BY sender")
            return len(counts) == len(self.senders) and min(counts)[0] >= count

        assert until(has_all, WAIT_S), self.cluster.tails()

    def refusals(self) -> int:
        """Return the number of senders that a node has refused because of read-only mode."""
        logs = "".join(self.cluster.log(member.number) for member in self.cluster.members)
        return sum(f"not acknowledged (topic 'timed/{sender.name}'" in logs for sender in self.senders)

    def restart(self, number: int) -> None:
        self.cluster.kill(number)
        self.cluster.launch(number)
        self.cluster.wait()

    def run_through_outages(self, count: int) -> None:
        """Send `count` readings from each sender: a fifth each during read-only mode and a hang, more around a kill."""
        step = count // 5
        self.send(step)
        self.wait_until_stored(self.sent)

        self.query("SET SYSTEM TO READONLY")
        self.send(step)
        assert until(lambda: self.refusals() == len(self.senders), WAIT_S)
        self.query("SET SYSTEM TO RUNNING")
        self.wait_until_stored(self.sent)

        hung = self.node_of(self.senders[-1])
        os.kill(self.cluster.pids[hung - 1], signal.SIGSTOP)
        try:
            self.send(step)
            self.wait_while_hung(hung)
        finally:
            self.restart(hung)
        self.wait_until_stored(self.sent)

        self.send(2 * step)
        self.wait_until_stored(self.sent - 2 * step + 1)
        for member in self.cluster.members:
            self.cluster.kill(member.number)
        self.cluster.launch(*(member.number for member in self.cluster.members))
        self.cluster.wait()
        self.wait_until_stored(self.sent)

    def node_of(self, sender: Device | Sensors) -> int:
        """Return the number of the node to which a bridge is connected, or that of the only node."""
        if isinstance(sender, Device):
            return 1
        attempts = [line for line in sender.broker.log.read_text().splitlines() if "Connecting bridge" in line]
        return self.ports.index(int(attempts[-1].rpartition(":")[2].rstrip(")"))) + 1

    def wait_while_hung(self, number: int) -> None:
        """Wait until the senders have moved on to other nodes, or have filled the only node's socket."""
        if len(self.ports) == 1:
            time.sleep(1)
            return
        self.reader = 1 + number % len(self.ports)
        self.wait_until_stored(self.sent)

    def check_readings(self, bridge_window: int = 20) -> None:
        for sender in self.senders:
            rows = self.query(f"SELECT time, n FROM plant.timed WHERE sender = '{sender.name}' ORDER BY time")
            assert rows == [(T0 + number, number) for number in range(self.sent)]
            copies = Counter(self.query(f"SELECT n FROM plant.untimed WHERE sender = '{sender.name}'"))
            assert sorted(copies) == [(number,) for number in range(self.sent)]
            window = bridge_window if isinstance(sender, Sensors) else 20
            assert copies.total() <= self.sent + 3 * window  # each outage repeats at most the messages in flight


@contextmanager
def plant_with(nodes: int, directory: Path) -> Iterator[Plant]:
    with ExitStack() as stack:
        ports = [stack.enter_context(reserved_port()) for _ in range(nodes)]
        cluster = Processes(directory / "cluster", nodes)
        for member, port in zip(cluster.members, ports, strict=True):
            member.conf.mkdir(parents=True)
            (member.conf / "iotdb-engine.properties").write_text(f"enable_mqtt_service=true\nmqtt_port={port}\n")
        plant = Plant(stack.enter_context(cluster), ports)
        plant.query(*SETUP)
        yield plant


def assert_session_was_kept(device: Device) -> None:
    """Paho for Python resends its messages in any case, but other clients discard them without Session Present."""
    first, *later = device.sessions_present
    assert (first, set(later)) == (False, {True})


def test_a_persistent_client_loses_no_reading(tmp_path: Path) -> None:
    with plant_with(1, tmp_path) as plant, closing(Device(plant.ports)) as device:
        plant.senders = [device]
        plant.run_through_outages(500)
        plant.check_readings()
        assert_session_was_kept(device)


def test_stopping_all_nodes_stores_the_qos_0_messages_that_one_has_received(tmp_path: Path) -> None:
    burst = b"".join(mqtt.publish(0, b'{"n": %d}' % number, 0, "untimed/burst") for number in range(3_000))
    with plant_with(3, tmp_path) as plant:
        with closing(mqtt.Link(plant.ports[0], mqtt.connect())) as link:
            link.socket.sendall(burst)
            plant.cluster.stop()
        plant.cluster.launch(1, 2, 3)
        plant.cluster.wait()
        assert plant.query("SELECT n FROM plant.untimed ORDER BY time") == [(number,) for number in range(3_000)]
    assert plant.cluster.complaints() == []


@pytest.mark.parametrize("nodes", [1, 3])
def test_each_of_5000_readings_is_stored_directly_and_through_mosquitto(tmp_path: Path, nodes: int) -> None:
    window = 20 if nodes == 1 else 1_000  # Mosquitto's default, and the manual's value
    with (
        plant_with(nodes, tmp_path) as plant,
        broker_with_bridge(plant.ports, USER, tmp_path, f"max_inflight_messages {window}") as broker,
        closing(Sensors(broker)) as sensors,
        closing(Device(plant.ports)) as device,
    ):

        def states() -> list[tuple[Any, ...]]:
            return plant.query("SELECT count(*) FROM plant.states GROUP BY sensor ORDER BY sensor")

        sensors.retain("dead")
        sensors.retain("steady")
        assert until(lambda: states() == [(1,), (1,)])
        plant.senders = [device, sensors]
        plant.run_through_outages(5_000)
        plant.check_readings(window)
        assert_session_was_kept(device)

        time.sleep(2 * IDLE_S)  # the replays have arrived, and their period is over
        assert broker.connections() > 3
        assert states() == [(1,), (1,)]
        sensors.retain("steady")
        assert until(lambda: states() == [(1,), (2,)])
