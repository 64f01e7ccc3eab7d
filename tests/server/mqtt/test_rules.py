"""MQTT rules on simulated nodes: their statements, the rows that they give, and their limits."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Iterator
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest
from paho.mqtt.client import topic_matches_sub

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.mqtt_rules import MqttRule, TopicTree
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.server.mqtt.ingest import Ingest
from iotdb_cluster.server.mqtt.packets import Publish
from iotdb_cluster.tables.mqtt.times import ARRIVALS_KEPT_MIN, ArrivalTimes, read_time_ns
from tests.support.line_protocol import send
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.write_interfaces import unique

T0 = 1_772_341_200_000  # 2026-03-01T05:00:00Z
ADDED = "COMMENT 'added by MQTT id=a'"
CODES = {"a": "007", "b": "+4930123", "c": "12E3", "d": "8944501234567890123", "e": "1.2.3"}


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=2, replication=2) as trial:
        SqlSession(trial)("CREATE DATABASE plant")
        SqlSession(trial)("CREATE USER sender 'contract-1'")
        yield trial


class Site:
    """A rule for `NAME/{id}` and further `levels`, into the table NAME."""

    def __init__(self, trial: Trial, options: str = "", levels: str = "", columns: str = "") -> None:
        self.trial = trial
        self.name = name = unique("t")
        self.sql = SqlSession(trial)
        self.clauses = f"TOPIC '{name}/{{id}}{levels}' INTO {name}" + (f" WITH ({options})" if options else "")
        self.sql(f"CREATE MQTT RULE {name} {self.clauses}")
        if columns:
            self.sql(f"CREATE TABLE {name} ({columns})")

    async def send(self, topic: str, *payloads: Any, node: int = 1, user: str = "root") -> list[str]:
        """Publish payloads, which must all be acknowledged, and return the error message of each."""
        sql = SqlSession(self.trial, node, user)
        encoded = [payload if isinstance(payload, bytes) else json.dumps(payload).encode() for payload in payloads]
        messages = [Publish(1, 1, f"{self.name}/{topic}", payload) for payload in encoded]
        ingest = Ingest(SimpleNamespace(clients=sql.service), asyncio.ensure_future)
        errors = await ingest.store(sql.session, "client", messages)
        assert all(outcome_of(error).is_final for error in errors), errors
        return [error.message if error else "" for error in errors]

    def publish(self, topic: str, *payloads: Any, **sender: Any) -> list[str]:
        return self.trial.run(self.send(topic, *payloads, **sender))

    def status(self) -> dict[str, Any]:
        """Return the rule's options, counts and last error."""
        (row,) = [row for row in self.sql("SHOW MQTT RULES") if row[0] == self.name]
        names = (
            "options",
            "stored",
            "rejected",
            "",
            "error",
            "ignored",
            "replaced",
            "diverted",
            "kept",
            "empty",
            "skipped",
        )
        return dict(zip(names, row[4:], strict=True))

    def rows(self, omitted: tuple[str, ...] = ("time", "id")) -> list[dict[str, Any]]:
        names = [row[0] for row in self.sql(f"DESC {self.name}")]
        return [
            {name: cell for name, cell in zip(names, row, strict=True) if cell is not None and name not in omitted}
            for row in self.sql(f"SELECT * FROM {self.name} ORDER BY id, time")
        ]


