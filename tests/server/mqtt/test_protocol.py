"""Tests MQTT protocol conformance and acknowledgements with handwritten packets."""

from __future__ import annotations

import asyncio
import json
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.cli.doctor import doctor
from iotdb_cluster.common.budget_accounts import unlimited_account
from iotdb_cluster.common.errors import CallerError, CreationDenied, Status
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, outcome_of
from iotdb_cluster.rpc import transfer_buffers
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.published_messages import PublishedMessages
from iotdb_cluster.rpc.rejected_writes import RejectedWrites
from iotdb_cluster.server.mqtt import packets
from iotdb_cluster.server.mqtt.connection import MqttConnection
from iotdb_cluster.server.mqtt.ingest import Ingest
from iotdb_cluster.server.mqtt.packets import Packet, ProtocolError, Version
from iotdb_cluster.server.mqtt.server import MqttServer
from tests.support import write_interfaces
from tests.support.mqtt_packets import (
    CLOSED,
    DISCONNECT,
    PINGREQ,
    PINGRESP,
    Link,
    ack,
    connect,
    message,
    packet,
    publish,
    string,
)
from tests.support.write_interfaces import Point, Target, rows_of, unique, until

TOO_WIDE = {"measurements": [f"m{number}" for number in range(66_000)], "values": [1] * 66_000}


@pytest.fixture
def link(target: Target) -> Iterator[Callable[..., Link]]:
    """Return a function that opens a connection and sends its first packet."""
    with ExitStack() as stack:
        yield lambda first=None: stack.enter_context(closing(Link(target.mqtt_port, first or connect())))


def count(target: Target, device: str) -> int:
    return len(rows_of(target.admin, f"SELECT v FROM {device}"))


