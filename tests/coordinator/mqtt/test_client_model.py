"""The records of MQTT clients against models of docs/design/mqtt-sessions.md, and the timing of their proposals."""

import asyncio
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError, OutcomeUnknown
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.mqtt import records
from iotdb_cluster.coordinator.mqtt.clients import MqttClients
from iotdb_cluster.meta.mqtt_records import MqttRecords, RecordKind
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.mqtt_clients import Resumption, RetainedMessage
from tests.support.stub_nodes import StubCluster, StubNode, simulate, sleep_ms

NONE, HERE, ELSEWHERE = Resumption


def login(number: int = 0) -> Session:
    return Session(number, "anna", "Z", "test")


class Ports(StubCluster):
    """The client stores of two nodes. Node 1 leads a meta group that commits in 10 ms. Topics name their tables."""

    def __init__(self, rate: int = 0) -> None:
        self.passwords = {"anna": "scrypt$$$1"}
        self.tables: dict[str, Any] = {}
        self.records = MqttRecords()
        rules = {topic: SimpleNamespace(database="plant", table=topic) for topic in "ab"}
        state = SimpleNamespace(
            auth=SimpleNamespace(administrator="root", password_of=self.passwords.get),
            tables=SimpleNamespace(get=lambda _, name: self.tables.get(name), all_tables=self.tables.values),
            mqtt_rules=SimpleNamespace(topics=SimpleNamespace(match=rules.get)),
            nodes=[SimpleNamespace(id=number, registered=number < 3) for number in (1, 2, 3)],
            mqtt_records=self.records,
            decided=1,
        )
        super().__init__(state, rate)
        self.stores: dict[int, MqttClients] = {}
        self.proposals_ms: list[int] = []
        self.has_quorum = True
        self.restart(1)
        self.restart(2)

    def restart(self, number: int) -> None:
        node = StubNode(self, number)
        node.meta.propose = self.propose
        self.stores[number] = MqttClients(node)
        node.tasks.start(self.stores[number].loops["MQTT sessions"]())

    async def propose(self, command: Any, _: Any) -> None:
        self.proposals_ms.append(self.monotonic_ms() - self.skipped_ms)
        await sleep_ms(10)
        if not self.has_quorum:
            raise OutcomeUnknown("no quorum")
        self.records.apply(command.changes, self.state.auth)

    async def sweep(self, node: int) -> None:
        await self.nodes[node].runner.jobs["mqtt_records"].run_round()


@dataclass
class SessionModel:
    """The session of one client. `written_ms` is None without a record, and `closed_ms` after a restart."""

    node: int = 0
    expiry_s: int = 0
    written_ms: int | None = None
    closed_ms: int | None = None
    logins: list[int] = field(default_factory=list)

    def has_expired(self, now_ms: int) -> bool:
        return not self.logins and self.closed_ms is not None and now_ms - self.closed_ms >= 1000 * self.expiry_s

    def resumption(self, node: int, now_ms: int) -> Resumption:
        if node == self.node and self.logins:
            return HERE
        if self.written_ms is None or (node == self.node and self.has_expired(now_ms)):
            return NONE
        return HERE if node == self.node else ELSEWHERE

    def use(self, node: int, expiry_s: int, now_ms: int) -> None:
        is_due = self.written_ms is None or now_ms - self.written_ms >= DAY_MS / 2
        if is_due or (node, expiry_s) != (self.node, self.expiry_s):
            self.node, self.expiry_s, self.written_ms = node, expiry_s, now_ms if expiry_s else None

    def sweep(self, node: int, now_ms: int) -> None:
        if node == self.node and self.logins:
            self.use(node, self.expiry_s, now_ms)
        elif self.written_ms is not None and node in (1, self.node):
            if node == self.node and self.closed_ms is None:
                self.closed_ms = now_ms
            if now_ms - self.written_ms > 1000 * self.expiry_s + DAY_MS or self.resumption(node, now_ms) is NONE:
                self.written_ms = None

    @property
    def record(self) -> Any:
        return self.written_ms and (self.node, self.expiry_s, self.written_ms)


