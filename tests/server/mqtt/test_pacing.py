"""Which MQTT messages wait for others, for how long, and what they then share, on a simulated node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import count, pairwise
from typing import Any

import pytest

from iotdb_cluster.common.budget_accounts import unlimited_account
from iotdb_cluster.runtime.held_writes import held_ns, run_held
from iotdb_cluster.server.mqtt import pacing
from iotdb_cluster.server.mqtt.cluster_records import ClusterRecords
from iotdb_cluster.server.mqtt.connection import MqttConnection
from iotdb_cluster.server.mqtt.ingest import Ingest
from iotdb_cluster.server.mqtt.server import MqttServer
from iotdb_cluster.server.port_threads import NodeLoop
from iotdb_cluster.tables.mqtt.times import ARRIVALS_KEPT_MIN, ArrivalTimes
from tests.coordinator.mqtt.fleet import FORMATS, TABLE_FORMATS, Fleet
from tests.support.mqtt_packets import DISCONNECT, PINGREQ, ack, connect, publish
from tests.support.simulated_cluster import Trial
from tests.support.write_interfaces import unique

WRITE_MS_MAX = 40  # of a message that is not held
PUBACK = ack(0x40, 1)


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as trial:
        yield trial


class Device(asyncio.Transport):
    """A client whose packets reach its connection without a delay."""

    def __init__(self, port: Port) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self._port = port
        self.unit = ""
        self.responses: list[bytes] = []
        self.connection = MqttConnection(port.server)
        self.connection.connection_made(self)

    def write(self, data: Any) -> None:
        self.responses.append(data)

    def is_closing(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0

    def close(self) -> None:
        self.connection.connection_lost(None)

    def send(self, then: bytes = b"", **reading: float) -> None:
        topic, payload = self._port.fleet.message({"t": next(self._port.times), "a": 0.5} | reading, unit=self.unit)
        self.connection.data_received(publish(1, payload.encode(), topic=topic) + then)

    async def wait_ms(self, response: bytes = PUBACK) -> int:
        """Wait for a response, and return how long that took."""
        waited_ms = 0
        while response not in self.responses:
            await asyncio.sleep(0.001)
            waited_ms += 1
        self.responses.remove(response)
        return waited_ms

    async def publish_ms(self, after_ms: int = 0, **reading: float) -> int:
        await asyncio.sleep(after_ms / 1000)
        self.send(**reading)
        return await self.wait_ms()


class Port:
    """An MQTT port of the simulated node."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.times = count(1)
        node = fleet.trial.nodes[1]
        self.clock = node.context.world.clock
        loop = NodeLoop()
        self.server = MqttServer[MqttConnection](
            Ingest(node, loop.run), ClusterRecords(node, loop), 10**6, 100, unlimited_account(), 10**7, lambda _: 100
        )

    async def connect(self, client_id: str | None = None, user: str = "") -> Device:
        device = Device(self)
        device.connection.data_received(connect(4, user or self.fleet.name, client_id, password="secret-1843"))
        await device.wait_ms(b"\x20\x02\0\0")
        return device

    async def device(self, client_id: str | None = None, user: str = "") -> Device:
        """Return a device that has sent its first message."""
        device = await self.connect(client_id, user)
        await device.publish_ms()
        return device

    async def pause(self) -> None:
        """Let a second pass, then another device publish, and return 5 ms after a tick."""
        neighbor = await self.device()
        await neighbor.publish_ms(after_ms=1000)
        await asyncio.sleep((105 - self.clock.wall_ms() % 100) / 1000)

    def log_entries(self) -> int:
        return sum(machine.data.applied for machine in self.fleet.trial.machines(1).values())


