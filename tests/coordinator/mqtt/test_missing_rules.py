"""JSON on a topic without a rule waits for one."""

from __future__ import annotations

import json
from unittest.mock import patch

import pytest

from tests.coordinator.mqtt.fleet import T0, Fleet
from tests.support.simulated_cluster import Trial


def create_rule(fleet: Fleet, options: str = "", levels: str = "{site}/{unit}") -> None:
    fleet.sql(f"CREATE MQTT RULE {fleet.name} TOPIC '{fleet.name}/{levels}' INTO {fleet.table} {options}")


@pytest.mark.parametrize("is_timed", [True, False])
def test_a_dropped_rule_loses_no_reading(trial: Trial, is_timed: bool) -> None:
    fleet = Fleet(trial, "rule", is_timed=is_timed)
    fleet.sql(f"DROP MQTT RULE {fleet.name}")
    first = T0 if is_timed else trial.nodes[1].context.world.clock.wall_ms()
    messages = fleet.message({"a": 0.5}, {"t": 1, "a": 1.5}), fleet.message({"t": 2, "a": 2.5})
    assert fleet.send(*messages, fleet.message({"a": 9.5}, unit="other")) == ["kept"] * 3
    assert fleet.replay() == (0, 3, 0)

    trial.simulation.run_until(1_000)
    create_rule(fleet, "WITH (time='ts')" if is_timed else "")
    assert fleet.replay() == (2, 1, 0)
    assert fleet.rows(f"a, time BETWEEN {first} AND {first + 100}") == [(0.5, True), (1.5, True), (2.5, True)]


def test_the_devices_of_a_list_share_its_time_of_arrival(trial: Trial) -> None:
    fleet = Fleet(trial, "lines")
    payload = json.dumps({"items": [{"id": "x", "v": 1.5}, {"id": "y", "v": 2.5}]})
    messages = [(f"{fleet.name}/north", each) for each in (payload, "{", "{}")]
    assert fleet.send(*messages, user="root") == ["kept", "dropped", "dropped"]
    create_rule(fleet, "WITH (list='items', tags='items.id')", "{site}")
    assert fleet.replay() == (1, 2, 0)
    assert fleet.sql(f"SELECT count(*), count(DISTINCT time) FROM {fleet.table}") == [(2, 1)]


def test_unwanted_topics_leave_room_for_readings(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    unwanted = "logs", json.dumps({"text": "x" * 4_000})  # counts as about 8,400 bytes
    with patch.object(trial.nodes[1].context.settings, "mqtt_kept_account_bytes_max", 20_000):
        assert fleet.send(unwanted, unwanted, fleet.message({"b": "x" * 2_000})) == ["kept", "dropped", "kept"]
