"""Whatever a grant or a rule could make storable is kept, and its replay stores what a new message would."""

from __future__ import annotations

import json
from collections import Counter
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from tests.coordinator.mqtt.fleet import T0, TABLE_FORMATS, Fleet
from tests.support.simulated_cluster import Trial


def set_rule(fleet: Fleet, options: str, levels: str = "{site}/{unit}") -> None:
    rule = f"MQTT RULE {fleet.name} TOPIC '{fleet.name}/{levels}' INTO {fleet.table}"
    fleet.sql(f"CREATE OR REPLACE {rule}" + (f" WITH ({options})" if options else ""))


@pytest.mark.parametrize("form", TABLE_FORMATS)
@pytest.mark.parametrize("has_table", [True, False])
def test_a_device_that_has_moved_waits_for_its_grant(trial: Trial, form: str, has_table: bool) -> None:
    fleet = Fleet(trial, form)
    fleet.limit_to_own_device()
    if not has_table:
        fleet.sql(f"DROP TABLE {fleet.table}")
    own, forged = fleet.message({"a": 1.5}, site="east"), fleet.message({"a": 9.5}, site="east", unit="other")
    assert fleet.send(own, forged, fleet.message({"a": 9.5}, unit="other")) == ["kept", "dropped", "dropped"]
    if form == "lines":
        later = fleet.message({"t": 1, "a": 2.5}, site="east")
        assert fleet.send((own[0], f"{forged[1]}\n\n{later[1]}")) == ["kept"]
    else:
        assert fleet.send(fleet.message({"t": 1, "a": 2.5}, site="east")) == ["kept"]
    if not has_table:
        fleet.create_table()
    forgeries = 3 if form == "lines" else 2  # only their payloads are kept
    assert fleet.replay() == (0, 2 + forgeries, 0)
    fleet.sql(f"GRANT INSERT ON {fleet.table} TO USER {fleet.name} FORCE")
    assert fleet.replay() == (2, forgeries, 0)
    assert fleet.rows("site, unit, a") == [("east", fleet.name, 1.5), ("east", fleet.name, 2.5)]


