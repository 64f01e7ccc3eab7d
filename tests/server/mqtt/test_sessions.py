"""Sessions, copies, replays of retained messages and backlogs on a real node, with handwritten packets."""

from __future__ import annotations

import struct
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from iotdb_cluster.server.mqtt import copies, replays, sessions
from iotdb_cluster.server.mqtt.packets import Publish, Reason
from iotdb_cluster.server.mqtt.pings import EarlyPings
from tests.coordinator.write.table_interfaces import run
from tests.support import write_interfaces
from tests.support.mqtt_packets import (
    CLOSED,
    DISCONNECT,
    PINGREQ,
    PINGRESP,
    Link,
    ack,
    connect,
    packet,
    publish,
    string,
)
from tests.support.processes import Processes
from tests.support.write_interfaces import Target, reserved_port, rows_of, unique

BRIDGE_LEVEL = 0x84
PUBACK, PUBREC = 0x40, 0x50


@pytest.fixture
def link(target: Target) -> Iterator[Callable[[bytes], Link]]:
    with ExitStack() as stack:
        yield lambda first: stack.enter_context(closing(Link(target.mqtt_port, first)))


def create_rule(target: Target) -> str:
    """Create a table and a rule without a time, and return their name, which is also the topic."""
    name = unique("t")
    run(target, "CREATE DATABASE IF NOT EXISTS plant", f"CREATE TABLE plant.{name} (value DOUBLE FIELD, n INT32 FIELD)")
    run(target, f"CREATE MQTT RULE {name} TOPIC '{name}' INTO plant.{name}")
    return name


@pytest.fixture
def topic(target: Target) -> str:
    return create_rule(target)


def values(port: int, table: str) -> list[float]:
    with closing(write_interfaces.connect(port, tables=True)) as session:
        return [value for (value,) in rows_of(session, f"SELECT value FROM plant.{table} ORDER BY time")]


def expiry(seconds: int) -> bytes:
    return b"\x05\x11" + struct.pack(">I", seconds)


# --- sessions ---------------------------------------------------------------------------------------------------------


def test_mqtt_5_chooses_when_its_session_expires(link: Callable[[bytes], Link]) -> None:
    name = unique("client")

    def is_present(seconds: int, goodbye: bytes = DISCONNECT) -> bool:
        client = link(connect(5, client_id=name, clean=False, properties=expiry(seconds)))
        assert client.exchange(goodbye) == CLOSED
        return bool(client.connack[2])

    assert not is_present(0)
    assert not is_present(1, packet(0xE0, b"\0" + expiry(600)))
    time.sleep(1.1)
    assert is_present(1)
    time.sleep(1.1)
    assert not is_present(600)
    assert is_present(600, packet(0xE0, b"\0" + expiry(0)))
    assert not is_present(0)


def test_an_endless_session_is_shortened_and_a_late_expiry_is_refused(link: Callable[[bytes], Link]) -> None:
    assert expiry(30 * 86_400)[1:] in link(connect(5, properties=expiry(2**32 - 1))).connack
    assert link(connect(5)).exchange(packet(0xE0, b"\0" + expiry(5))) == b"\xe0\x02\x82\x00"


def test_a_client_may_subscribe_with_an_identifier_before_it_publishes(
    target: Target, link: Callable[[bytes], Link], topic: str
) -> None:
    client = link(connect(5))
    subscribe = packet(0x82, b"\0\1" + b"\x03\x0b\x80\x01" + string("commands/#") + b"\x2e")
    assert client.exchange(subscribe) == packet(0x90, b"\0\1\0\2")
    assert client.exchange(publish(2, b"1", 1, topic, b"\0")) == ack(PUBACK, 2)
    assert client.exchange(packet(0xE0, b"\0\x06\x1f" + string("bye"))) == CLOSED
    assert values(target.port, topic) == [1]


# --- QoS 1 ------------------------------------------------------------------------------------------------------------


def test_copies_that_arrive_while_the_node_waits_are_stored_once(
    target: Target, link: Callable[[bytes], Link], topic: str
) -> None:
    client = link(connect())
    # The node stores a hundred messages at a time, so the last copies are read long after their original's PUBACK.
    sent = [(1, False), (1, True), *((n, False) for n in range(2, 301)), (1, True), (150, True), (1, True)]
    client.socket.sendall(b"".join(publish(n, b"%d" % n, 1, topic, resent=is_resent) for n, is_resent in sent))
    assert [client.receive() for _ in sent] == [ack(PUBACK, n) for n, _ in sent]
    assert values(target.port, topic) == list(range(1, 301))