@pytest.mark.parametrize(
    ("options", "payload", "rows"),
    [
        ("", b" +07.50\r\n\0", [{"value": 7.5}]),
        ("", b'say "a=b", \\', [{"value": 'say "a=b", \\'}]),
        ("", b'\xef\xbb\xbf{"a": NaN, "b": true}', [{"b": True}]),
        ("", rb'{"a": nan, "b": [-nan, 1], "nan": "\" nan"}', [{"b.1": 1, "nan": '" nan'}]),
        ("", [1, 2], [{"value.0": 1, "value.1": 2}]),
        ("", [{"a": 1}, {"b": "x"}, {"a": 3}], [{"a": 1}, {"b": "x"}, {"a": 3}]),
        ("", {"ID": 1, "time": 2, "V": 3, "v": 4}, [{"id__field": 1, "time__field": 2, "v__2": 3, "v": 4}]),
        ("", b'{"a":' * 9 + b"1" + b"}" * 9, [{"a.a.a.a.a.a.a.a": '{"a": 1}'}]),
        ("", b'{"a": 1, "a": 2, "b": {"c": ":", "c": 4}}', [{"a": 1, "a_2": 2, "b.c": ":", "b.c_2": 4}]),
        ("", b"007", [{"value": "007"}]),
        (
            "",
            {"a": "21.53", "b": " -9", "c": "09.50", "d": "1e-05"},
            [{"a": 21.53, "b": -9, "c": 9.5, "c__text": "09.50", "d": 1e-5}],
        ),
        ("", CODES, [CODES]),
        ("", {"long": 2**53 + 1, "huge": 10**400}, [{"long": 2**53 + 1, "huge": str(10**400)}]),
        ("list='a'", {"a": [1, 2], "b": 3}, [{"a": 1, "b": 3}, {"a": 2, "b": 3}]),
        ("list='a'", {"a": [{"b": 1}], "a.b": 2}, [{"a.b": 1, "a.b_2": 2}]),
        ("list='d', time='d.0', fields='d.1'", {"d": [[T0 + 1, 7], [T0, 8]]}, [{"1": 8}, {"1": 7}]),
        (
            "list='a.b', tags='a.n AS n', fields='a.b.v'",
            {"a": [{"n": "x", "b": [{"v": 1}, {"v": 2}]}, {"n": "y", "b": {"v": None}}]},
            [{"n": "x", "v": 1}, {"n": "x", "v": 2}],
        ),
        ("fields='a.b'", {"a": {"b": 1, "bc": 2}}, [{"b": 1}]),
        ("fields='a, c'", {"a": {"b": 1}, "c": 2, "d": 3}, [{"a.b": 1, "c": 2}]),
        ("tags='m.n as no, absent'", {"m": {"n": 2**64 - 1}, "v": 1}, [{"no": str(2**64 - 1), "v": 1}]),
        (
            "time='log.ts', tags='site', fields='log'",
            {"site": "x", "log": [{"ts": T0 + 1, "v": 2}, {"ts": T0, "v": 1}]},
            [{"site": "x", "v": 1}, {"site": "x", "v": 2}],
        ),
    ],
)
def test_payload_becomes_rows(trial: Trial, options: str, payload: Any, rows: list[dict[str, Any]]) -> None:
    site = Site(trial, options)
    assert site.publish("a", payload) == [""]
    assert site.rows() == rows


def test_field_level_names_bare_and_nested_values(trial: Trial) -> None:
    site = Site(trial, levels="/{field}")
    assert site.publish("a/Flow", b"unavailable", 1.5, {"value": 2, "unit": "l"}) == [""] * 3
    assert site.rows() == [{"flow__string": "unavailable"}, {"flow": 1.5}, {"flow": 2, "flow.unit": "l"}]


def test_invalid_messages_are_counted_and_spare_the_others(trial: Trial) -> None:
    site = Site(trial, "time='ts'")
    invalid = [
        (b"\x08\x01\x12", "binary"),
        (b'{"v": ', "not valid JSON"),
        (b'{"v": "\\ud800"}', "not valid JSON"),
        (b"[" * 50_000, ""),
        ([{}] * 10_001, "10,000 rows"),
        ({"v": 1}, "no time at 'ts'"),
        ({"ts": 86_400, "v": 1}, "time_unit"),
        ({"ts": float("inf"), "v": 1}, "out of range"),
        ({"ts": "noon", "v": 1}, "'noon' is invalid"),
        ({"ts": T0, "k" * 256: 1, "": 2}, "255 printable"),
        ({"ts": T0 + 0.5, "v": 9}, "would overwrite"),
    ]
    first, *errors, last = site.publish("a", {"ts": T0, "v": 1}, *(bad for bad, _ in invalid), {"ts": T0 + 1, "v": 2})
    assert (first, last) == ("", "")
    assert [
        (error, part) for error, (_, part) in zip(errors, invalid, strict=True) if not error or part not in error
    ] == []
    assert "would overwrite" in site.publish("a", {"ts": T0 + 0.25, "v": 9}, node=2)[0]
    assert site.rows(("id",)) == [{"time": T0, "v": 1}, {"time": T0 + 1, "v": 2}]
    assert [site.status()[name] for name in ("stored", "kept", "rejected")] == [2, len(invalid) + 1, 0]
    assert site.sql("SHOW MQTT REJECTIONS")[0][:3] == (f"{site.name}/a", site.name, len(invalid) + 1)


