"""After a repair, a replay stores exactly the acknowledged values that are missing."""

from __future__ import annotations

import asyncio
import json
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.cluster.serving import ComparedInserts
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown
from iotdb_cluster.coordinator.mqtt import kept_table, replay
from iotdb_cluster.coordinator.write.compared_entries import ComparedEntries
from tests.coordinator.mqtt.fleet import FORMATS, T0, TABLE_FORMATS, Fleet
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.mark.parametrize("form", FORMATS)
def test_only_the_values_without_a_column_wait(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    text = 'é "x", y=\\'
    assert fleet.publish({"a": 1.5, "b": -2.5, "c": text}, {"t": 1, "a": 3.5}) == ["kept", "stored"]
    assert fleet.rows("a") == [(1.5,), (3.5,)]
    fleet.delete_rows()
    assert fleet.replay() == (0, 1, 0)

    fleet.add_field("b")
    assert fleet.replay() == (0, 1, 0)
    assert fleet.rows() == [(None, -2.5)]
    ((count, error),) = fleet.waiting()
    assert count == 1
    assert ("d.c" if form == "tree" else "'c'") in error

    fleet.delete_rows()
    fleet.add_field("c", "STRING")
    assert [fleet.replay(), fleet.replay()] == [(1, 0, 0), (0, 0, 0)]
    assert fleet.rows("a, b, c") == [(None, None, text)]
    assert not fleet.waiting()


@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize("page_bytes", [3_000, 1_000_000])
def test_each_cell_ends_with_its_last_acknowledged_value(trial: Trial, form: str, page_bytes: int) -> None:
    fleet = Fleet(trial, form)
    users = fleet.name, f"{fleet.name}b"
    fleet.add_user(users[1])
    fleet.grant(users[1])
    rng = Random(page_bytes)
    expected: dict[int, dict[str, Any]] = {}
    fates = []
    repairable = set[tuple[int, int]]()  # the steps and positions of messages
    overwritten = set[tuple[int, int]]()  # by a later message of their batch
    for step in range(8):
        if step == 7:
            fleet.add_field("b")
        messages = []
        writers: dict[tuple[int, str], tuple[int, int]] = {}
        for number in range(rng.randint(1, 3)):
            times = rng.sample(range(8), 2) if form == "rule" else rng.choices(range(8), k=3)
            readings = [{"t": t} | {key: rng.random() for key in rng.choice(["a", "b", "ab"])} for t in times]
            messages.append(fleet.message(*readings))
            for reading in readings:
                expected.setdefault(reading["t"], {}).update(reading)
                for key in reading.keys() - {"t"}:
                    if key == "b" and step < 7:
                        repairable.add((step, number))
                    elif form == "rule":
                        overwritten.update(filter(None, [writers.get((reading["t"], key))]))
                        writers[reading["t"], key] = step, number
        fates += fleet.send(*messages, user=rng.choice(users))
    assert set(fates) <= {"stored", "kept"}
    assert fates.count("kept") == len(repairable | overwritten)
    with (
        patch.multiple(kept_table, PAGE_BYTES=page_bytes, PLANNED_TIMES_MAX=page_bytes // 1_000),
        patch.object(replay, "WRITE_VALUES_MAX", page_bytes // 1_000),
    ):
        assert fleet.replay()[:2] == (len(repairable), len(overwritten))
    assert fleet.rows() == [(row.get("a"), row.get("b")) for _, row in sorted(expected.items())]


@pytest.mark.parametrize("form", ["lines", "tree"])
def test_the_known_values_of_a_kept_row_do_not_replace_a_later_row(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    assert fleet.send(fleet.message({"a": 1.5, "b": 1.5}, {"a": 2.5})) == ["kept"]
    assert fleet.rows("a") == [(2.5,)]


@pytest.mark.parametrize("form", TABLE_FORMATS)
def test_rows_keep_their_distinct_times_of_arrival_across_a_drop(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form, is_timed=False)
    assert fleet.publish({"a": 0.5, "b": 1.5}) == ["kept"]
    fleet.add_field("b")
    fleet.replay()
    assert fleet.rows() == [(0.5, 1.5)]

    fleet.sql(f"DROP DATABASE {fleet.name}")
    clock = trial.nodes[1].context.world.clock
    began_ms = clock.wall_ms()
    assert fleet.publish({"a": 1.5}, {"a": 2.5}, {"a": 3.5}) == ["kept"] * 3
    ended_ms = clock.wall_ms()
    trial.simulation.run_until(1_000)
    fleet.sql(f"CREATE DATABASE {fleet.name}")
    fleet.create_table()
    assert fleet.replay() == (3, 0, 0)
    assert fleet.rows(f"a, time BETWEEN {began_ms} AND {ended_ms}") == [(1.5, True), (2.5, True), (3.5, True)]
    assert not trial.state().tables.get(fleet.name, "rooms").has_truncated_times


@pytest.mark.parametrize("form", TABLE_FORMATS)
def test_a_conflict_of_types_waits_for_a_wider_column(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    fleet.add_field("b", "INT32")
    assert fleet.publish({"a": 1.5, "b": 1.5}, {"t": 1, "b": 2.5}, {"t": 1, "b": 7}) == ["kept", "kept", "stored"]
    fleet.sql(f"ALTER TABLE {fleet.table} ALTER COLUMN b SET DATA TYPE DOUBLE")
    fleet.sql("FLUSH")
    assert fleet.replay() == (2, 0, 1)
    assert fleet.rows() == [(1.5, 1.5), (None, 7.0)]


@pytest.mark.parametrize("form", TABLE_FORMATS)
@pytest.mark.parametrize("values_max", [1, 1_000])
def test_a_replay_sets_only_empty_attributes(trial: Trial, form: str, values_max: int) -> None:
    fleet = Fleet(trial, form)
    assert fleet.publish({"a": 1.5, "fw": "old", "model": "x"}, {"t": 1, "a": 1.5, "model": "y"}) == ["kept"] * 2
    fleet.add_field("fw", "ATTRIBUTE")
    fleet.add_field("model", "ATTRIBUTE")
    fleet.sql(f"UPDATE {fleet.table} SET fw = 'new'")
    with patch.object(replay, "WRITE_VALUES_MAX", values_max):
        assert fleet.replay() == (2, 0, 0)
    assert fleet.rows("fw, model") == [("new", "y")] * 2


def test_a_write_during_the_comparison_is_not_overwritten(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    fleet.publish({"a": 0.5, "b": 1.5})
    fleet.add_field("b")
    workers = trial.nodes[1].context.world.workers
    run = workers.run
    writes = []

    async def compare_slowly(work: Any, *arguments: Any, **options: Any) -> Any:
        outcome = await run(work, *arguments, **options)
        if getattr(work, "__qualname__", "").startswith(ComparedInserts.__name__):
            writes.append(asyncio.ensure_future(fleet.deliver(fleet.message({"b": 9.5}))))
            await asyncio.sleep(0.5)
        return outcome

    with patch.object(workers, "run", compare_slowly):
        fleet.replay()
    trial.until(writes[0].done)
    assert (writes[0].result(), fleet.rows("b")) == (["stored"], [(9.5,)])


@pytest.mark.parametrize("form", FORMATS)
def test_an_interrupted_replay_is_completed_by_the_next(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    fleet.publish({"b": 1.5}, {"b": 2.5})
    fleet.add_field("b")
    write = ComparedEntries.write
    failures = [OutcomeUnknown("interrupted")]

    async def fail_once(self: ComparedEntries, located: Any, *arguments: Any, **options: Any) -> Any:
        return [(located[0][0], failures.pop())] if failures else await write(self, located, *arguments, **options)

    for fault in (
        patch.object(ComparedEntries, "write", fail_once),
        patch.object(kept_table.KeptTable, "write", side_effect=OutcomeUnknown("interrupted")),
    ):
        with fault, pytest.raises(CallerError, match="interrupted"):
            fleet.replay()
    assert fleet.replay() == (2, 0, 1)
    assert fleet.rows("b") == [(2.5,)]


@pytest.mark.parametrize("form", FORMATS)
def test_a_replay_reports_no_conflict_that_only_an_aborted_one_has_met(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    fleet.publish({"b": 1.5})
    fleet.add_field("b")
    fleet.publish({"b": 9.5})
    write = ComparedEntries.write

    async def write_and_abort(*arguments: Any, **options: Any) -> Any:
        await write(*arguments, **options)
        raise RuntimeError("aborted")

    with patch.object(ComparedEntries, "write", write_and_abort), pytest.raises(RuntimeError, match="aborted"):
        fleet.replay()
    fleet.delete_rows()
    assert (fleet.replay(), fleet.rows("b")) == ((1, 0, 0), [(1.5,)])


@pytest.mark.parametrize("form", FORMATS)
def test_a_replay_has_the_current_privileges_of_the_same_account(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    late, recreated = f"{fleet.name}a", f"{fleet.name}b"
    for offset, user in enumerate((late, recreated)):
        fleet.add_user(user)
        assert fleet.publish({"a": 1.5}, user=user) == ["unacknowledged"]
        SqlSession(trial)(f"GRANT INSERT ON DATABASE other TO USER {user}")
        assert fleet.publish({"t": offset, "a": 1.5 + offset}, user=user) == ["kept"]
    assert fleet.replay() == (0, 2, 0)

    fleet.sql(f"DROP USER {recreated}")
    fleet.add_user(recreated)
    fleet.grant(late)
    fleet.grant(recreated)
    assert fleet.replay() == (1, 1, 0)
    assert fleet.rows("a") == [(1.5,)]
    assert "was dropped" in fleet.waiting()[0][1]
    assert fleet.sql(f"DISCARD MQTT MESSAGES FOR USER {recreated}") == [(1,)]


@pytest.mark.parametrize("form", TABLE_FORMATS)
def test_the_faults_of_a_sender_are_never_replayed(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    fleet.limit_to_own_device()
    topic, payload = fleet.message({"a": 1.5})
    faults = [(topic, payload.replace(str(T0), "\x01")), fleet.message({"a": "text", "b": 1.5}, unit="other")]
    assert fleet.send(*faults) == ["dropped"] * 2
    fleet.sql(f"DROP TABLE {fleet.table}")
    assert fleet.send(*faults) == ["dropped"] * 2
    fleet.create_table()
    fleet.grant_all()
    assert (fleet.replay(), fleet.rows("a")) == ((0, 4, 0), [])


def test_a_wrong_repair_of_the_rule_loses_nothing(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    fleet.publish({"a": 1.5, "b": 2.5})
    fleet.add_field("b")
    rule = f"CREATE OR REPLACE MQTT RULE {fleet.name} TOPIC '{fleet.name}/{{site}}/{{unit}}' INTO {fleet.table}"
    for mistake in f"DROP MQTT RULE {fleet.name}", rule, f"{rule} WITH (time='ts', fields='a')":
        fleet.sql(mistake)
        assert fleet.replay() == (0, 1, 0)
    fleet.sql(f"{rule} WITH (time='ts')")
    assert fleet.replay() == (1, 0, 0)
    assert fleet.rows() == [(1.5, 2.5)]


def test_discard_selects_by_topic_filter(trial: Trial) -> None:
    fleet = Fleet(trial, "lines")
    _, payload = fleet.message({"b": 1.5})
    fleet.send(*((f"{fleet.name}/{end}", payload) for end in ("a.b", "axb", "it's (é)", "c", "c/d", "c/d/e", "cc")))
    for end, count in ("a.b", 1), ("it''s (é)", 1), ("+/d", 1), ("c/#", 2), ("#", 2):
        assert fleet.sql(f"DISCARD MQTT MESSAGES TOPIC '{fleet.name}/{end}'") == [(count,)]
    assert fleet.sql.code("DISCARD MQTT MESSAGES TOPIC 'a/#/b'") == 701


@pytest.mark.slow
def test_messages_wait_for_a_limit_or_for_disabled_creation() -> None:
    with Trial(1, nodes=1, replication=1, account_future_ms_max=5_000, auto_create_schema=False) as trial:
        sql = SqlSession(trial, tables=False)
        for form in FORMATS:
            fleet = Fleet(trial, form)
            ahead = trial.nodes[1].context.world.clock.wall_ms() + 10_000 - T0
            assert fleet.publish({"t": ahead, "a": 1.5, "b": 2.5}) == ["kept"]
            if form == "tree":
                sql(f"DELETE DATABASE root.{fleet.name}")
            assert fleet.publish({"b": 0.5}, user="root") == ["kept"]
            if form == "tree":
                sql(f"CREATE DATABASE root.{fleet.name}")
                fleet.add_field("a")
            fleet.add_field("b")
            assert fleet.replay() == (1, 1, 0)
            trial.simulation.run_until(6_000)
            assert fleet.replay() == (1, 0, 0)
            assert set(fleet.rows()) == {(None, 0.5), (1.5, 2.5)}


@pytest.mark.parametrize("form", FORMATS)
def test_a_superseded_value_can_be_read_until_it_is_discarded(trial: Trial, form: str) -> None:
    fleet = Fleet(trial, form)
    other = f"{fleet.name}b"
    fleet.add_user(other)
    fleet.grant(other)
    fleet.publish({"b": 1.5}, user=other)
    fleet.send(fleet.message({"a": 0.5, "b": 2.5}, {"t": 1, "b": 3.5}))
    topic, payload = fleet.message({"b": 4.5})  # another device at the same time
    fleet.send((topic.replace("north", "south"), payload.replace("north", "south").replace('.d"', '.e"')))
    fleet.add_field("b")
    if form == "tree":
        fleet.sql(f"CREATE TIMESERIES root.{fleet.name}.e.b DOUBLE")
    assert fleet.sql(f"REPLAY MQTT MESSAGES FOR USER {other}") == [(1, 0, 0)]

    service = fleet.sql.service
    options = {"fetch_rows": 1, "timeout_ms": 0, "query_id": service.next_query_id()}
    replaying = service.handler.execute(
        fleet.sql.session, f"REPLAY MQTT MESSAGES FOR USER {fleet.name}", "any", **options
    )
    (warning,) = trial.run(replaying).header.warnings
    query = f"{warning[warning.index('SELECT') :]} AND user_name = '{fleet.name}'"
    fleet.delete_rows()
    trial.restart_all()
    fleet.move_to(trial)
    assert (fleet.replay(), fleet.rows(), fleet.waiting()) == ((0, 0, 0), [], [])
    samples = [json.loads(sample) for _, sample in SqlSession(trial)(query)]
    assert [(sample["time"], sample["values"]) for sample in samples] == [(T0, {"b": "2.5" if form == "tree" else 2.5})]

    assert fleet.sql(f"DISCARD MQTT MESSAGES FOR USER {fleet.name}") == [(1,)]
    assert not SqlSession(trial)(query)


def test_superseded_rows_expire(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    fleet.publish({"b": 1.5}, {"b": 2.5})
    fleet.add_field("b")
    assert fleet.replay() == (2, 0, 1)
    trial.simulation.run_until(100)
    with patch.object(kept_table, "SUPERSEDED_DAYS", 0):
        fleet.replay()
    assert fleet.sql(f"DISCARD MQTT MESSAGES FOR USER {fleet.name}") == [(0,)]