@pytest.mark.parametrize("form", FORMATS)
def test_the_messages_of_a_tick_share_one_log_entry(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    users = [unique("device") for _ in range(3)]
    for user in users:
        fleet.add_user(user)
        fleet.grant(user)

    async def scenario() -> None:
        port = Port(fleet)
        devices = {30 * number: await port.device(user=user) for number, user in enumerate(users)}
        await port.pause()
        entries = port.log_entries()
        waits_ms = await asyncio.gather(*(device.publish_ms(ms, a=ms + 1.5) for ms, device in devices.items()))
        assert port.log_entries() == entries + 1
        for sent_ms, wait_ms in zip(devices, waits_ms, strict=True):
            assert 93 <= sent_ms + wait_ms < 95 + WRITE_MS_MAX

    trial.run(scenario())
    assert fleet.rows("a")[-3:] == [(1.5,), (31.5,), (61.5,)]


@pytest.mark.parametrize("form", TABLE_FORMATS)
@pytest.mark.parametrize(("field", "units"), [("a", "xxx"), ("a", "xyz"), ("kept", "xxx")])
def test_held_messages_keep_their_times_of_arrival(trial: Trial, form: str, field: str, units: str) -> None:
    fleet = Fleet(trial, form, is_timed=False)
    fleet.sql(f"GRANT INSERT ON {fleet.table} TO USER {fleet.name} FORCE")

    async def scenario() -> int:
        port = Port(fleet)
        devices = {ms: await port.connect() for ms in (0, 30, 60)}
        for device, unit in zip(devices.values(), units, strict=True):
            device.unit = unit
            await device.publish_ms()
        await port.pause()
        began_ms = port.clock.wall_ms()
        waits_ms = await asyncio.gather(*(each.publish_ms(ms, **{field: ms + 1.5}) for ms, each in devices.items()))
        assert waits_ms[0] > 90
        return began_ms

    began_ms = trial.run(scenario())
    if field == "kept":
        fleet.add_field(field)
        fleet.replay()
    times, values = zip(*fleet.rows(f"time, {field}")[-3:], strict=True)
    assert values == (1.5, 31.5, 61.5)
    assert [later - earlier for earlier, later in pairwise((began_ms, *times))] == pytest.approx([0, 30, 30], abs=10)


def test_a_client_that_sends_one_message_after_another_never_waits(trial: Trial) -> None:
    async def scenario(fleet: Fleet) -> None:
        port = Port(fleet)
        device = await port.connect()
        for gap_ms in 0, 0, 200:  # not even for the first message of a burst
            await port.pause()
            assert max([await device.publish_ms(gap_ms) for _ in range(3)]) < WRITE_MS_MAX

        await port.pause()
        for _ in range(5):
            device = await port.connect("returning")
            assert await device.publish_ms() < WRITE_MS_MAX
            device.connection.data_received(DISCONNECT)

    trial.run(scenario(Fleet(trial, "rule")))


def test_the_only_device_does_not_wait(trial: Trial) -> None:
    async def scenario(fleet: Fleet) -> None:
        device = await Port(fleet).device()
        assert max([await device.publish_ms(after_ms=1000) for _ in range(3)]) < WRITE_MS_MAX

    trial.run(scenario(Fleet(trial, "rule")))


@pytest.mark.parametrize("event", ["message", "ping", "disconnect", "close", "takeover", "stop", "full"])
def test_the_wait_ends_early_and_keeps_the_order(trial: Trial, event: str, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet = Fleet(trial, "rule")
    monkeypatch.setattr(pacing, "HELD_MESSAGES_MAX", 1)

    async def scenario() -> None:
        port = Port(fleet)
        device, other = await port.device("oven"), await port.device()
        await port.pause()
        sent_ms = port.clock.monotonic_ms()
        device.send(t=0, a=1.5)
        await asyncio.sleep(WRITE_MS_MAX / 1000)
        assert not device.responses

        if event in ("message", "takeover"):
            (device if event == "message" else await port.connect("oven")).send(t=0, a=2.5)
        elif event in ("ping", "disconnect"):
            device.connection.data_received(PINGREQ if event == "ping" else DISCONNECT)
        else:
            {"close": device.close, "stop": device.connection.finish, "full": other.send}[event]()
        await device.wait_ms()
        assert port.clock.monotonic_ms() - sent_ms < 90
        await port.server.drain()
        assert not port.server.tasks

    trial.run(scenario())
    assert fleet.rows("a")[0] == (2.5 if event in ("message", "takeover") else 1.5,)


@pytest.mark.parametrize("following", [DISCONNECT, b"\x32"], ids=["disconnect", "part of a message"])
def test_a_message_that_is_followed_by_more_does_not_wait(trial: Trial, following: bytes) -> None:
    async def scenario(fleet: Fleet) -> None:
        port = Port(fleet)
        device = await port.device()
        await port.pause()
        device.send(following)
        assert await device.wait_ms() < WRITE_MS_MAX

    trial.run(scenario(Fleet(trial, "rule")))


def test_a_time_of_arrival_in_the_past_is_not_given_twice() -> None:
    now = 100
    arrivals = ArrivalTimes(lambda: now, age_max=50)
    assert arrivals.assign("oven") == 100
    now = 150
    for device in range(2 * ARRIVALS_KEPT_MIN):
        arrivals.assign(str(device))
    assert arrivals.assign("oven", age=50) == 101


async def test_a_task_that_outlives_a_held_write_is_not_held() -> None:
    async def observe() -> int:
        return held_ns()

    async def write() -> asyncio.Task[int]:
        assert await asyncio.create_task(observe()) == 7
        return asyncio.create_task(observe())

    assert await (await run_held(write(), 7)) == 0