# --- outcomes ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (message("root.forbidden.d", 1), "permission"),
        (message("root.m.x", 10**19), "payload"),
        (message("root.m.x", 2**63), "payload"),
        (b'{"device": "root.m.x", "timestamp": 1e999999999, "measurements": ["v"], "values": [1]}', "payload"),
        (message("root.m..x", 1), "path"),
        (message("root.m.`x", 1), "value"),
        (message("root.m.x", 1, name=""), "value"),
        (message("root.m." + "x." * 300 + "x", 1), "path"),
        (message("root.m.typed", 1, "high"), "value"),
        (message("root.m.x", 1, "\ud800"), "payload"),
        (message("root.m.\ud800", 1), "payload"),
        (message("root.m.typed", 1, 5, "day"), "value"),
        (json.dumps({**json.loads(message("root.m.x", 1)), **TOO_WIDE}).encode(), "payload"),
        (b"\xff\xfe\x00", "payload"),
        (b"[" * 100_000, "payload"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_mqtt_message_does_not_affect_other_messages(
    target: Target, link: Callable[..., Link], bad: bytes, reason: str
) -> None:
    if not rows_of(target.admin, "SHOW TIMESERIES root.m.typed.*"):
        target.run("CREATE ALIGNED TIMESERIES root.m.typed(v DOUBLE, day DATE)")
    device, gateway = f"root.m.{unique('d')}", link(connect(user=target.user("WRITE ON root.m.**")))
    counter = f'iotdb_mqtt_rejections_total{{reason="{reason}"}}'
    before, good = target.metric(counter), [message(device, time) for time in range(20)]
    assert gateway.acknowledged(*good[:10], bad, *good[10:]) == list(range(21))
    assert count(target, device) == 20
    assert target.metric(counter) == before + 1


def test_invalid_row_does_not_affect_other_rows_of_message(target: Target, link: Callable[..., Link]) -> None:
    device = f"root.m.{unique('d')}"
    rows = {
        "device": device,
        "timestamps": [1, "soon", 3],
        "measurements": ["v", "w"],
        "values": [[1, []], [2, 2], [3, 3]],
    }
    assert link().acknowledged(json.dumps([7, rows, json.loads(message(device, 4))]).encode()) == [0]
    assert [row[0] for row in rows_of(target.admin, f"SELECT v FROM {device}")] == [1, 3, 4]


def test_message_lacking_schema_privilege_is_kept_and_others_are_stored(
    target: Target, link: Callable[..., Link]
) -> None:
    device = f"root.m.{unique('d')}"
    target.run(f"CREATE TIMESERIES {device}.v DOUBLE")
    user = target.user("WRITE_DATA ON root.m.**")
    messages = message(device, 1), message(device, 2, name="fresh"), message(device, 3)
    assert link(connect(user=user)).acknowledged(*messages) == [0, 1, 2]
    assert count(target, device) == 2
    assert target.metric("iotdb_mqtt_kept_messages") >= 1
    assert f"please add privilege WRITE_SCHEMA on [{device}.fresh]" in target.cluster.log(1)
    target.run(f"CREATE TIMESERIES {device}.fresh DOUBLE", f"REPLAY MQTT MESSAGES FOR USER {user}")
    assert rows_of(target.admin, f"SELECT fresh FROM {device}") == [(2, 1.5)]


def test_no_acknowledgement_follows_a_message_that_must_be_sent_again(
    target: Target, link: Callable[..., Link]
) -> None:
    before = target.metric('iotdb_mqtt_messages_total{outcome="retryable"}')
    client = link(connect(user=target.user()))
    state = "$SYS/broker/connection/edge/state"  # it needs no grant
    packets = publish(1, b"1", topic=state), publish(2, message("root.m.x", 1)), publish(3, b"1", topic=state)
    assert [client.exchange(b"".join(packets)), client.receive()] == [ack(0x40, 1), CLOSED]
    assert target.metric('iotdb_mqtt_messages_total{outcome="retryable"}') == before + 1
    assert "not stored and not acknowledged" in target.cluster.log(1)


def test_invalid_message_is_acknowledged_even_without_schema_privilege(
    target: Target, link: Callable[..., Link]
) -> None:
    path, template = f"root.{unique('tp')}", unique("template")
    target.run(
        f"CREATE DATABASE {path}", f"SET TTL TO {path}.old 1000", f"CREATE DEVICE TEMPLATE {template} (v DOUBLE)"
    )
    target.run(f"SET DEVICE TEMPLATE {template} TO {path}.t")
    devices = ["root.bad name.d", "root.*.d", f"{path}.t.time", f"{path}.old"]
    messages = [*(message(device, 1) for device in devices), message("root.absent.d", 1, name="time")]
    assert link(connect(user=target.user("WRITE_DATA ON root.**"))).acknowledged(*messages) == list(range(5))
    assert rows_of(target.admin, "SHOW DATABASES root.absent") == []


def test_the_first_valid_message_decides_the_type_of_a_new_series(target: Target, link: Callable[..., Link]) -> None:
    path, template, now = f"root.{unique('tp')}", unique("template"), 4_000_000_000_000
    target.run(f"CREATE DATABASE {path} WITH TTL=3600000", f"CREATE DEVICE TEMPLATE {template} (a DOUBLE)")
    target.run(f"SET DEVICE TEMPLATE {template} TO {path}.t")
    messages = [message(f"{path}.d", 1, True), message(f"{path}.d", now), message(f"{path}.t.d1", now)]
    assert link().acknowledged(*messages, message(f"{path}.t.d2", now, True)) == list(range(4))
    points = [Point(f"{path}.d", now, 1.5), Point(f"{path}.t.d1", now, 1.5)]
    assert target.stored(points) == points


def test_payloads_accepted_by_earlier_releases_are_still_stored(target: Target, link: Callable[..., Link]) -> None:
    path = f"root.{unique('kept')}"
    target.run(f"CREATE ALIGNED TIMESERIES {path}.aligned(v DOUBLE)", f"CREATE TIMESERIES {path}.d.day DATE")
    messages = [
        message(f"{path}.pump-1", 1, name="flow rate"),
        message(f"{path}.aligned", 1, name="added"),
        message(f"{path}.d", 1, 20240131, "day"),
        message(f"{path}.d", 1, "null", "word"),
        message(f"{path}.d", 1, float("inf"), "ratio"),
        message(f"{path}.d.ratio", 1),
        message(f"{path}.d", 1_700_000_000_000_000),
        message(f"{path}.d", 1700000000000.0),
    ]
    assert link().acknowledged(*messages) == list(range(len(messages)))
    points = [
        Point(f"{path}.`pump-1`", 1, 1.5, "`flow rate`"),
        Point(f"{path}.aligned", 1, 1.5, "added"),
        Point(f"{path}.d", 1, 20240131, "day"),
        Point(f"{path}.d", 1, "null", "word"),
        Point(f"{path}.d", 1, float("inf"), "ratio"),
        Point(f"{path}.d.ratio", 1, 1.5),
        Point(f"{path}.d", 1_700_000_000_000_000, 1.5),
        Point(f"{path}.d", 1_700_000_000_000, 1.5),
    ]
    assert target.stored(points) == points


def test_newline_in_logged_value_is_escaped(target: Target, link: Callable[..., Link]) -> None:
    device = f"root.m.{unique('d')}"
    assert link().acknowledged(message(device, 1), message(device, 2, "x\nFORGED")) == [0, 1]
    assert "x\\nFORGED" in target.cluster.log(1)


def test_line_protocol_is_stored_in_the_database_of_the_topic(target: Target, link: Callable[..., Link]) -> None:
    def reasons(sender: Link, topic: str, *payloads: bytes) -> list[bytes]:
        sender.socket.sendall(b"".join(publish(1, payload, 1, topic, b"\0") for payload in payloads))
        return [sender.receive()[4:] for _ in payloads]

    database, device, gateway = unique("site"), f"root.m.{unique('d')}", link(connect(5))
    overwrites = [b"m,id=a v=%d 1700000000" % value for value in range(5)]
    others = b"m,id=b v=7 1700000000001000000\nm v=", message(device, 1), b"m,id=c v=8 1700000000002"
    assert reasons(gateway, f"/{database}/hall", *overwrites, *others) == [b""] * 5 + [b"\x99", b"", b""]
    assert reasons(gateway, database, *[b"untimed v=1"] * 5) == [b""] * 5
    assert reasons(gateway, "/", b"m v=1") == [b"\x99"]
    assert reasons(link(connect(5, target.user("WRITE ON root.m.**"))), database, b"m,id=a v=9 1700000000") == [b"\x87"]
    with closing(write_interfaces.connect(target.port, tables=True)) as session:
        rows = rows_of(session, f"SELECT time, v FROM {database}.m ORDER BY id")
        assert rows == [(1_700_000_000_000, 4), (1_700_000_000_001, 7), (1_700_000_000_002, 8)]
        assert rows_of(session, f"SELECT count(*) FROM {database}.untimed") == [(5,)]
    assert count(target, device) == 1


def test_doctor_and_the_log_name_timestamps_in_the_wrong_unit(target: Target, link: Callable[..., Link]) -> None:
    device = f"root.{unique('future')}.d"
    assert link().acknowledged(message(device, 1_700_000_000 * 10**9)) == [0]
    assert count(target, device) == 1
    report = CliRunner().invoke(doctor, ["-p", str(target.cluster.member(1).nodetool_port), "--json"]).output
    findings = [finding for finding in json.loads(report)["findings"] if device in finding["what"]]
    advice, problem = sorted(findings, key=lambda finding: finding["wrong"])
    assert (advice["wrong"], problem["wrong"]) == (False, True)
    assert "dated in the future" in advice["what"]
    assert until(lambda: "timestamps after the year 2286" in target.cluster.log(1))


def test_qos_0_messages_are_stored_after_the_client_has_gone(target: Target) -> None:
    device = f"root.m.{unique('d')}"
    for time in range(20):
        with socket.create_connection(("127.0.0.1", target.mqtt_port)) as sender:
            sender.sendall(connect(client_id="same") + publish(0, message(device, time), 0) + DISCONNECT * (time % 2))
    assert until(lambda: count(target, device) == 20)


def clients_with(insert_published: Callable[..., Any]) -> SimpleNamespace:
    return SimpleNamespace(
        handler=SimpleNamespace(insert_published=insert_published, mqtt_rule=lambda _: None, is_restoring=False),
        track_call=lambda _method, _session, work: work,
        report_unexpected=lambda error, _: repr(error),
        published=PublishedMessages(lambda: 0),
        rejected_writes=RejectedWrites(lambda: 0),
    )


async def test_denied_row_of_a_bridge_does_not_hide_one_that_must_be_sent_again() -> None:
    async def insert_published(*_: object) -> None:
        parts = CreationDenied("denied"), CallerError(Status.NO_LEADER, "no leader")
        raise CallerError(Status.MULTIPLE_ERROR, "", parts)

    ingest = Ingest(SimpleNamespace(clients=clients_with(insert_published)), asyncio.ensure_future)
    payload = b"[%b, %b]" % (message("root.a.d", 1), message("root.b.d", 1))
    messages = [packets.Publish(1, 1, "t", payload)]
    (error,) = await ingest.store(Session(1, "root", "Z", ""), "id", messages, is_bridge=True)
    assert outcome_of(error) is WriteOutcome.RETRYABLE


async def test_an_unexpected_failure_is_not_acknowledged_and_spares_the_other_messages() -> None:
    stored: list[int] = []

    async def insert_published(_: Session, rows: list[Any]) -> None:
        if any(row.time == 3 for row in rows):
            raise ZeroDivisionError
        stored.extend(row.time for row in rows)

    clients = clients_with(insert_published)
    ingest = Ingest(SimpleNamespace(clients=clients), asyncio.ensure_future)
    messages = [packets.Publish(0, 0, "t", message("root.a.d", time)) for time in range(6)]
    errors = await ingest.store(Session(1, "root", "Z", ""), "id", messages)
    assert [outcome_of(error) for error in errors] == [
        WriteOutcome.UNKNOWN if time == 3 else WriteOutcome.STORED for time in range(6)
    ]
    assert stored == [0, 1, 2, 4, 5]
    assert [(kind.interface, kind.requests) for kind in clients.rejected_writes.kinds()] == [("MQTT", 1)]


# --- connecting -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("first", "response"),
    [
        (connect(password="wrong"), b"\x20\x02\x00\x05"),
        (connect(3, password="wrong"), b"\x20\x02\x00\x05"),
        (connect(5, password="wrong"), b"\x20\x1c\x00\x86\x19\x1f\x00\x16Authentication failed."),
        (connect(5, password="wrong", properties=b"\x05\x27\0\0\0\x1d"), b"\x20\x03\x00\x86\x00"),  # its size limit
        (connect(6), b"\x20\x02\x00\x01"),
        (connect(client_id="", clean=False), b"\x20\x02\x00\x02"),
        (connect(3, client_id=""), b"\x20\x02\x00\x02"),
        (connect(5, properties=b"\x04\x15\x00\x01x"), b"\x20\x03\x00\x8c\x00"),
        (connect(5, properties=b"\x02\x7f\x00"), b"\x20\x03\x00\x81\x00"),
        (connect(flags=0xC3), CLOSED),
        (connect(flags=0xE2), CLOSED),
        (connect(client_id="a\0"), CLOSED),
        (PINGREQ, CLOSED),
        (b"GET / HTTP/1.1\r\n" * 9, CLOSED),
    ],
    ids=lambda _: "",
)
def test_a_refused_connection_gets_the_proper_connack(
    target: Target, link: Callable[..., Link], first: bytes, response: bytes
) -> None:
    device = f"root.m.{unique('d')}"
    refused = link(first + publish(1, message(device, 1)))
    assert (refused.connack, refused.receive()) == (response, CLOSED)
    assert count(target, device) == 0