def test_whole_millisecond_does_not_overwrite_a_finer_time(trial: Trial) -> None:
    site = Site(trial, "time='ts'")
    assert site.publish("a", {"ts": T0 + 0.5, "v": 1}) == [""]
    assert "would overwrite" in site.publish("a", {"ts": T0, "v": 2}, node=2)[0]
    assert send(trial, 2, f"{site.name},id=a v=3 {T0}000000") == [1]
    assert site.rows() == [{"v": 1}]
    assert site.publish("a", {"ts": T0 + 0.5, "v": 4}) == [""]
    assert site.rows() == [{"v": 4}]


def test_write_in_progress_reports_a_collision_with_the_first_finer_time(trial: Trial) -> None:
    site = Site(trial, "time='ts'", columns="id TAG, v DOUBLE")
    write = WriteService.write_table_rows

    async def overtaken(*arguments: Any, compared: bool, **options: Any) -> Any:
        if not compared:
            assert await site.send("a", {"ts": T0 + 0.5, "v": 1}, node=2) == [""]
        return await write(*arguments, compared=compared, **options)

    with patch.object(WriteService, "write_table_rows", overtaken):
        errors = site.publish("a", {"ts": T0, "v": 2}, {"ts": T0 + 1, "v": 3})
    assert ["would overwrite" in error for error in errors] == [True, False]
    assert len(site.rows()) == 2


def test_existing_columns_take_the_values_that_fit(trial: Trial) -> None:
    site = Site(trial, columns="zone TAG, id TAG, model ATTRIBUTE, n INT32, f FLOAT, b BOOLEAN, d DATE, t TEXT")
    fitting = {"model": "m1", "n": 3.0, "f": "1.5", "b": "ON", "d": "2026-03-01", "t": True}
    errors = site.publish("a", fitting, {"n": 2**31, "f": 1e39, "b": 2, "d": 5, "t": "kept"}, {"n": 0.5})
    assert ["INT32 column 'n'" in error for error in errors] == [False, True, True]
    first = {"model": "m1", "n": 3, "f": 1.5, "b": True, "d": 20260301, "t": "true"}
    assert site.rows() == [first, {"model": "m1", "t": "kept"}]


def test_burst_keeps_every_message_in_order(trial: Trial) -> None:
    site = Site(trial)
    for start in range(0, 300, 100):
        assert not any(site.publish("a", *range(start, start + 100)))
    assert site.rows() == [{"value": number} for number in range(300)]


def test_last_message_for_a_time_wins(trial: Trial) -> None:
    site = Site(trial, "time='ts'")
    errors = site.publish("a", {"ts": T0, "v": 1}, {"ts": T0, "v": 2.5, "w": 2}, {"ts": T0, "v": 3})
    assert ["replaced 'v'" in error for error in errors] == [True, True, False]
    assert site.rows() == [{"v": 3, "w": 2}]
    assert site.publish("a", {"ts": T0, "v": 3}) == site.publish("a", {"ts": T0, "w": 4}) == [""]
    assert [site.status()[name] for name in ("stored", "kept", "replaced")] == [3, 2, 2]
    assert "replaced 'w'" in site.status()["error"]
    assert f"2 messages of the MQTT rule '{site.name}' replaced" in str(trial.send_command(1, "checkup"))


