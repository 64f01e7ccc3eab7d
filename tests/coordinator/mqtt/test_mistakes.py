"""An operator's mistakes lose no reading, and their reports lead to the repair."""

import json
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import OutcomeUnknown
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.coordinator.write.service import WriteService
from tests.coordinator.mqtt.fleet import T0, TABLE_FORMATS, Fleet
from tests.support.simulated_cluster import Trial


def set_rule(fleet: Fleet, options: str) -> None:
    rule = f"MQTT RULE {fleet.name} TOPIC '{fleet.name}/{{site}}/{{unit}}' INTO {fleet.table}"
    fleet.sql(f"CREATE OR REPLACE {rule}" + (f" WITH ({options})" if options else ""))


@pytest.mark.parametrize("mistake", ["time='tz'", "time='ts', time_unit='s'", "time='ts', fields='A, B'"])
def test_messages_wait_for_the_correction_of_their_rule(trial: Trial, mistake: str) -> None:
    fleet = Fleet(trial, "rule")
    set_rule(fleet, mistake)
    batch = fleet.message({"a": 0.5}, {"t": 1, "a": 1.5, "b": 2.5})
    assert fleet.send(batch, fleet.message({"a": 3.5})) == ["kept"] * 2
    assert fleet.replay() == (0, 2, 0)
    set_rule(fleet, "time='ts', fields='absent'")
    assert fleet.replay() == (0, 2, 0)
    fleet.sql(f"DROP MQTT RULE {fleet.name}")
    assert fleet.replay() == (0, 2, 0)
    assert "no rule" in fleet.waiting()[0][1]

    set_rule(fleet, "time='ts'")
    assert fleet.replay() == (1, 1, 1)
    assert fleet.rows("time, a") == [(T0, 3.5), (T0 + 1, 1.5)]
    fleet.delete_rows()
    fleet.add_field("b")
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows("time, a, b") == [(T0 + 1, None, 2.5)]


def test_payloads_without_a_time_get_their_times_of_arrival_and_only_their_own_device(trial: Trial) -> None:
    fleet = Fleet(trial, "rule", is_timed=False)
    set_rule(fleet, "time='ts'")
    began_ms = trial.nodes[1].context.world.clock.wall_ms()
    fleet.send(fleet.message({"a": 0.5}, {"a": 1.5}), fleet.message({"a": 2.5}), fleet.message({"a": 9}, unit="other"))
    trial.simulation.run_until(2_000)
    set_rule(fleet, "")
    assert fleet.replay() == (2, 1, 0)
    assert fleet.rows(f"a, time BETWEEN {began_ms} AND {began_ms + 1_000}") == [(0.5, True), (1.5, True), (2.5, True)]