async def test_a_login_without_a_quorum_is_unavailable_not_unauthorized() -> None:
    async def login(*_: object) -> None:
        raise CallerError(Status.CONSISTENCY_FAILURE, "no quorum")

    refusals = []
    ingest = SimpleNamespace(login=login, clock=None, record_refusal=lambda *details: refusals.append(details[1:4]))
    server = MqttServer(ingest, None, 1_000, 10, unlimited_account(), 10_000, lambda _: 10)
    async with await asyncio.get_running_loop().create_server(lambda: MqttConnection(server), "127.0.0.1") as listener:
        reader, writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
        writer.write(connect())
        assert await reader.read() == b"\x20\x02\x00\x03"
        assert refusals == [("other", "no quorum", "root")]
        writer.close()
        await writer.wait_closed()


async def test_an_oversized_message_that_keeps_arriving_is_not_stalled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer_buffers, "STALL_S", 0)  # the transfer that advanced least recently is closed
    ingest = MagicMock(login=AsyncMock(return_value=MagicMock()))
    server = MqttServer(ingest, AsyncMock(), 1_000, 10, unlimited_account(), 50_000, lambda _: 10)
    addresses = {"peername": ("127.0.0.1", 1)}
    slow, stalled = MqttConnection(server), Mock()
    slow.connection_made(Mock(get_extra_info=addresses.get, get_write_buffer_size=lambda: 0))
    slow.evict = Mock()

    async def send(data: bytes) -> None:
        slow.data_received(data)
        await asyncio.sleep(0.01)

    await send(connect())
    await send(publish(1, bytes(400_000))[:200_000])
    assert server.buffers.used_bytes == packets.OVERSIZED_START_BYTES
    server.buffers.update(stalled, 20_000, "stalled")

    await send(b" ")
    server.buffers.update(Mock(), 20_000, "third")
    slow.connection_lost(None)
    await asyncio.wait(list(server.tasks))
    assert (slow.evict.called, stalled.evict.called) == (False, True)