def test_items_of_a_message_do_not_overwrite_each_other(trial: Trial) -> None:
    site = Site(trial, "time='ts'")
    items = [{"ts": T0, "value": 71.5, "name": "Temp"}, {"ts": T0, "value": 3.5, "name": "Flow"}, {"ts": T0, "rpm": 9}]
    for _ in range(2):
        assert "add 'name' ('Temp', 'Flow') to the option 'tags'" in site.publish("a", items)[0]
        assert site.rows() == [{"name": "Temp", "value": 71.5, "rpm": 9}]
    assert site.publish("b", items[:1] * 2) == [""]
    preview = site.sql(f"PREVIEW MQTT RULE {site.clauses} FOR '{site.name}/a' PAYLOAD '{json.dumps(items)}'")
    assert ["add 'name'" in row[-1] for row in preview] == [True, True]


def test_topics_under_an_unnamed_level_do_not_overwrite_each_other(trial: Trial) -> None:
    site = Site(trial, "time='ts', tags='line'", levels="/+")
    assert site.publish("a/1", {"ts": T0, "v": 1}, {"ts": T0 + 1, "v": 2}) == ["", ""]
    assert site.publish("a/2", {"ts": T0, "w": 3}) == [""]
    assert f"overwrite 'v' in a row of the topic '{site.name}/a/1'" in site.publish("a/2", {"ts": T0, "v": 4})[0]
    assert site.rows() == [{"v": 1, "w": 3}, {"v": 2}]


@pytest.mark.parametrize("first", range(7))
def test_each_type_in_a_list_gets_a_column_whichever_arrives_first(trial: Trial, first: int) -> None:
    sent = [True, 1, "on", "9.5", "007", 2**53 + 1, "1"]
    stored = [True, 1.0, "on", 9.5, "007", 2**53 + 1, 1.0]
    site = Site(trial, "list='v'")
    assert not any(site.publish("a", *({"v": [value]} for value in sent[first:] + sent[:first])))
    cells = [cell for row in site.rows() for cell in row.values()]
    assert list(map(repr, cells)) == list(map(repr, stored[first:] + stored[:first]))
    assert len({name for row in site.rows() for name in row}) == 4


def test_columns_of_earlier_releases_keep_their_values(trial: Trial) -> None:
    site = Site(trial, columns=f"id TAG, t STRING {ADDED}, n DOUBLE {ADDED}, code STRING")
    assert site.publish("a", {"t": "21.53", "n": "1.5", "code": "12"}, {"t": 5, "n": "off"}) == ["", ""]
    assert site.rows() == [{"t": "21.53", "n": 1.5, "code": "12"}, {"t__double": 5, "n__string": "off"}]


@pytest.mark.parametrize("columns", ["", f"id TAG, run BOOLEAN {ADDED}, temp DOUBLE {ADDED}"])
def test_values_that_fit_are_converted_and_the_others_reported(trial: Trial, columns: str) -> None:
    site = Site(trial, columns=columns)
    sent = [(True, 20.5), ("false", "+21"), ("OFF", "07"), (1, "12E3"), ("0", "9.50")]
    stored = [(True, 20.5), (False, 21), (False, 7), (True, 12_000), (False, 9.5)]
    misfits = [{"run": 2, "temp": "unavailable"}, {"run": "?", "temp": CODES["d"]}]
    for _ in range(2):
        assert not any(site.publish("a", *({"run": run, "temp": temp} for run, temp in sent), *misfits))
    diverted = [{"run__double": 2, "temp__string": "unavailable"}, {"run__string": "?", "temp__string": CODES["d"]}]
    assert site.rows() == [*({"run": run, "temp": temp} for run, temp in stored), *diverted] * 2
    assert site.status()["diverted"] == 4
    assert f"4 messages of the MQTT rule '{site.name}' used columns" in str(trial.send_command(1, "checkup"))


