"""What no replay can store is kept as a payload, and no topic takes the room of the others."""

from __future__ import annotations

import asyncio
import base64
import json
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import OutcomeUnknown
from iotdb_cluster.coordinator.mqtt.kept_table import KeptTable
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL, features_at
from iotdb_cluster.server.mqtt.ingest import Ingest
from iotdb_cluster.server.mqtt.packets import Publish
from tests.coordinator.mqtt.fleet import T0, Fleet
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

QUOTA = 200_000


def kept_payloads(fleet: Fleet) -> list[bytes]:
    condition = f"user_name = '{fleet.name}' AND sequence LIKE 'payload%'"
    rows = fleet.sql(f'SELECT content FROM "system/mqtt".kept_messages WHERE {condition} ORDER BY time, sequence')
    return [base64.b64decode(content) for (content,) in rows]


def test_unreadable_payloads_are_kept_byte_for_byte_until_they_are_discarded(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    topic, _ = fleet.message()
    payloads = [b'{"a":-', bytes(range(256)) * 100, '{"site":"Köln"}'.encode("latin-1")]
    assert fleet.send(*((topic, payload) for payload in payloads)) == ["dropped"] * 3
    assert fleet.replay() == (0, 3, 0)
    assert kept_payloads(fleet) == payloads
    (row,) = [row for row in fleet.sql("SHOW MQTT REJECTIONS") if row[0] == topic]
    assert (row[2], row[6], row[7]) == (3, r'{"site":"K\xf6ln"}', 3)
    assert row[5].startswith("only the payload is kept: the payload is binary")
    assert fleet.sql(f"DISCARD MQTT MESSAGES FOR USER {fleet.name}") == [(3,)]
    assert kept_payloads(fleet) == []


def test_the_payload_of_bad_lines_outlasts_the_replay_of_the_others(trial: Trial) -> None:
    fleet = Fleet(trial, "lines")
    topic, lines = fleet.message({"a": 1.5, "b": 2.5})
    series = lines.partition(" ")[0]
    payloads = [f"{lines}\n{series} a=oops", f"{series} a=7 {T0 + 1}300000\n{series} a=8 {T0 + 1}600000"]
    assert fleet.send(*((topic, payload) for payload in payloads)) == ["kept", "dropped"]
    fleet.add_field("b")
    assert fleet.replay() == (1, 2, 0)
    assert fleet.rows() == [(1.5, 2.5), (7, None)]
    assert kept_payloads(fleet) == [payload.encode() for payload in payloads]


def test_an_oversized_message_is_kept_unless_its_topic_is_ignored(trial: Trial) -> None:
    fleet = Fleet(trial, "lines")
    name = fleet.name
    fleet.sql(
        f"CREATE MQTT RULE {name} TOPIC '{name}/{{unit}}' INTO {fleet.table} WITH (ignore='{name}/list, {name}/#')"
    )
    sql = SqlSession(trial, 1, name, tables=False)
    ingest = Ingest(SimpleNamespace(clients=sql.service), asyncio.ensure_future)
    levels = "list", "camera/picture", "oven"
    messages = [Publish(1, 1, f"{name}/{level}", level.encode(), defect="it is too large") for level in levels]
    errors = trial.run(ingest.store(sql.session, "client", messages))
    assert [error is None for error in errors] == [True, True, False]
    assert kept_payloads(fleet) == [b"oven"]


def test_a_payload_is_not_acknowledged_until_it_is_kept(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    message = fleet.message()[0], "{"
    with patch.object(KeptTable, "write", side_effect=OutcomeUnknown("no quorum")):
        assert fleet.send(message) == ["unacknowledged"]
    with patch.object(MetaState, "features", features_at(PREVIOUS_LEVEL)):  # its nodes could not read the row
        assert fleet.send(message) == ["dropped"]
    assert fleet.waiting() == []


def test_payloads_take_no_room_from_messages_that_a_replay_can_store(trial: Trial) -> None:
    fates = []
    for junk in 0, 100:
        fleet = Fleet(trial, "rule")
        with patch.object(trial.nodes[1].context.settings, "mqtt_kept_account_bytes_max", QUOTA):
            fleet.send(*((f"{fleet.name}/{number}/x", "{" * 1_000) for number in range(junk)))
            assert 2_000 * len(kept_payloads(fleet)) <= QUOTA / 4
            assert bool(kept_payloads(fleet)) == bool(junk)
            fates.append(fleet.publish(*({"t": time, "b": "x" * 5_000} for time in range(30))))
    assert fates[0] == fates[1]
    assert set(fates[0]) == {"kept", "dropped"}


def test_a_flooding_topic_leaves_room_for_the_others_on_every_start(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")

    def flood(*sites: str) -> list[int]:
        messages = [fleet.message({"t": time, "log": "x" * 1_000}, site=site) for time in range(90) for site in sites]
        fates = fleet.send(*messages, is_bridge=True)
        return [fates[index :: len(sites)].count("kept") for index in range(len(sites))]

    with patch.object(trial.nodes[1].context.settings, "mqtt_kept_account_bytes_max", QUOTA):
        assert 40 < flood("north")[0] < 90
        fleet.replay()  # the node counts again, from the table
        assert flood("north") == [0]
        east, west = flood("east", "west")
        assert abs(east - west) <= 1 < east
        readings = [fleet.message({"t": time, "b": 0.5}, site="south") for time in range(10)]
        assert fleet.send(*readings, is_bridge=True) == ["kept"] * 10
    fleet.add_field("b")
    fleet.replay()
    assert fleet.rows("site, b") == [("south", 0.5)] * 10


@pytest.mark.parametrize("form", ["rule", "lines"])
def test_without_room_a_device_keeps_the_messages_of_which_nothing_is_stored(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    fleet.limit_to_own_device()
    with patch.object(trial.nodes[1].context.settings, "mqtt_kept_account_bytes_max", 1):
        assert fleet.publish({"b": 1.5}) == ["unacknowledged"]
        assert fleet.publish({"a": 1.5, "b": 1.5}) == ["dropped"]
        assert fleet.send((fleet.message()[0], json.dumps({"ts": "never", "a": 1}))) == ["dropped"]


def test_the_messages_of_a_dropped_account_are_replayed_for_a_named_successor(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    assert fleet.publish({"b": 1.5}) == ["kept"]
    fleet.sql(f"DROP USER {fleet.name}")
    fleet.add_field("b")
    fleet.add_user(fleet.name)
    replay = f"REPLAY MQTT MESSAGES FOR USER {fleet.name}"
    assert fleet.sql(replay) == [(0, 1, 0)]  # the new account has no grant yet
    fleet.grant(fleet.name)
    assert fleet.replay() == (0, 1, 0)
    assert fleet.sql(replay) == [(1, 0, 0)]
    assert fleet.rows("b") == [(1.5,)]


def test_doctor_reports_a_payload_without_room_until_its_topic_gets_a_rule() -> None:
    with Trial(1, nodes=1, replication=1, mqtt_kept_account_bytes_max=1) as trial:
        fleet = Fleet(trial, "lines")
        assert fleet.send(("lab", b"\xff"), ("lab", "[high")) == ["dropped"] * 2
        assert [row[2::5] for row in fleet.sql("SHOW MQTT REJECTIONS")] == [(2, 0)]
        assert "2 MQTT messages rejected on the topic" in str(trial.send_command(1, "checkup"))
        fleet.sql(f"CREATE MQTT RULE lab TOPIC 'lab' INTO {fleet.table}")
        assert fleet.sql("SHOW MQTT REJECTIONS") == []
        assert "'lab' was created since then" in str(trial.send_command(1, "checkup"))