def test_mqtt_5_assigns_a_client_id_and_announces_the_packet_size(link: Callable[..., Link]) -> None:
    connack = link(connect(5, client_id="")).connack
    assert connack[2:4] == b"\0\0"
    assert connack[5:10] == b"\x27" + struct.pack(">I", 1024 * 1024)
    assert connack[10] == 0x12
    assert connack[13:].startswith(b"iotdb-")


@pytest.mark.parametrize(("level", "goodbye"), [(3, CLOSED), (4, CLOSED), (5, b"\xe0\x02\x8e\x00")])
def test_a_client_id_replaces_its_older_connection(
    target: Target, link: Callable[..., Link], level: int, goodbye: bytes
) -> None:
    name = unique("client")
    first = link(connect(level, client_id=name))
    stranger, second = link(connect(user=target.user(), client_id=name)), link(connect(level, client_id=name))
    assert first.receive() == goodbye
    assert second.exchange(PINGREQ) == stranger.exchange(PINGREQ) == PINGRESP


def test_keep_alive_ends_a_connection_that_stops_within_a_packet(link: Callable[..., Link]) -> None:
    idle, stalled = link(connect(keep_alive=1)), link(connect(keep_alive=1))
    assert stalled.exchange(publish(1, message("root.m.d", 1))[:20]) == idle.receive() == CLOSED