def test_suffixed_columns_of_the_previous_release_keep_their_values_until_dropped(trial: Trial) -> None:
    text = "STRING COMMENT 'added by MQTT id=a (text only)'"
    site = Site(trial, columns=f"id TAG, run BOOLEAN {ADDED}, run__string {text}, mode {text}")
    assert not any(site.publish("a", {"run": "OFF"}, {"run": 1, "mode": True}))
    assert site.rows() == [{"run__string": "OFF"}, {"run": True, "mode": "true"}]
    assert site.status()["diverted"] == 1
    site.sql(f"ALTER TABLE {site.name} DROP COLUMN run__string")
    assert site.publish("a", {"run": "OFF"}) == [""]
    assert site.rows()[-1] == {"run": False}


@pytest.mark.parametrize("versions", [("1.10", "1.1"), ("1.1", "1.10"), ("1.0.3", "1.1", "1.10"), ("7", "007")])
def test_codes_with_equal_numbers_stay_distinct(trial: Trial, versions: tuple[str, ...]) -> None:
    site = Site(trial)
    for version in versions:
        assert site.publish("a", {"v": version}) == [""]
    assert tuple(str([*row.values()][-1]).removesuffix(".0") for row in site.rows()) == versions
    assert site.status()["diverted"]


def test_rest_of_the_topic_names_a_field_or_a_tag(trial: Trial) -> None:
    fields, tags = Site(trial, levels="/{field#}"), Site(trial, levels="/{Room#}")
    for site in fields, tags:
        assert site.publish("a/Dc/Soc", 1) == site.publish("b/Dc", 2) == site.publish("c", 3) == [""]
    assert fields.rows() == [{"dc.soc": 1}, {"dc": 2}, {"value": 3}]
    assert [(row["room"], row["value"]) for row in tags.rows()] == [("Dc/Soc", 1), ("Dc", 2), ("", 3)]


def test_routine_messages_are_counted_as_ignored(trial: Trial) -> None:
    site = Site(trial, "time='ts', tags='unit', fields='data'")
    assert not any(site.publish("a", b"", None, {"ts": T0, "data": None}, {"data": {"v": None}}, {"rssi": -80}))
    assert [site.status()[name] for name in ("stored", "kept", "ignored", "empty", "skipped")] == [0, 0, 5, 4, 1]
    assert f"'{site.name}' has ignored 5 messages and stored none" in str(trial.send_command(1, "checkup"))
    assert "case-sensitive" in site.publish("a", {"ts": T0, "Data": {"v": 1}})[0]
    with pytest.raises(CallerError, match="ignored, because the payload has no value at 'data'"):
        site.sql(f"PREVIEW MQTT RULE {site.clauses} FOR '{site.name}/a' PAYLOAD '1'")


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("fields='values.v'", "use list='values'"),
        ("list='Values', fields='Values.v'", "use list='values'"),
        ("list='values', fields='values.parts.v'", "use list='values.parts'"),
    ],
)
def test_fields_in_a_list_that_the_rule_misses_are_rejected(trial: Trial, options: str, advice: str) -> None:
    site = Site(trial, options)
    assert advice in site.publish("a", {"values": [{"v": 1, "parts": [{"v": 2}]}]})[0]
    assert site.publish("a", {"values": [{"v": None, "q": 0}]}) == [""]
    assert [site.status()[name] for name in ("stored", "kept", "ignored")] == [0, 1, 1]


def test_rule_ignores_topics_but_takes_none_from_another_rule(trial: Trial) -> None:
    site = Site(trial)
    name = site.name
    options = f"list='l', ignore='{name}/bridge, {name}/#'"
    site.sql(f"CREATE OR REPLACE MQTT RULE {name} {site.clauses} WITH ({options})")
    site.sql(f"CREATE MQTT RULE {name}_other TOPIC '+/{{id}}/{name}' INTO {name}")
    for number, topic in enumerate(("a", "bridge", "a/LWT", f"b/{name}")):
        assert site.publish(topic, number) == [""]
    assert site.publish("bridge", b"\xff", user="sender") == [""]
    assert site.rows() == [{"value": 0}, {"value": 3}]
    assert [site.status()[key] for key in ("options", "stored", "ignored")] == [options, 1, 3]