def test_a_message_that_is_no_copy_is_stored(target: Target, link: Callable[[bytes], Link], topic: str) -> None:
    client = link(connect())
    sent = [(1, 7, True), (1, 7, False), (2, 7, True), (1, 8, True), (1, 7, True)]
    client.socket.sendall(b"".join(publish(n, b"%d" % value, 1, topic, resent=flag) for n, value, flag in sent))
    assert [client.receive() for _ in sent] == [ack(PUBACK, n) for n, _, _ in sent]
    assert client.exchange(publish(1, b"7", 1, topic, resent=True)) == ack(PUBACK, 1)  # sent after PUBACK
    assert values(target.port, topic) == [7, 7, 7, 8, 7, 7]


def test_a_copy_gets_the_outcome_of_its_original(target: Target, link: Callable[[bytes], Link], topic: str) -> None:
    client = link(connect(5))
    message = 1, b'{"value": 7, "n": 1e30}', 1, topic, b"\0"
    client.socket.sendall(publish(*message) + publish(*message, resent=True))
    assert [client.receive(), client.receive()] == [packet(PUBACK, b"\0\1\x99")] * 2
    assert values(target.port, topic) == [7]


def test_only_a_packet_that_began_before_puback_is_a_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copies, "ORIGINALS_MAX", 2)
    acknowledged = copies.AcknowledgedMessages()
    messages = [Publish(1, number, "t", b"7", is_resent=True) for number in (1, 2, 3)]
    for message in messages:
        acknowledged.add(message, Reason.SUCCESS, 100 * message.packet_id)
    assert [acknowledged.outcome_of(message, 150) for message in messages] == [None, Reason.SUCCESS, None]
    acknowledged.forget_before(100)
    assert [number in acknowledged for number in (1, 2)] == [False, True]


# --- QoS 2 ------------------------------------------------------------------------------------------------------------


def test_many_unreleased_messages_are_recognized_after_a_reconnect(
    target: Target, link: Callable[[bytes], Link], topic: str
) -> None:
    login, numbers = connect(clean=False), range(1, 301)
    for is_resent in False, True:
        client = link(login)
        client.socket.sendall(b"".join(publish(n, b"%d" % n, 2, topic, resent=is_resent) for n in numbers))
        assert [client.receive() for _ in numbers] == [ack(PUBREC, n) for n in numbers]
    assert values(target.port, topic) == list(numbers)


def test_two_copies_in_one_read_are_stored_once(target: Target, link: Callable[[bytes], Link], topic: str) -> None:
    client = link(connect())
    assert client.exchange(publish(1, b"7", 2, topic) + publish(1, b"7", 2, topic, resent=True)) == ack(PUBREC, 1)
    assert client.receive() == ack(PUBREC, 1)
    assert values(target.port, topic) == [7]


@pytest.mark.parametrize(("level", "response"), [(4, ack(PUBREC, 1)), (5, packet(PUBREC, b"\0\1\x99"))])
def test_a_partly_rejected_message_is_stored_once(
    target: Target, link: Callable[[bytes], Link], topic: str, level: int, response: bytes
) -> None:
    client = link(connect(level))
    message = 1, b'{"value": 7, "n": 1e30}', 2, topic, b"\0" * (level == 5)
    assert [client.exchange(publish(*message, resent=is_resent)) for is_resent in (False, True)] == [response] * 2
    assert values(target.port, topic) == [7]
    if level == 4:
        assert client.exchange(ack(0x62, 1)) == ack(0x70, 1)
    assert client.exchange(publish(*message)) == response  # the packet id is free again, so this is a new message
    assert values(target.port, topic) == [7, 7]


def test_unreleased_messages_beyond_the_guarantee_share_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "UNRELEASED_SHARED_MAX", 50)
    messages = [Publish(2, number, "t", b"") for number in range(1, 201)]
    port = sessions.MqttSessions[None]()

    def remembered(state: sessions.MqttSessionState[None]) -> int:
        for message in messages:
            state.unreleased.add(message, Reason.SUCCESS, expects_release=True)
        return sum(state.unreleased.outcome_of(message) is not None for message in messages)

    first, second, third = (port.attach("account", name, None) for name in "abc")
    assert (remembered(first), remembered(second)) == (150, 100)
    port.detach(first, persists=False)
    assert remembered(third) == 150


# --- retained messages ------------------------------------------------------------------------------------------------