def test_firmware_may_move_its_readings_into_a_list(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    topic, items = fleet.message({"a": 0.5}, {"t": 1, "a": 1.5})
    assert fleet.send((topic, json.dumps({"log": json.loads(items)}))) == ["kept"]
    set_rule(fleet, "time='ts', list='log', fields='log'")
    assert fleet.replay() == (0, 1, 0)
    set_rule(fleet, "time='log.ts', fields='log'")
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows("time, a") == [(T0, 0.5), (T0 + 1, 1.5)]


@pytest.mark.parametrize("form", TABLE_FORMATS)
def test_the_error_says_what_kind_of_column_to_add(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    fleet.publish({"b": 1.5})
    assert "DOUBLE FIELD 'b'" in fleet.waiting()[0][1]
    fleet.sql(f"DROP TABLE {fleet.table}")
    fleet.create_table("unit TAG, b DOUBLE")
    fleet.replay()
    assert "STRING TAG 'site'" in fleet.waiting()[0][1]
    assert "ALTER TABLE" in fleet.waiting()[0][1]


def test_doctor_reports_a_cause_once_for_all_topics(trial: Trial) -> None:
    fleet = Fleet(trial, "lines")
    _, payload = fleet.message({"b": 1.5})
    fleet.send(*((f"{fleet.name}/{number}", payload) for number in range(30)))
    finding = f"30 MQTT messages waiting on the topic '{fleet.name}/0' and 29 more, from {fleet.name}:"
    assert str(trial.send_command(1, "checkup")).count(finding) == 1


def test_a_replay_warns_if_it_selects_none_of_the_waiting_messages(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    fleet.publish({"b": 1.5})
    service = fleet.sql.service
    for clause, count in ("FOR USER nobody", 1), (f"TOPIC '{fleet.name}/*'", 1), (f"FOR USER {fleet.name}", 0):
        options = {"fetch_rows": 1, "timeout_ms": 0, "query_id": service.next_query_id()}
        replay = service.handler.execute(fleet.sql.session, f"REPLAY MQTT MESSAGES {clause}", "any", **options)
        assert len(trial.run(replay).header.warnings) == count


@pytest.mark.parametrize("extra", [{}, {"b": 9.5}])
def test_the_records_of_a_batch_that_do_not_match_wait_by_themselves(trial: Trial, extra: dict[str, float]) -> None:
    fleet = Fleet(trial, "rule")
    records = [{"ts": True, "a": 7.5}, {"ts": T0, "a": 0.5} | extra, {"at": T0 + 1, "a": 1.5}]
    set_rule(fleet, "time='log.ts', fields='log'")
    assert fleet.send((fleet.message()[0], json.dumps({"log": records}))) == ["kept"]
    fleet.add_field("b")
    assert fleet.replay() == (len(extra), 1, 0)
    assert fleet.rows() == [(0.5, extra.get("b"))]

    fleet.delete_rows()
    set_rule(fleet, "")
    assert fleet.replay() == (0, 1, 0)
    assert "divides" in fleet.waiting()[0][1]
    set_rule(fleet, "time='log.at', fields='log'")
    assert fleet.replay() == (0, 1, 0)
    assert fleet.rows("time, a, b") == [(T0 + 1, 1.5, None)]
    set_rule(fleet, "list='log', fields='log.a'")
    assert fleet.replay() == (1, 0, 0)
    assert set(fleet.rows("a")) == {(1.5,), (7.5,)}


def test_a_mismatch_does_not_acknowledge_a_batch_whose_write_has_failed(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    batch = fleet.message()[0], json.dumps([{"a": 0.5}, {"ts": T0, "a": 1.5}])
    failure = WriteFailure(origin=0, rows=None, error=OutcomeUnknown("no quorum"))
    with patch.object(WriteService, "write_table_rows", side_effect=[[failure], []]):
        assert fleet.send(batch) == ["unacknowledged"]


@pytest.mark.parametrize("form", ["rule", "tree"])
def test_drop_user_warns_about_the_messages_of_that_account(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    fleet.publish({"b": 1.5}, {"b": 2.5})
    assert f"2 kept MQTT messages of {fleet.name} will keep waiting" in fleet.sql.warnings(f"DROP USER {fleet.name}")[0]
    fleet.add_user(fleet.name)
    assert not fleet.sql.warnings(f"DROP USER {fleet.name}")


@pytest.mark.parametrize("form", TABLE_FORMATS)
def test_the_default_ttl_does_not_drop_readings_for_a_missing_table(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    fleet.sql(f"ALTER DATABASE {fleet.name} SET PROPERTIES TTL=1h")
    fleet.sql(f"DROP TABLE {fleet.table}")
    late = -2 * HOUR_MS
    assert fleet.publish({"t": late, "a": 0.5}) == ["kept"]
    assert fleet.replay() == (0, 1, 0)

    fleet.sql(f"CREATE TABLE {fleet.table} (site TAG, unit TAG, a DOUBLE) WITH (TTL='INF')")
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows("time, a") == [(T0 + late, 0.5)]