def test_devices_on_two_nodes_create_their_columns_at_once(trial: Trial) -> None:
    site = Site(trial)

    async def start() -> list[list[str]]:
        return await asyncio.gather(*(site.send(f"{n:02}", {"v": n, f"k{n}": 1}, node=1 + n % 2) for n in range(30)))

    assert trial.run(start()) == [[""]] * 30
    assert site.rows() == [{"v": n, f"k{n}": 1} for n in range(30)]


def test_device_with_changing_keys_uses_up_only_its_own_columns(trial: Trial) -> None:
    site = Site(trial, "max_columns=3")
    errors = [site.publish("bad", {"v": n, f"k{n}": 1}, node=1 + n % 2)[0] for n in range(4)]
    assert ["already added 3 columns" in error for error in errors] == [False, False, True, True]
    assert site.publish("good", {"new": 1}) == [""]
    assert site.rows() == [{"v": 0, "k0": 1}, {"v": 1, "k1": 1}, {"v": 2}, {"v": 3}, {"new": 1}]
    site.sql(f"ALTER TABLE {site.name} DROP COLUMN k0")
    assert site.publish("bad", {"k9": 1}) == [""]


def test_message_has_only_the_privileges_of_its_sender(trial: Trial) -> None:
    site = Site(trial)
    site.sql("GRANT SELECT ON DATABASE plant TO USER sender")
    assert "INSERT" in site.publish("a", {"v": 1}, user="sender")[0]
    site.sql("GRANT INSERT ON DATABASE plant TO USER sender")
    (error,) = site.publish("a", {"v": 2}, user="sender")
    assert f"CREATE ON plant.{site.name}, or create the table" in error
    assert "column" not in error
    site.publish("a", {"v": 3})
    assert "ALTER" in site.publish("a", {"v": 4, "w": 4}, user="sender")[0]
    assert site.rows() == [{"v": 3}, {"v": 4}]
    for statement in (
        "SHOW MQTT RULES",
        "SHOW MQTT REJECTIONS",
        f"DROP MQTT RULE {site.name}",
        "CREATE MQTT RULE mine TOPIC '#' INTO mine",
        f"PREVIEW MQTT RULE {site.clauses} FOR 'a' PAYLOAD '1'",
    ):
        assert SqlSession(trial, user="sender").code(statement) == 803


def test_rule_is_previewed_replaced_and_dropped(trial: Trial) -> None:
    options = "time='At', time_zone='Europe/Berlin', tags='a.B AS c'"
    site = Site(trial, options)
    payload = '{"At": "2026-03-01 06:00", "a": {"B": "x"}, "v": 1}'
    preview = site.sql(f"PREVIEW MQTT RULE {site.clauses} FOR '{site.name}/a' PAYLOAD '{payload}'")
    assert site.sql.code(f"DESC {site.name}") == 550
    site.publish("a", payload.encode())
    assert preview == site.sql(f"SELECT * FROM {site.name}") == [(T0, "a", "x", 1)]
    assert [row[4] for row in site.sql("SHOW MQTT RULES") if row[0] == site.name] == [options]
    assert site.sql.code(f"CREATE MQTT RULE {site.name} TOPIC 'other' INTO t") == 701
    assert site.sql.code(f"CREATE MQTT RULE other TOPIC '{site.name}/{{unit}}' INTO t") == 701
    site.sql(f"CREATE OR REPLACE MQTT RULE {site.name} TOPIC '{site.name}/{{id}}' INTO {site.name}")
    site.sql(f"DROP TABLE {site.name}")
    assert (site.publish("a", 5, node=2), site.rows()) == ([""], [{"value": 5}])
    site.sql(f"DROP MQTT RULE {site.name}")
    site.sql(f"DROP MQTT RULE IF EXISTS {site.name}")
    assert "without an MQTT rule" in site.publish("a", 5, node=2)[0]