@pytest.mark.parametrize("form", TABLE_FORMATS)
def test_a_gateway_waits_for_the_grant_of_a_new_site(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    fleet.limit_to_own_device()
    fleet.sql(f"GRANT INSERT ON {fleet.table} WHERE site = 'west' TO USER {fleet.name}")
    assert fleet.send(fleet.message({"a": 1.5}, site="east", unit="other")) == ["kept"]
    fleet.sql(f"GRANT INSERT ON {fleet.table} WHERE site = 'east' TO USER {fleet.name}")
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows("site, unit, a") == [("east", "other", 1.5)]


def test_any_payload_with_a_value_waits_for_a_rule(trial: Trial) -> None:
    fleet = Fleet(trial, "lines")
    numbers = '{"value":1}\0', '{"value":2,"rh":nan}', "+3", "4.\r\n", "\ufeff5", '{"device":"root.a","value":6}'
    texts = "ON", "t=7", "m v=x", '"a=b"'
    hopeless = "", "null", "{}", "{", "\x01\x02", "a=\x01"
    fates = fleet.send(*((f"{fleet.name}/north/x", payload) for payload in numbers + texts + hopeless), user="root")
    assert fates == ["kept"] * len(numbers + texts) + ["dropped"] * len(hopeless)
    fleet.add_field("value")
    fleet.add_field("value__string", "STRING")
    set_rule(fleet, "")
    assert fleet.replay() == (10, len(hopeless), 0)
    expected = [(number, None) for number in range(1, 7)] + [(None, text.strip('"')) for text in texts]
    assert fleet.rows("value, value__string") == expected


@pytest.mark.parametrize("obstacle", ["ttl", "table"])
def test_seconds_that_were_read_as_milliseconds_get_their_time(trial: Trial, obstacle: str) -> None:
    fleet = Fleet(trial, "rule")
    now_s = trial.nodes[1].context.world.clock.wall_ms() // 1_000
    set_rule(fleet, "time='ts', time_unit='ms'")
    fleet.sql(
        f"ALTER TABLE {fleet.table} SET PROPERTIES TTL=86400000" if obstacle == "ttl" else f"DROP TABLE {fleet.table}"
    )
    assert fleet.send((fleet.message()[0], json.dumps({"ts": now_s, "a": 1.5}))) == ["kept"]
    assert fleet.replay() == (0, 1, 0)
    if obstacle == "table":
        fleet.create_table()
    set_rule(fleet, "time='ts', time_unit='s'")
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows("time, a") == [(1_000 * now_s, 1.5)]


def test_a_plausible_time_outlasts_a_change_of_the_unit(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    assert fleet.publish({"b": 1.5}) == ["kept"]
    fleet.add_field("b")
    set_rule(fleet, "time='ts', time_unit='us'")
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows("time, b") == [(T0, 1.5)]


@pytest.mark.parametrize(("key", "earlier"), [("Site", []), ("location", [(None, 1.5)])])
def test_a_reading_reaches_its_device_when_a_tag_is_corrected(trial: Trial, key: str, earlier: list[Any]) -> None:
    fleet = Fleet(trial, "rule")
    set_rule(fleet, "time='ts', tags='site'", "+/{unit}")
    assert fleet.publish({key: "north", "a": 1.5}) == ["kept"]
    assert fleet.rows("site, a") == earlier
    set_rule(fleet, f"time='ts', tags='{key} AS site'", "+/{unit}")
    assert fleet.replay() == (1, 0, 0)
    assert set(fleet.rows("site, a")) == {*earlier, ("north", 1.5)}
    assert fleet.publish({"t": 1, "a": 2.5}, {"t": 2, key: None, "a": 2.5}) == ["stored"] * 2


def test_a_field_in_another_case_waits_beside_the_others(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    fleet.add_field("b")
    set_rule(fleet, "time='ts', fields='a, B'")
    assert fleet.publish({"a": 1.5, "b": 2.5}, {"t": 1, "a": 3.5, "b": 0.5, "B": 4.5}) == ["kept", "stored"]
    assert fleet.replay() == (0, 1, 0)
    set_rule(fleet, "time='ts', fields='a, b'")
    assert fleet.replay() == (0, 1, 0)  # the column has taken `B`
    fleet.sql(f"COMMENT ON COLUMN {fleet.table}.b IS 'any case'")
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows() == [(1.5, 2.5), (3.5, 4.5)]


@pytest.mark.parametrize("has_rule", [True, False])
def test_colliding_items_wait_for_a_tag_that_tells_them_apart(trial: Trial, has_rule: bool) -> None:
    fleet = Fleet(trial, "rule")
    fleet.sql(f"DROP MQTT RULE {fleet.name}")
    if has_rule:
        set_rule(fleet, "time='ts', fields='a, b'", "+/{unit}")
    fleet.add_field("b")
    assert fleet.send(fleet.message({"id": "x", "a": 1.5}, {"id": "y", "a": 2.5, "b": 3.5})) == ["kept"]
    set_rule(fleet, "time='ts', fields='a, b'", "+/{unit}")
    assert [fleet.replay(), fleet.replay()] == [(0, 1, 0)] * 2
    assert fleet.rows() == [(1.5, None)]
    set_rule(fleet, "time='ts', fields='a, b', tags='id AS site'", "+/{unit}")
    assert fleet.replay() == (1, 0, 0)
    assert set(fleet.rows("site, a, b")) == {(None, 1.5, None), ("y", 2.5, 3.5)}


def test_colliding_topics_wait_for_a_name_of_their_level(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    set_rule(fleet, "time='ts'", "+/{unit}")
    assert fleet.send(fleet.message({"a": 1.5}), fleet.message({"a": 2.5}, site="east")) == ["stored", "kept"]
    assert fleet.replay() == (0, 1, 0)
    set_rule(fleet, "time='ts'")
    assert fleet.replay() == (1, 0, 0)
    assert set(fleet.rows("site, a")) == {(None, 1.5), ("east", 2.5)}


def test_doubtful_messages_leave_room_for_the_others(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    fleet.limit_to_own_device()
    text = "x" * 4_000  # each message counts as about 8,400 bytes
    doubtful = [("logs", text), (fleet.message()[0], json.dumps({"ts": "n/a", "a": text}))]
    moved, new_field = fleet.message({"a": 1.5, "b": text}, site="east"), fleet.message({"b": text})
    with patch.object(trial.nodes[1].context.settings, "mqtt_kept_account_bytes_max", 55_000):
        assert fleet.send(*doubtful * 3) == ["kept"] * 2 + ["dropped"] * 4
        assert fleet.send(moved, moved, moved, new_field) == ["kept", "dropped", "dropped", "kept"]


def test_the_odd_records_of_a_batch_wait_by_themselves(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    fleet.sql(f"DROP MQTT RULE {fleet.name}")
    records = [{"ts": 0, "a": 0.5}, {"ts": T0, "a": 1.5, "b": 2.5}, {"ts": "n/a", "a": 3.5}, {"ts": T0 + 1, "a": 4.5}]
    assert fleet.send((fleet.message()[0], json.dumps(records))) == ["kept"]
    set_rule(fleet, "time='ts'")
    assert fleet.replay() == (0, 1, 0)
    assert fleet.rows("time, a") == [(T0, 1.5), (T0 + 1, 4.5)]

    fleet.delete_rows()
    fleet.add_field("b")
    assert fleet.replay() == (0, 1, 0)
    assert "the time 0 is invalid" in fleet.waiting()[0][1]
    set_rule(fleet, "fields='a, b'")
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows() == [(None, 2.5), (0.5, None), (3.5, None)]


def random_payload(rng: Random, step: int, is_listed: bool) -> str:
    """Return a batch with odd records. Each value of `a` and `b` is unique, and no two messages share a time."""
    records: list[Any] = []
    for index in range(rng.randint(1, 6)):
        number = 10 * step + index
        times = [T0 + number] * 5 + [T0 + 10 * step, str(T0 + number), 0, None, "n/a", True, 1e30]
        record = {"ts": rng.choice(times), "id": rng.choice("xy"), "a": number + 0.5, "b": number + 0.25}
        record |= rng.choice([{}] * 6 + [{"a": None}, {"a": "off"}, {"a": float("nan")}, {"": 1}, {"id": "x" * 70_000}])
        record.pop(rng.choice(["ts", "id", "a", "b", *[""] * 6]), None)
        records.append(record if rng.random() < 0.95 else 7)
    return json.dumps({"log": records} if is_listed else records) + rng.choice(["", "", "\0"])


@pytest.mark.parametrize(
    "options",
    ["time='ts'", "time='ts', tags='id'", "fields='a, b'", "time='log.ts', fields='log'", "list='log', fields='log'"],
)
@pytest.mark.parametrize("mistake", ["no rule", "wrong rule", "no table"])
def test_a_replay_stores_at_least_what_the_same_messages_store_live(trial: Trial, options: str, mistake: str) -> None:
    rng = Random(options + mistake)
    payloads = [random_payload(rng, step, "log" in options) for step in range(8)]
    columns = "site TAG, unit TAG, a DOUBLE, b DOUBLE" + ", id TAG" * ("tags" in options)
    fleet = Fleet(trial, "rule")
    fleet.sql(f"DROP TABLE {fleet.table}")
    if mistake == "no rule":
        fleet.sql(f"DROP MQTT RULE {fleet.name}")
    else:
        set_rule(fleet, "time='absent'" if mistake == "wrong rule" else options)
    fleet.send(*((f"{fleet.name}/replayed/{fleet.name}", payload) for payload in payloads))

    trial.simulation.run_until(1_000)
    fleet.create_table(columns)
    set_rule(fleet, options)
    fleet.replay()
    fleet.send(*((f"{fleet.name}/live/{fleet.name}", payload) for payload in payloads))
    selected = "a, b" + ", time" * ("time" in options) + ", id" * ("tags" in options)
    live, replayed = (
        Counter(fleet.sql(f"SELECT {selected} FROM {fleet.table} WHERE site = '{site}'"))
        for site in ("live", "replayed")
    )
    assert live
    assert replayed == live
