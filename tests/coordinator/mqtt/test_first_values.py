"""The first message of a signal hides none of its later values, and shares no column with another signal."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.coordinator.mqtt.fleet import T0, Fleet
from tests.support.simulated_cluster import Trial

EIGHT_DAYS_MS = 8 * 86_400_000


def publish_each(fleet: Fleet, *readings: dict[str, Any]) -> None:
    for time, reading in enumerate(readings):
        assert fleet.publish({"t": time} | reading, user="root") == ["stored"]


@pytest.mark.parametrize("word", ["unknown", "Unavailable", "N/A", "NaN", "--", ""])
@pytest.mark.parametrize("reading", [-3.5, True, "heating"])
def test_a_word_for_a_missing_reading_decides_no_type(trial: Trial, word: str, reading: Any) -> None:
    fleet = Fleet(trial, "rule")
    publish_each(fleet, {"w": word}, {"w": word}, {"w": reading})
    assert fleet.rows("w, w__string") == [(None, word), (None, word), (reading, None)]


def test_a_text_field_stores_such_a_word(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    publish_each(fleet, {"mode": "eco"}, {"mode": "none", "b": 1})
    assert fleet.rows("mode") == [("eco",), ("none",)]


@pytest.mark.parametrize(("first", "second"), [("mV", "MV"), ("pa", "Pa"), ("Pa", "pa"), ('Ä" (key "x', 'ä" (key "x')])
def test_keys_that_differ_in_case_keep_their_own_columns(trial: Trial, first: str, second: str) -> None:
    fleet = Fleet(trial, "rule")
    publish_each(fleet, {first: 1}, {second: 2}, {second: 4, first: 3}, {second: "off"}, {first: 5})
    name = first.lower().replace('"', '""')
    rows = fleet.rows(f'"{name}", "{name}__2", "{name}__2__string"')
    assert rows == [(1, None, None), (None, 2, None), (3, 4, None), (None, None, "off"), (5, None, None)]

    fleet.sql(f'ALTER TABLE {fleet.table} DROP COLUMN "{name}"')
    publish_each(fleet, {second: 6})
    assert fleet.rows(f'"{name}__2"')[0] == (6,)


def test_topics_that_differ_in_case_keep_their_own_columns(trial: Trial) -> None:
    fleet = Fleet(trial, "lines")
    fleet.sql(f"CREATE MQTT RULE {fleet.name} TOPIC '{fleet.name}/{{unit}}/{{field}}' INTO {fleet.table}")
    for level, value in ("mA", 5), ("MA", 7):
        assert fleet.send((f"{fleet.name}/x/{level}", json.dumps(value)), user="root") == ["stored"]
    assert fleet.rows("ma, ma__2") == [(5, None), (None, 7)]


@pytest.mark.parametrize("form", ["rule", "tree"])
def test_a_fraction_joins_the_integers_of_its_field(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    publish_each(fleet, {"n": 19}, {"t": EIGHT_DAYS_MS, "n": 30.5})
    assert fleet.rows("n") == [(19,), (30.5,)]


@pytest.mark.parametrize(("first", "may_alter"), [(19, True), (19, False), (2**53 + 1, True)])
def test_a_fraction_widens_the_integer_field_of_a_line_unless_that_rounds(
    trial: Trial, first: int, may_alter: bool
) -> None:
    fleet = Fleet(trial, "rule")
    line = f"rooms,site=north,unit={fleet.name} n={first}i,x=0.5 {T0}"
    assert fleet.send((f"{fleet.name}/lines", line), user="root") == ["stored"]
    fates = fleet.publish({"t": EIGHT_DAYS_MS, "n": 30.5}, {"t": 1, "x": 2**53 + 1}, user="root" if may_alter else "")
    if may_alter and first == 19:
        assert (fates, fleet.rows("n")) == (["stored", "kept"], [(19,), (30.5,)])
    else:
        assert (fates, fleet.rows("n")) == (["kept", "kept"], [(first,)])