def test_only_the_replays_of_a_bridge_are_skipped(target: Target, link: Callable[[bytes], Link], topic: str) -> None:
    def send(client: Link, *messages: tuple[bytes, bool]) -> None:
        client.socket.sendall(b"".join(publish(1, payload, 1, topic, retain=retain) for payload, retain in messages))
        assert [client.receive() for _ in messages] == [ack(PUBACK, 1)] * len(messages)

    def connected_bridge(*messages: tuple[bytes, bool]) -> Link:
        """Send the messages together with CONNECT, so that no delay of this test can end the period of replays."""
        queue = b"".join(publish(1, payload, 1, topic, retain=retain) for payload, retain in messages)
        client = link(connect(BRIDGE_LEVEL) + queue)
        assert [client.receive() for _ in messages] == [ack(PUBACK, 1)] * len(messages)
        return client

    before = target.metric("iotdb_mqtt_replays_total")
    connected_bridge((b"1", True), (b"1", True), (b"2", False))
    bridge = connected_bridge((b"1", True), (b"1", False), (b"3", True), (b"3", True), (b"1", True))
    assert values(target.port, topic) == [1, 2, 1, 3, 1]
    assert target.metric("iotdb_mqtt_replays_total") == before + 3
    time.sleep(replays.IDLE_S + 0.5)
    send(bridge, (b"1", True))
    send(link(connect()), (b"1", True))
    assert values(target.port, topic) == [1, 2, 1, 3, 1, 1, 1]


@pytest.mark.parametrize("round_trip_s", [0.001, 0.6])
@pytest.mark.parametrize("batch", [1, 20])
def test_a_long_queue_is_within_the_period_of_replays(round_trip_s: float, batch: int) -> None:
    period = replays.ReplayPeriod()
    period.add_wait(round_trip_s)
    for _ in range(50_000 // batch):
        period.add_messages(batch)
        period.add_wait(round_trip_s * batch / 20)
    assert not period.is_over


@pytest.mark.parametrize(("batch", "interval_s"), [(1, 5), (1, 0.005), (20, 0.1)])
def test_live_traffic_ends_the_period_of_replays(batch: int, interval_s: float) -> None:
    period = replays.ReplayPeriod()
    period.add_wait(0.001)
    for _ in range(max(1, int(2 / interval_s))):
        period.add_messages(batch)
        period.add_wait(interval_s)
    assert period.is_over


# --- backlogs ---------------------------------------------------------------------------------------------------------


def test_a_ping_overtakes_a_burst_and_is_answered_once(link: Callable[[bytes], Link], topic: str) -> None:
    client, count = link(connect()), 1_500  # one device's times of arrival take a millisecond each
    client.socket.sendall(b"".join(publish(1, b"1", 1, topic) for _ in range(count)) + PINGREQ)
    responses = [client.receive() for _ in range(count + 1)]
    assert responses.index(PINGRESP) < count - 200
    assert client.exchange(PINGREQ + DISCONNECT) == PINGRESP
    assert client.receive() == CLOSED


def test_a_paused_connection_gets_responses_to_the_pings_that_it_cannot_read() -> None:
    pings, buffer = EarlyPings(), bytearray(publish(1, b"1"))
    assert [pings.take_due(buffer, 0, now_s, blind_s=5) for now_s in (0, 4, 5, 9, 10)] == [0, 0, 1, 0, 1]
    assert not pings.is_answered()


def test_qos_0_messages_behind_a_failed_write_are_counted(
    target: Target, link: Callable[[bytes], Link], topic: str
) -> None:
    counter = 'iotdb_mqtt_messages_total{outcome="retryable"}'
    before = target.metric(counter)
    target.run("SET SYSTEM TO READONLY")
    try:
        assert link(connect() + publish(0, b"1", 0, topic) * 250).receive() == CLOSED
    finally:
        target.run("SET SYSTEM TO RUNNING")
    assert target.metric(counter) == before + 250


@pytest.mark.slow
def test_a_normal_stop_stores_what_has_arrived_and_the_latest_retained_message(tmp_path: Path) -> None:
    with reserved_port() as port, Processes(tmp_path, nodes=1, enable_mqtt_service="true", mqtt_port=port) as cluster:
        target = Target(cluster, port)
        with closing(target.admin):
            topic = create_rule(target)
        padding = b" " * 1_000  # more than the connection buffers, so that some is still in the socket
        burst = b"".join(publish(0, b"%d%b" % (n, padding), 0, topic, retain=True) for n in range(2_000))
        with closing(Link(port, connect(BRIDGE_LEVEL))) as bridge:
            bridge.socket.sendall(burst)
            cluster.stop()
        cluster.launch(1)
        cluster.wait()
        with closing(
            Link(port, connect(BRIDGE_LEVEL) + publish(1, b"1999" + padding, 1, topic, retain=True))
        ) as bridge:
            assert bridge.receive() == ack(PUBACK, 1)
        assert values(cluster.ports[0], topic) == list(range(2_000))
    assert cluster.complaints() == []