# --- publishing -------------------------------------------------------------------------------------------------------


def test_qos_2_continues_after_a_reconnect(target: Target, link: Callable[..., Link]) -> None:
    name, device = unique("client"), f"root.m.{unique('d')}"
    first = link(connect(client_id=name, clean=False))
    assert (first.connack, first.exchange(publish(1, message(device, 1), 2))) == (b"\x20\x02\x00\x00", ack(0x50, 1))
    target.run(f"DELETE FROM {device}.v")
    second = link(connect(client_id=name, clean=False))
    assert second.connack == b"\x20\x02\x01\x00"
    assert second.exchange(publish(1, message(device, 1), 2)) == ack(0x50, 1)
    assert count(target, device) == 0  # a duplicate is not delivered again
    assert second.exchange(publish(1, message(device, 2), 2)) == ack(0x50, 1)
    assert count(target, device) == 1  # a different message with the same id is delivered
    assert [second.exchange(ack(0x62, packet_id)) for packet_id in (1, 9)] == [ack(0x70, 1), ack(0x70, 9)]
    assert link(connect(client_id=name)).connack == b"\x20\x02\x00\x00"


def test_pubcomp_is_sent_only_after_write_is_stored(target: Target, link: Callable[..., Link]) -> None:
    device, sender = f"root.m.{unique('d')}", link()
    assert sender.exchange(publish(1, message(device, 1), 2) + ack(0x62, 1)) == ack(0x50, 1)
    assert sender.receive() == ack(0x70, 1)
    assert count(target, device) == 1


def test_mqtt_5_reports_rejections(target: Target, link: Callable[..., Link]) -> None:
    device = f"root.m.{unique('d')}"
    target.run(f"CREATE TIMESERIES {device}.v DOUBLE")  # the sender may not create the database
    sender = link(connect(5, target.user("WRITE ON root.m.**")))
    properties = b"\x09\x01\x01\x26\x00\x01k\x00\x01v"
    payloads = [message(device, 1), b"not JSON", message("root.forbidden.d", 1)]
    responses = [sender.exchange(publish(7, payload, properties=properties)) for payload in payloads]
    assert responses == [ack(0x40, 7), b"\x40\x03\x00\x07\x99", b"\x40\x03\x00\x07\x87"]