async def run_sessions(rng: Random) -> None:
    ports, model = Ports(), SessionModel()
    for step in range(800):
        written_ms, period_ms = model.written_ms or 0, 1000 * model.expiry_s
        edges = [0, 0, (model.closed_ms or 0) + period_ms] * 2 + [
            written_ms + DAY_MS // 2,
            written_ms + period_ms + DAY_MS,
        ]
        now_ms = ports.skipped_ms = max(ports.skipped_ms, rng.choice(edges) + rng.randint(-1, 1))
        node, expiry_s = rng.choice([1, 2, model.node or 1]), rng.choice([0, 5, 5, 5, 9, 9])
        before = model.record
        ports.proposals_ms.clear()
        action = rng.choice(["open", "open", "close", "close", "sweep", "sweep", "sweep", "restart"])
        if action == "open":
            assert await ports.stores[node].open_session(login(step), "pump", expiry_s) is model.resumption(
                node, now_ms
            )
            assert bool(ports.proposals_ms) == bool(expiry_s and not before), "only a new session waits"
            await sleep_ms(1_100)
            while model.logins and (node != model.node or not expiry_s):
                ports.stores[model.node].close_session(login(model.logins.pop()), "pump", rng.choice([0, 7]))
            model.use(node, expiry_s, now_ms)
            model.logins += [step] * bool(expiry_s)
        elif action == "close" and model.logins:
            rng.shuffle(model.logins)
            ports.stores[model.node].close_session(login(model.logins.pop()), "pump", expiry_s)
            model.closed_ms = now_ms
            if before and not model.logins and expiry_s != model.expiry_s:
                model.use(model.node, expiry_s, now_ms)
        elif action == "close":
            ports.stores[node].close_session(login(step), "pump", expiry_s)
        elif action == "sweep":
            ports.stores[node].forget_user("bert")
            await ports.sweep(node)
            model.sweep(node, now_ms)
        else:
            ports.restart(node)
            if node == model.node:
                model.logins, model.closed_ms = [], None
        await sleep_ms(1_100)
        assert (bool(ports.records), len(ports.proposals_ms)) == (bool(model.record), model.record != before), step


async def run_retained(rng: Random) -> None:
    ports = Ports()
    latest: dict[str, tuple[bytes, Any]] = {}  # the payload, and the table that has received it

    def draw() -> RetainedMessage:
        return RetainedMessage(rng.choice("abc"), rng.choice([b"", b"1", b"1", b"2"]))

    for step in range(1, 200):
        node, message = rng.randint(1, 2), draw()._replace(is_kept=rng.random() < 0.2)
        before = latest.copy()
        ports.proposals_ms.clear()
        if rng.random() < 0.3:
            ports.state.decided += 1
            if not ports.tables.pop(name := rng.choice("ab"), None):
                ports.tables[name] = SimpleNamespace(id=step)
        ports.stores[node].remember_retained(login(), [message])
        latest[message.topic] = message.payload, "any" if message.is_kept else ports.tables.get(message.topic)
        await ports.sweep(node)
        existing = "any", None, *ports.tables.values()
        latest = {topic: pair for topic, pair in latest.items() if pair[0] and (node != 1 or pair[1] in existing)}
        for reader in node, 3 - node:
            topic, payload, _ = probe = draw()
            is_repeat = latest.get(topic) in ((payload, "any"), (payload, ports.tables.get(topic)))
            assert ports.stores[reader].find_repeats(login(), [probe, probe]) == [is_repeat, True]
            await sleep_ms(600)
        assert (len(ports.records[RecordKind.RETAINED]), len(ports.proposals_ms)) == (len(latest), latest != before)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("history", [run_sessions, run_retained])
def test_records_follow_their_model(history: Any, seed: int) -> None:
    simulate(history(Random(seed)))


