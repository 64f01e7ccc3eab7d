"""Devices that share a topic and a clock lose no reading while their rule lacks the tag that tells them apart."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.coordinator.mqtt.shared_tags import GuardedWrite
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL, features_at
from iotdb_cluster.tables.mqtt import overlaps
from tests.coordinator.mqtt.fleet import T0, Fleet, Message
from tests.support.simulated_cluster import Trial


class Mill:
    """Three mills that publish on one topic at three shared times, each with its name under `key`."""

    def __init__(self, trial: Trial, key: str, names: tuple[Any, ...]) -> None:
        self.fleet = fleet = Fleet(trial, "rule")
        fleet.sql(f"DROP MQTT RULE {fleet.name}")
        self.topic = f"{fleet.name}/mills"
        self.readings = [(T0 + step, name, 10 * step + n + 0.5) for step in range(3) for n, name in enumerate(names)]
        self.messages: list[Message] = [
            (self.topic, json.dumps({key: name, "ts": time, "a": value})) for time, name, value in self.readings
        ]
        self._key = key

    def set_rule(self, *, has_tag: bool) -> None:
        options = "time='ts'" + (f", tags='{self._key} AS unit'" if has_tag else "")
        rule = f"MQTT RULE {self.fleet.name} TOPIC '{self.topic}' INTO {self.fleet.table}"
        self.fleet.sql(f"CREATE OR REPLACE {rule} WITH ({options})")
        self.fleet.grant_all()

    def check_repair(self) -> None:
        """Add the tag and replay. The rows that were stored without it must complete the others."""
        assert self.fleet.replay() == (0, 6, 0)
        self.set_rule(has_tag=True)
        assert self.fleet.replay() == (6, 0, 0)
        rows = self.fleet.rows(f'time, unit, "{self._key.lower()}", a')
        names = {str(name): name for _, name, _ in self.readings}
        assert sorted((time, names.get(tag, field), a) for time, tag, field, a in rows) == self.readings


@pytest.mark.parametrize(
    ("key", "names"),
    [("deviceId", ("m1", "m2", "m3")), ("sn", (7, 8, 9)), ("who", ("a", "b", "c")), ("who", (4, 5, 6))],
)
@pytest.mark.parametrize("batch", [1, 2, 9])
def test_live_messages_of_other_devices_wait(trial: Trial, key: str, names: tuple[Any, ...], batch: int) -> None:
    mill = Mill(trial, key, names)
    mill.set_rule(has_tag=False)
    fates = [fate for start in range(0, 9, batch) for fate in mill.fleet.send(*mill.messages[start : start + batch])]
    assert fates == ["stored", "kept", "kept"] * 3
    assert f"add '{key}'" in mill.fleet.waiting()[0][1]
    mill.check_repair()


@pytest.mark.parametrize("channels", [(1, 2), ("1", "2")])
def test_devices_behind_a_gateway_that_differ_only_in_an_integer_wait(trial: Trial, channels: tuple[Any, ...]) -> None:
    fleet = Fleet(trial, "rule")
    fleet.grant_all()
    assert [fleet.publish({"channel": channel, "a": 0.5}) for channel in channels] == [["stored"], ["kept"]]
    assert f"add 'channel' {channels}" in fleet.waiting()[0][1]
    assert fleet.rows("channel, a") == [(1, 0.5)]


def test_the_overwritten_rows_of_a_batch_wait_whatever_their_keys_are_called(trial: Trial) -> None:
    mill = Mill(trial, "who", (1.1, 1.2, 1.3))
    mill.set_rule(has_tag=False)
    assert mill.fleet.send(*mill.messages) == ["kept", "kept", "stored"] * 3
    assert "replaced 'a'" in mill.fleet.waiting()[0][1]
    mill.check_repair()


@pytest.mark.parametrize("key", ["device_id", "who"])
@pytest.mark.parametrize("remembered_bytes", [0, overlaps.GENERATION_BYTES_MAX])
def test_the_rows_of_a_replay_that_meet_each_other_wait(trial: Trial, key: str, remembered_bytes: int) -> None:
    mill = Mill(trial, key, ("m1", "m2", "m3"))
    assert mill.fleet.send(*mill.messages) == ["kept"] * 9
    mill.set_rule(has_tag=False)
    with patch.object(overlaps, "GENERATION_BYTES_MAX", remembered_bytes):
        assert mill.fleet.replay() == (3, 6, 0)
    mill.check_repair()


def test_series_that_differ_in_the_tags_of_their_payload_wait(trial: Trial) -> None:
    mill = Mill(trial, "tags.path", ())
    mill.set_rule(has_tag=False)
    payloads = [{"fields": {"a": a}, "tags": {"path": path}, "ts": T0} for a, path in enumerate(("/", "/home"))]
    assert [mill.fleet.send((mill.topic, json.dumps(payload))) for payload in payloads] == [["stored"], ["kept"]]
    mill.set_rule(has_tag=True)
    assert mill.fleet.replay() == (1, 0, 0)
    assert sorted(mill.fleet.rows('"fields.a", unit')) == [(0, None), (1, "/home")]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Trial]:
    with Trial(1, nodes=3, replication=3) as trial:
        yield trial


@pytest.mark.parametrize(("key", "names"), [("sn", (7, 8, 9)), ("who", ("a", "b", "c")), ("slave", (1, 2, 3))])
def test_devices_that_publish_to_different_nodes_at_once_wait(cluster: Trial, key: str, names: tuple[Any, ...]) -> None:
    mill = Mill(cluster, key, names)
    mill.set_rule(has_tag=False)

    async def publish(start: int) -> list[list[str]]:
        messages = enumerate(mill.messages[start : start + 3], 1)
        return await asyncio.gather(*(mill.fleet.deliver(message, node=node) for node, message in messages))

    for start in 0, 3, 6:
        assert sorted(cluster.run(publish(start))) == [["kept"], ["kept"], ["stored"]]
    assert f"'{key}'" in mill.fleet.waiting()[0][1]
    mill.check_repair()


@pytest.mark.parametrize("time", [0, 0.5])
def test_another_node_takes_copies_additions_and_corrections_of_the_same_device(cluster: Trial, time: float) -> None:
    fleet = Fleet(cluster, "rule")
    fleet.grant_all()
    first = {"t": time, "device": "m1", "a": 1.5}
    assert fleet.publish(first) + fleet.publish(first, node=2) == ["stored"] * 2
    assert fleet.publish({"t": time, "device": "m1", "mode": "eco"}, node=2) == ["stored"]
    stamps = [{"message_id": f"x{number}", "sent": f"2026-03-01T05:00:0{number}Z"} for number in range(2)]
    for node, stamp in enumerate(stamps, 2):
        assert fleet.publish(first | stamp | {"a": node + 0.5}, first | {"t": node}, node=node) == ["stored"] * 2
    assert fleet.publish(first | {"device": "m2", "b": 9}, node=1) == ["kept"]
    assert fleet.publish(first | {"t": 3, "device": "m2"}, first | {"t": 2, "a": 7.5}, node=1) == ["kept", "stored"]
    assert fleet.rows("device, a, b, mode") == [
        ("m1", 3.5, None, "eco"),
        ("m1", 7.5, None, None),
        ("m1", 1.5, None, None),
    ]


def test_a_name_that_the_rule_leaves_out_tells_devices_apart_on_any_node(cluster: Trial) -> None:
    fleet = Fleet(cluster, "rule")
    pattern = f"{fleet.name}/{{site}}/{{unit}}"
    fleet.sql(
        f"CREATE OR REPLACE MQTT RULE {fleet.name} TOPIC '{pattern}' INTO {fleet.table} WITH (time='ts', fields='a')"
    )
    assert fleet.publish({"sn": "p1", "a": 1}) + fleet.publish({"sn": "p1", "a": 1}, node=3) == ["stored"] * 2
    assert fleet.publish({"sn": "p2", "a": 3}, node=2) == ["kept"]
    assert fleet.rows("a") == [(1,)]


def test_rows_that_their_tags_identify_are_not_compared_at_the_leader(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    fleet.grant_all()
    with patch.object(GuardedWrite, "run", side_effect=AssertionError):
        assert fleet.publish({"deviceId": fleet.name, "state": "on", "a": 1}) == ["stored"]
        with patch.object(MetaState, "features", features_at(PREVIOUS_LEVEL)):  # its leaders lack the method
            assert fleet.publish({"t": 1, "deviceId": "m1", "a": 1}) == ["stored"]


def test_a_later_correction_replaces_its_value_unless_it_changes_a_text(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    fleet.grant_all()
    for number, (state, fate) in enumerate((("estimated", "stored"), ("estimated", "stored"), ("measured", "kept"))):
        assert fleet.publish({"device": "m1", "message_id": number, "state": state, "a": number + 0.5}) == [fate]
    assert fleet.rows("state, a") == [("estimated", 1.5)]


@pytest.mark.parametrize(("first", "second"), [("ON", "OFF"), ("false", "True")])
def test_a_switch_that_changes_within_the_same_time_is_no_other_device(cluster: Trial, first: str, second: str) -> None:
    fleet = Fleet(cluster, "rule")
    fleet.grant_all()
    for node, state in (1, first), (1, second), (2, first), (3, second):
        assert fleet.publish({"t": 1, "device": "m1", "state": state, "a": node + 0.5}, node=node) == ["stored"]
    assert fleet.publish({"t": 1, "device": "m2", "state": first, "a": 9}, node=2) == ["kept"]
    assert fleet.rows("device, state, a") == [("m1", second, 3.5)]


@pytest.mark.parametrize("levels", ["+", "#", "{site}/+", "{site}/#", "+/{field}"])
def test_a_rule_whose_topics_would_share_their_series_is_refused(trial: Trial, levels: str) -> None:
    fleet = Fleet(trial, "lines")
    statement = f"CREATE MQTT RULE {fleet.name} TOPIC '{fleet.name}/{levels}' INTO {fleet.table}"
    assert fleet.sql.code(statement) == 701
    fleet.sql(f"{statement} WITH (tags='id AS unit')")