@pytest.mark.parametrize("level", [4, 5])
@pytest.mark.parametrize("qos", [0, 1, 2])
def test_a_message_that_cannot_be_read_is_rejected_and_blocks_nothing(
    target: Target, link: Callable[..., Link], level: int, qos: int
) -> None:
    device = f"root.m.{unique('d')}"
    sender = link(connect(level))
    none = b"\0" * (level == 5)
    hidden = publish(9, message(device, 999), properties=none)  # a skipped payload must not be read as packets
    bad = [
        *(publish(7, hidden * (size // len(hidden)), qos, "camera", none) for size in (1_050_000, 5_000_000)),
        publish(7, bytes(1_200_000), qos, "t" * 65_535, none),
        *(publish(7, message(device, 999), qos, topic, none) for topic in ("", "a/#", "+", "a\0")),
        publish(7, b"1", qos, "?", none).replace(b"?", b"\xfc"),
        *(publish(7, b"1", qos, f"p{len(each)}", each) for each in (b"\3\x23\0\1", b"\2\x7f\0") if level == 5),
    ]
    counter = 'iotdb_mqtt_rejections_total{reason="payload"}'
    before = target.metric(counter)
    for time, data in enumerate(bad):
        first, second = (publish(1, message(device, 2 * time + step), properties=none) for step in (0, 1))
        assert sender.exchange(first + data[:time]) == ack(0x40, 1)
        sender.socket.sendall(data[time:] + second)
        if qos:
            assert sender.receive() == packet(0x30 + 16 * qos, b"\0\7" + b"\x99" * (level == 5))
        assert sender.receive() == ack(0x40, 1)
        if (qos, level) == (2, 4):
            assert sender.exchange(ack(0x62, 7)) == ack(0x70, 7)
    assert count(target, device) == 2 * len(bad)
    assert target.metric(counter) == before + len(bad)


@pytest.mark.parametrize(
    "invalid",
    [
        connect(),
        publish(0, b"{}"),
        packet(0x36, string("t") + b"\0\2"),
        packet(0x38, string("t")),
        packet(0x32, b"\0\2t"),
        ack(0x60, 1),
        ack(0x40, 1),
        packet(0x82, b"\0\1"),
        packet(0xC0, b"x"),
        packet(0xF0),
        b"\x30\xff\xff\xff\xff\x01",
        b"\x82\xff\xff\xff\x7f",
    ],
    ids=lambda _: "",
)
def test_a_protocol_violation_closes_the_connection_after_the_earlier_messages(
    target: Target, link: Callable[..., Link], invalid: bytes
) -> None:
    device, sender = f"root.m.{unique('d')}", link()
    assert sender.exchange(publish(1, message(device, 1)) + invalid + publish(3, message(device, 3))) == ack(0x40, 1)
    assert sender.receive() == CLOSED
    assert count(target, device) == 1


@pytest.mark.parametrize(
    ("level", "suback", "unsuback"),
    [(3, b"\1\0", b""), (4, b"\1\0", b""), (5, b"\0\1\0", b"\0\0")],
)
def test_subscribe_and_unsubscribe_get_version_specific_acks(
    link: Callable[..., Link], level: int, suback: bytes, unsuback: bytes
) -> None:
    sender, head = link(connect(level)), b"\0\5" + b"\0" * (level == 5)
    assert sender.exchange(packet(0x82, head + string("a/#") + b"\1" + string("b") + b"\0")) == packet(
        0x90, b"\0\5" + suback
    )
    assert sender.exchange(packet(0xA2, head + string("b"))) == packet(0xB0, b"\0\5" + unsuback)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.sampled_from(list(Version)), st.integers(0, 15), st.integers(0, 40), st.binary(max_size=30))
def test_any_packet_body_is_decoded_or_refused(version: Version, flags: int, kept: int, noise: bytes) -> None:
    body = connect(version, client_id="x")[2:][:kept] + noise
    for read in (
        packets.read_connect,
        packets.read_publish,
        packets.read_release,
        packets.read_disconnect,
        packets.acknowledge_subscription,
    ):
        try:
            decoded = read(Packet(8, flags, body), version)
            assert decoded is not None or read is packets.read_disconnect  # its Session Expiry Interval is optional
        except ProtocolError as error:
            assert packets.disconnect(Version.V5, error.reason)[2] >= 0x80  # noqa: PT017 - either result is right
