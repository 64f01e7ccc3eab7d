"""Unusual messages neither lose a repairable value nor block their connection."""

from __future__ import annotations

import json
from unittest.mock import patch

import pytest

from tests.coordinator.mqtt.fleet import FORMATS, T0, TABLE_FORMATS, Fleet
from tests.support.simulated_cluster import Trial


def test_a_kept_field_is_not_taken_for_one_in_another_case(trial: Trial) -> None:
    fleet = Fleet(trial, "lines")
    assert fleet.publish({"a": 0.5}, {"a": 1.5, "A": 2.5}) == ["stored", "kept"]
    assert [fleet.replay(), fleet.replay()] == [(0, 1, 0)] * 2
    fleet.add_field("a__2")
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows("a, a__2") == [(1.5, 2.5)]


def test_lines_wait_while_a_tag_has_the_earlier_name_of_another(trial: Trial) -> None:
    fleet = Fleet(trial, "lines")
    renames = [("site", "place"), ("unit", "site")]
    for old, new in renames:
        fleet.sql(f"ALTER TABLE {fleet.table} RENAME COLUMN {old} TO {new} FORCE")
    assert fleet.publish({"a": 1.5}) == ["kept"]
    for old, new in reversed(renames):
        fleet.sql(f"ALTER TABLE {fleet.table} RENAME COLUMN {new} TO {old} FORCE")
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows("site, unit, a") == [("north", fleet.name, 1.5)]


@pytest.mark.parametrize("form", FORMATS)
def test_a_value_that_cannot_be_recorded_blocks_nothing_if_a_grant_is_missing(trial: Trial, form: str) -> None:
    fleet, other = Fleet(trial, form), Fleet(trial, form)
    topic, payload = fleet.message({"a": "text"})
    payloads = [payload.replace(str(T0), sign + "9" * 19) for sign in ("", "-")]
    fates = ["dropped" if form == "tree" else "kept"] * 2  # a rule can do without the time
    if form != "lines":
        payloads.append(payload.replace("text", r"\ud800"))
        fates.append("dropped")
    assert fleet.send(*((topic, each) for each in payloads), user=other.name) == fates


@pytest.mark.parametrize("form", FORMATS)
def test_values_wait_if_their_type_differs_or_nothing_is_created_automatically(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    with patch.object(trial.nodes[1].context.settings, "auto_create_schema", False):
        assert fleet.publish({"a": "text"}, {"t": 1, "b": 1.5}, user="root") == ["kept"] * 2
        fleet.sql(f"DELETE DATABASE root.{fleet.name}" if form == "tree" else f"DROP DATABASE {fleet.name}")
        assert fleet.publish({"a": 1.5}, user="root") == ["kept"]


@pytest.mark.parametrize("form", TABLE_FORMATS)
def test_a_row_of_a_known_device_waits_if_it_is_beyond_a_limit(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    node = trial.nodes[1].context
    now = node.world.clock.wall_ms() - T0
    with patch.object(node.settings, "account_future_ms_max", 1_000):
        assert fleet.publish({"t": now, "a": 1.5}) == ["stored"]
        assert fleet.publish({"t": now + 60_000, "a": 2.5}) == ["kept"]
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows("a") == [(1.5,), (2.5,)]


def test_a_collision_in_a_kept_message_is_still_reported_after_the_replay(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    topic, payload = fleet.message({"a": 1.5, "b": 1.5}, {"a": 2.5, "c": 2.5})
    assert fleet.send((topic, payload)) == ["kept"]
    fleet.add_field("b")
    fleet.add_field("c")
    assert fleet.replay() == (1, 1, 0)
    assert fleet.rows("a, b, c") == [(1.5, 1.5, None)]
    (error,) = [row[5] for row in fleet.sql("SHOW MQTT REJECTIONS") if row[0] == topic]
    assert "the same time and tags" in error


@pytest.mark.parametrize("offsets_us", [(0, 0), (0, 300), (300, 0), (300, 600)])
def test_after_a_truncated_time_no_value_replaces_another(trial: Trial, offsets_us: tuple[int, int]) -> None:
    fleet = Fleet(trial, "rule")
    topic, _ = fleet.message()
    fates = [
        fleet.send((topic, json.dumps({"ts": 1_000 * T0 + offset, "a": value})))
        for offset, value in zip(offsets_us, (1.5, 2.5), strict=True)
    ]
    second, value = ("kept", 1.5) if any(offsets_us) else ("stored", 2.5)
    assert (fates, fleet.rows("a")) == ([["stored"], [second]], [(value,)])
