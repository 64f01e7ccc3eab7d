"""The first message of a signal hides none of its later values, and shares no column with another signal."""

from __future__ import annotations

import asyncio
import json
import re
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL, features_at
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


@pytest.mark.parametrize("comment", ["", "COMMENT 'added by MQTT site=north (from text)'"], ids=["user", "0.9.0"])
@pytest.mark.parametrize("are_signals", [True, False])
def test_another_case_of_an_existing_column_s_key_waits(trial: Trial, comment: str, are_signals: bool) -> None:
    fleet = Fleet(trial, "rule")
    fleet.add_field("mv", f"DOUBLE {comment}")
    assert fleet.publish({"mV": 1}, {"t": 1, "MV": 2, "a": 0.5}) == ["stored", "kept"]
    assert fleet.publish({"t": 2, "MV": 3}, {"t": 3, "mV": 4}) == ["kept", "stored"]
    assert fleet.replay() == (0, 2, 0)
    assert fleet.rows("mv, a") == [(1, None), (None, 0.5), (4, None)]
    if are_signals:
        advice = re.search(r"add the column '(.*)' with the comment ('.*')", fleet.waiting()[0][1])
        assert advice
        fleet.add_field(advice[1], f"DOUBLE COMMENT {advice[2]}")
    else:
        fleet.sql(f"COMMENT ON COLUMN {fleet.table}.mv IS 'any case'")
    assert fleet.replay() == (2, 0, 0)
    assert fleet.rows("mv") == [(1,), *([(None,)] * 2 if are_signals else [(2,), (3,)]), (4,)]
    assert not are_signals or fleet.rows("mv__2") == [(None,), (2,), (3,), (None,)]


def test_nodes_agree_on_the_first_key_once_all_are_upgraded() -> None:
    with Trial(1, nodes=2, replication=2) as trial:
        fleet = Fleet(trial, "rule")
        with patch.object(MetaState, "features", features_at(PREVIOUS_LEVEL)):
            assert fleet.publish({"a": 1}, {"t": 1, "A": 2}) == ["stored"] * 2

        async def publish() -> list[list[str]]:
            messages = enumerate((fleet.message({"t": 2, "a": 3}), fleet.message({"t": 3, "A": 4})), 1)
            return await asyncio.gather(*(fleet.deliver(message, node=node) for node, message in messages))

        assert sorted(trial.run(publish())) == [["kept"], ["stored"]]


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
