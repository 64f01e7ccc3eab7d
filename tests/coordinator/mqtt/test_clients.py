"""MQTT sessions and retained messages in simulated clusters."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.mqtt import clients, sessions
from iotdb_cluster.coordinator.mqtt.records import record_key
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL, features_at
from iotdb_cluster.meta.mqtt_records import RecordKind
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.mqtt_clients import RECEIPT_BYTES, MqttClientStore, Resumption, RetainedMessage
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

NONE, HERE, ELSEWHERE = Resumption
DAY_S = 86_400
SWEEP_MS = 1000 * clients.SWEEP_INTERVAL_S + 2_000  # including the proposal of its changes
FLOW = RetainedMessage("state/boiler", b"4.5")
RULE = (
    "CREATE DATABASE plant",
    "CREATE TABLE states (value DOUBLE FIELD)",
    "CREATE MQTT RULE states TOPIC 'state/{field}' INTO plant.states",
)
_login_ids = itertools.count(1)


class Port:
    """Makes the calls of one user's connections to a node's MQTT port."""

    def __init__(self, trial: Trial, node: int, user: str = "root") -> None:
        self._trial = trial
        self._node = node
        self._user = user
        self._logins: dict[str, Session] = {}

    @property
    def store(self) -> MqttClientStore:
        return self._trial.nodes[self._node].coordinator.port.service.handler.mqtt_clients

    async def _login(self) -> Session:
        handler = self._trial.nodes[self._node].coordinator.port.service.handler
        credential = await handler.login(self._user, "root" if self._user == "root" else "secret12", "test:1", "MQTT")
        return Session(next(_login_ids), self._user, "Z", "test", credential=credential)

    async def open(self, client: str, expiry_s: int = DAY_S) -> Resumption:
        login = self._logins[client] = await self._login()
        return await self.store.open_session(login, client, expiry_s)

    def connect(self, client: str, expiry_s: int = DAY_S) -> Any:
        return self._trial.run(self.open(client, expiry_s))

    def disconnect(self, client: str, expiry_s: int = DAY_S) -> None:
        self.store.close_session(self._logins.pop(client), client, expiry_s)

    def remember(self, *messages: RetainedMessage) -> None:
        self.store.remember_retained(self._trial.run(self._login()), messages)

    def repeats(self, *messages: RetainedMessage) -> list[bool]:
        return self.store.find_repeats(self._trial.run(self._login()), messages)


def execute(trial: Trial, *statements: str) -> None:
    for statement in statements:
        SqlSession(trial)(statement)


def counts(trial: Trial) -> list[int]:
    return [len(trial.state().mqtt_records[kind]) for kind in (RecordKind.SESSION, RecordKind.RETAINED)]


@pytest.fixture
def trial() -> Iterator[Trial]:
    with Trial(1, 3) as started:
        yield started


def test_a_session_survives_a_failover_and_a_power_cut(trial: Trial) -> None:
    assert Port(trial, 1).connect("pump") is NONE
    trial.crash(1)
    assert Port(trial, 2).connect("pump") is ELSEWHERE
    trial.restart(1)
    trial.simulation.run_until(2_000)
    trial.restart_all()
    second = Port(trial, 2)
    assert [second.connect(name) for name in ("pump", "fan")] == [HERE, NONE]
    second.disconnect("pump")
    assert Port(trial, 3).connect("pump", 0) is ELSEWHERE
    trial.simulation.run_until(2_000)
    assert Port(trial, 2).connect("pump") is NONE


def test_receipts_reach_every_node_and_end_with_their_session(trial: Trial) -> None:
    def load(node: int, client: str = "pump") -> dict[int, bytes]:
        return trial.run(Port(trial, node).store.load_receipts(login, client))

    def save(node: int, receipts: dict[int, bytes]) -> None:
        trial.run(Port(trial, node).store.save_receipts(login, "pump", receipts))

    login = Session(1, "root", "Z", "test")
    first, second = b"a" * RECEIPT_BYTES, b"b" * RECEIPT_BYTES
    Port(trial, 1).connect("pump")
    with patch.object(MetaState, "features", features_at(PREVIOUS_LEVEL)):
        save(1, {9: first})
    save(1, {1: first, 65_535: second})
    trial.crash(1)
    assert (load(2), load(2, "fan")) == ({1: first, 65_535: second}, {})
    save(2, {1: b""})
    trial.restart(1)
    trial.restart_all()
    assert load(3) == {65_535: second}
    assert len(MetaState.load(trial.state().dump()).mqtt_records.unreleased.keys_of("root", record_key("pump"))) == 1

    Port(trial, 3).connect("pump", 0)
    trial.simulation.run_until(2_000)
    save(2, {2: first})  # it arrives late
    assert not trial.state().mqtt_records


def test_a_new_session_is_refused_unless_it_is_durable(trial: Trial) -> None:
    store = Port(trial, 1).store
    trial.crash(2)
    trial.crash(3)
    for login_id in 1, 2:
        with pytest.raises(CallerError):
            trial.run(store.open_session(Session(login_id, "root", "Z", "test"), "pump", DAY_S), 120_000)


@pytest.mark.slow
def test_10000_clients_need_few_entries_and_invalidate_no_cache(trial: Trial) -> None:
    names = [f"meter{number}" for number in range(10_000)]

    def entries_for(node: int, expected: Resumption) -> int:
        store, before = Port(trial, node).store, trial.state().applied

        async def connect(number: int) -> Resumption:
            await asyncio.sleep(number // 20 / 100)  # within five seconds
            login = Session(next(_login_ids), "root", "Z", "test")
            resumption = await store.open_session(login, names[number], DAY_S)
            store.close_session(login, names[number], DAY_S)
            return resumption

        async def connect_all() -> set[Resumption]:
            return set(await asyncio.gather(*map(connect, range(len(names)))))

        assert trial.run(connect_all()) == {expected}
        trial.simulation.run_until(2_000)
        return trial.state().applied - before

    trial.simulation.run_until(2_000)
    decided = trial.state().decided
    assert entries_for(1, NONE) <= 110
    assert entries_for(1, HERE) == 0
    assert entries_for(2, ELSEWHERE) <= 30
    assert (counts(trial), trial.state().decided) == ([10_000, 0], decided)


def test_a_session_expires_only_after_its_last_connection(trial: Trial) -> None:
    first, second = Port(trial, 1), Port(trial, 2)
    for name in "idle", "connected", "moved":
        first.connect(name, 5)
    first.disconnect("idle", 5)
    first.disconnect("moved", 5)
    assert second.connect("moved", 5) is ELSEWHERE
    trial.simulation.run_until(5_000 + SWEEP_MS)
    assert counts(trial) == [2, 0]
    assert [Port(trial, 3).connect(name, 5) for name in ("idle", "connected", "moved")] == [NONE, ELSEWHERE, ELSEWHERE]
    trial.simulation.run_until(2_000)
    trial.restart_all()
    trial.simulation.run_until(2 * SWEEP_MS)
    assert counts(trial) == [0, 0]


def test_the_sessions_of_a_lost_node_expire_and_connected_ones_are_renewed(
    trial: Trial, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "RENEWAL_MS", SWEEP_MS)
    Port(trial, 1).connect("lost", 1)
    Port(trial, 2).connect("connected", 1)
    trial.lose(1)
    trial.simulation.run_until(4 * SWEEP_MS)
    assert [Port(trial, 3).connect(name) for name in ("lost", "connected")] == [NONE, ELSEWHERE]


def test_records_belong_to_an_account() -> None:
    with Trial(1, 1, replication=1) as trial:
        execute(trial, *RULE, "CREATE USER anna 'secret12'")
        anna, root = Port(trial, 1, "anna"), Port(trial, 1)
        assert [anna.connect("pump"), anna.connect("pump"), root.connect("pump", 0)] == [NONE, HERE, NONE]
        anna.remember(FLOW)
        assert (anna.repeats(FLOW), root.repeats(FLOW)) == ([True], [False])
        execute(trial, "DROP USER anna", "CREATE USER anna 'secret12'")
        trial.simulation.run_until(SWEEP_MS)
        assert counts(trial) == [0, 0]
        assert (anna.connect("pump"), anna.repeats(FLOW)) == (NONE, [False])


def test_retained_messages_are_known_after_a_failover_until_their_table_is_dropped(trial: Trial) -> None:
    execute(trial, *RULE)
    cleared, changed = RetainedMessage("state/tank", b"1"), FLOW._replace(payload=b"5")
    first, second = Port(trial, 1), Port(trial, 2)
    before = trial.state().applied
    for number in range(100):
        first.remember(FLOW._replace(payload=b"%d" % number), cleared)
    first.remember(FLOW, cleared._replace(payload=b""))
    trial.simulation.run_until(1_500)
    assert trial.state().applied - before <= 5
    trial.crash_and_restart(1, 100)
    trial.until_serving()
    assert second.repeats(FLOW, changed, changed, FLOW, cleared) == [True, False, True, False, False]
    execute(trial, "DROP TABLE states", RULE[1])
    assert second.repeats(FLOW) == [False]
    trial.simulation.run_until(SWEEP_MS)
    assert counts(trial) == [0, 0]


def test_a_kept_retained_message_is_known_after_its_repair() -> None:
    with Trial(1, 1, replication=1) as trial:
        port = Port(trial, 1)
        port.remember(FLOW._replace(is_kept=True))
        execute(trial, *RULE)
        trial.simulation.run_until(SWEEP_MS)
        assert port.repeats(FLOW) + port.repeats(FLOW._replace(payload=b"5")) == [True, False]


def test_a_full_restore_carries_sessions_and_retained_messages() -> None:
    with Trial(1, nodes=1, **SETTINGS) as trial:
        execute(trial, *RULE, "CREATE USER anna 'secret12'")
        Port(trial, 1, "anna").remember(FLOW)
        Port(trial, 1).connect("pump")
        assert not run_job(trial, "backup")["failure"]
        backup = dict(files_below(trial.disk(1), "/backup"))
    with target_with(backup) as target:
        assert not run_job(target, "restore")["failure"]
        assert (Port(target, 1).connect("pump"), Port(target, 1, "anna").repeats(FLOW)) == (HERE, [True])