@pytest.mark.parametrize(
    ("clauses", "reason"),
    [
        ("'a/#/b' INTO t", "level '#'"),
        ("'{a#}/b' INTO t", "the last one"),
        ("'a' INTO t WITH (ignore='{b}')", "named level"),
        ("'a' INTO t WITH (ignore='#/b')", "level '#'"),
        ("'a' INTO t WITH (list='b, c')", "one path"),
        ("'plug-{id}' INTO t", "whole level"),
        ("'{a}/{A}' INTO t", "twice"),
        ("'{time}' INTO t", "time column"),
        ("'a' INTO information_schema.t", "only be queried"),
        ("'a' INTO \"a/b\".t", "database name"),
        ("'a' INTO t WITH (tag='x')", "unknown option"),
        ("'a' INTO t WITH (time_unit='s')", "add time="),
        ("'a' INTO t WITH (time='t', time_unit='h')", "unknown time_unit"),
        ("'a' INTO t WITH (time='t', time_zone='Mars')", "time zone"),
        ("'a' INTO t WITH (max_columns=1.5)", "integer"),
    ],
)
def test_invalid_rule_is_refused(trial: Trial, clauses: str, reason: str) -> None:
    with pytest.raises(CallerError, match=reason):
        SqlSession(trial)(f"CREATE MQTT RULE invalid TOPIC {clauses}")


@pytest.mark.parametrize("options", ["tags='b'", "time='a', time_unit='ns'", "time='a.b', fields='a'"])
def test_any_json_is_stored_or_rejected_and_so_never_blocks_a_bridge(trial: Trial, options: str) -> None:
    rng = random.Random(2)
    scalars = [None, True, -1, 0.5, T0, 10**30, 1e308, float("-inf"), "", "1e999", "é\0", "0001-01-01T00:00+14:00"]

    def document(depth: int) -> Any:
        if not depth or rng.random() < 0.3:
            return rng.choice([T0, rng.choice(scalars)])
        items = {key: document(depth - 1) for key in rng.sample(["a", "A", "b", "a.b", "id", ""], rng.randint(0, 5))}
        return items if rng.random() < 0.8 else list(items.values())

    site = Site(trial, options)
    assert 0 < site.publish("a", *(document(2) for _ in range(100))).count("") < 100


def test_most_specific_of_the_filters_that_paho_matches_is_chosen() -> None:
    rng = random.Random(1)

    def levels(*choices: str) -> str:
        return "/".join(rng.choices(choices, k=rng.randint(1, 3)))

    for _ in range(500):
        filters = [levels("a", "$b", "", "+", "+") + rng.choice(["", "/#"]) for _ in range(6)]
        topic = levels("a", "$b", "")
        matching = [pattern for pattern in filters if topic_matches_sub(pattern, topic)]
        matching.sort(key=lambda pattern: [{"+": 1, "#": 2}.get(level, 0) for level in pattern.split("/")])
        rule = TopicTree(MqttRule("", pattern, "", "") for pattern in filters).match(topic)
        assert ([rule.topic] if rule else []) == matching[:1]


@pytest.mark.parametrize("hour", [0, 1])
def test_repeated_local_hour_is_the_one_near_the_arrival(hour: int) -> None:
    sent_ns = int(datetime(2026, 10, 25, hour, 30, tzinfo=UTC).timestamp()) * 10**9
    assert read_time_ns("2026-10-25T02:30:00", "", ZoneInfo("Europe/Berlin"), sent_ns + 10**9) == sent_ns


def test_times_of_arrival_stay_distinct_in_a_large_fleet() -> None:
    arrivals = ArrivalTimes(lambda: 5)
    for expected in 5, 6:
        assert {arrivals.assign(str(device)) for device in range(3 * ARRIVALS_KEPT_MIN)} == {expected}