@pytest.mark.parametrize("late_change", ["expiry", "renewal", "clean connection"])
def test_a_late_change_does_not_take_a_session_from_its_new_node(late_change: str) -> None:
    async def scenario() -> None:
        ports = Ports()
        await ports.stores[1].open_session(login(), "pump", 5)
        ports.skipped_ms += DAY_MS // 2
        if late_change != "renewal":
            ports.stores[1].close_session(login(), "pump", 5)
        ports.skipped_ms += 5_000
        await (ports.stores[1].open_session(login(), "pump", 0) if "clean" in late_change else ports.sweep(1))
        ports.skipped_ms += 1
        await ports.stores[2].open_session(login(), "pump", 5)
        await sleep_ms(100)
        if late_change != "expiry":
            await sleep_ms(1_000)
            await ports.sweep(2)
            await sleep_ms(1_000)
        assert await ports.stores[1].open_session(login(), "pump", 5) is ELSEWHERE

    simulate(scenario())


@pytest.mark.parametrize(
    ("events", "proposals_ms"),
    [
        ({0: "retain", 5: "retain", 500: "retain", 2_500: "retain"}, [0, 1_010, 2_500]),
        ({0: "open", 20: "open", 40: "retain"}, [0, 20, 1_030]),
        ({0: "open", 5: "open", 20: "open", 80: "open"}, [0, 60, 120]),
        ({0: "retain", 5: "quorum", 20: "quorum"}, [0, 1_060]),
        ({0: "retain", 20: "retain", 30: "stop"}, [0, 30]),
    ],
)
def test_changes_share_proposals_unless_one_client_waits(events: dict[int, str], proposals_ms: list[int]) -> None:
    async def act(ports: Ports, at_ms: int, event: str) -> None:
        await sleep_ms(at_ms)
        if event == "retain":
            ports.stores[1].remember_retained(login(), [RetainedMessage("a", b"%d" % at_ms)])
        elif event == "open":
            await ports.stores[1].open_session(login(), str(at_ms), 5)
        elif event == "stop":
            await ports.stores[1].prepare_stop(sleep_ms(0))
        else:
            ports.has_quorum ^= True

    async def scenario() -> None:
        ports = Ports(rate=1)
        await asyncio.gather(sleep_ms(5_000), *(act(ports, *event) for event in events.items()))
        assert ports.proposals_ms == proposals_ms

    simulate(scenario())


def test_pending_changes_are_limited_and_belong_to_their_account() -> None:
    async def scenario() -> None:
        ports = Ports()
        store = ports.stores[1]
        ports.has_quorum = False
        for payload in b"1", b"2":
            messages = [RetainedMessage(topic, payload) for topic in "abc"]
            store.remember_retained(login(), messages)
            assert store.find_repeats(login(), messages) == [True, True, False]
        with pytest.raises(CallerError):
            await store.open_session(login(), "pump", 5)
        with patch.dict(ports.passwords, anna="scrypt$$$2"):
            assert not any(store.find_repeats(login(), messages))
        ports.has_quorum = True
        for sessions in 1, 0:  # the refused client does not count as connected
            await sleep_ms(2_000)
            assert [len(ports.records[kind]) for kind in RecordKind] == [sessions, 2, 0]
            ports.skipped_ms += 5_000
            await ports.sweep(1)

    with patch.multiple(records, PENDING_MAX=2, CHANGES_PER_COMMAND=2):
        simulate(scenario())


@pytest.mark.parametrize(
    ("draining_ms", "stop_ms", "has_quorum"), [(0, 170, False), (420, 510, True), (10**5, 22_010, True)]
)
def test_a_stopping_node_waits_for_the_last_writes_of_another(
    draining_ms: int, stop_ms: int, has_quorum: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        ports = Ports(rate=1)
        ports.has_quorum = has_quorum
        ports.stores[1].remember_retained(login(), [RetainedMessage("a", b"1")])
        if draining_ms:
            ports.nodes[2].tasks.start(ports.stores[2].prepare_stop(sleep_ms(draining_ms)))
        await ports.stores[1].prepare_stop(sleep_ms(0))
        assert ports.monotonic_ms() - ports.skipped_ms == stop_ms
        assert bool(ports.records) == has_quorum != ("are not recorded" in caplog.text)

    simulate(scenario())
