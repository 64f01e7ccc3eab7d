"""An undo survives crashes and changes of members, and names what no node has kept."""

import asyncio
from contextlib import suppress

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.meta.undo_records import UndoState
from tests.coordinator.undo.support import (
    READINGS,
    WEEK,
    create_meters,
    insert,
    kept_files,
    readings,
    slip,
    tree_session,
)
from tests.coordinator.views.support import refuses
from tests.simulator.client import SimulatedClient
from tests.support.simulated_cluster import CLIENT_PORT, Trial, node_name
from tests.support.simulated_sessions import SqlSession


class ShrinkingTrial(Trial):
    removes = True


def until_settled(trial):
    trial.poll(lambda: trial.state().change is None and len(trial.state().nodes) == len(trial.numbers), 300_000)


def test_copies_move_when_the_only_node_is_replaced():
    with ShrinkingTrial(1, nodes=1, replication=1) as trial:
        sql = create_meters(trial)
        numbers = [slip(sql, text) for text in ("UPDATE meters SET kw = 0", "DELETE FROM meters", "DROP TABLE meters")]
        trial.add(2)
        trial.numbers.append(2)
        until_settled(trial)
        trial.send_command(2, "remove-node", target="1")
        trial.numbers.remove(1)
        trial.poll(lambda: 1 in trial.removed(), 300_000)

        sql = SqlSession(trial, 2)
        for number in reversed(numbers):
            sql(f"UNDO {number}")
        assert readings(sql) == READINGS


def test_a_damaged_copy_is_read_elsewhere_and_a_missing_one_is_named():
    with Trial(2, nodes=3, partition_interval_ms=WEEK) as trial:
        sql = create_meters(trial)
        number = slip(sql, "DELETE FROM meters")
        sql("SHOW UNDO")
        leader = trial.leader(META_GROUP)
        for node in trial.numbers:
            for path in kept_files(trial, node):
                if path.endswith(".1.copy"):
                    trial.disk(node).remove(path)
                elif node == leader and path.endswith(".copy"):
                    trial.disk(node).flip(path, 20)
        refuses(sql, f"UNDO {number}", r"rows of plant\.meters between 1970-01-08.* and 1970-01-15.* is missing")
        assert readings(sql) == READINGS[:12] + READINGS[24:]
        assert f"UNDO {number} is incomplete" in str(trial.send_command(leader, "checkup"))


def crash_during(trial, sql, statement, delay_ms):
    """Cut the power of all nodes during a statement, and start them again."""

    async def execute():
        with suppress(CallerError):
            await SimulatedClient(trial.world, node_name(1), CLIENT_PORT, tables=True).status_of(statement)

    async def start():
        task = asyncio.create_task(execute())
        await asyncio.sleep(delay_ms / 1000)
        return task

    task = trial.run(start())
    trial.restart_all()
    task.cancel()
    trial.poll(lambda: not trial.state().undo.unfinished)
    sql(statement)


@pytest.mark.parametrize("delay_ms", [8, 20, 40, 70, 110])
def test_an_undo_continues_after_a_power_cut_and_keeps_the_newer_rows(trial, sql, delay_ms):
    tree = tree_session(trial)
    tree("CREATE TIMESERIES root.plant.d1.wh INT64")
    tree("INSERT INTO root.plant.d1 (time, wh) VALUES (1, 1), (2, 2)")
    series, table = slip(tree, "DELETE TIMESERIES root.plant.d1.wh"), slip(sql, "DROP TABLE meters")
    tree("INSERT INTO root.plant.d1 (time, wh) VALUES (2, 20), (3, 30)")
    sql("CREATE TABLE meters (meter TAG, kw DOUBLE, note STRING)")
    insert(sql, [(0, "a", 5.0, None)])

    for number in (series, table):
        crash_during(trial, sql, f"UNDO {number}", delay_ms)
    assert tree("SELECT wh FROM root.plant.d1") == [(1,), (20,), (30,)]
    assert readings(sql) == [(0, "a", 5.0, "ok"), *READINGS[1:]]
    (replaced,) = (record for record in trial.state().undo.all() if record.state is not UndoState.UNDONE)
    sql(f"UNDO {replaced.number}")
    assert readings(sql) == READINGS


@pytest.mark.parametrize("delay_ms", [10, 25, 45, 70])
def test_rows_with_an_interim_tag_survive_a_power_cut_of_the_undo(trial, sql, delay_ms):
    number = slip(sql, "ALTER TABLE meters DROP COLUMN model")
    sql("ALTER TABLE meters ADD COLUMN model TAG")
    later = trial.nodes[1].context.clock.wall_ms() + 60_000
    insert(sql, [(0, "a", "new", 5.0), (later, "a", "newer", 6.0)], "time, meter, model, kw")
    correction = slip(sql, "UPDATE meters SET note = 'x' WHERE kw = 6.0")
    refuses(sql, f"UNDO {number}", f"first run UNDO {correction}")
    sql(f"UNDO {correction}")

    crash_during(trial, sql, f"UNDO {number}", delay_ms)
    assert readings(sql) == [(0, "a", 5.0, "ok"), *READINGS[1:], (later, "a", 6.0, None)]
    assert sql("SHOW DEVICES FROM meters") == [("a", "newer"), ("b", "model b"), ("c", None)]


@pytest.mark.parametrize("flushes", [False, True])
def test_a_power_cut_right_after_a_statement_loses_no_copy(trial, sql, flushes):
    for statement in ("UPDATE meters SET note = 'x'", "DELETE DEVICES FROM meters"):
        number = slip(sql, statement)
        if flushes:
            sql("FLUSH")
        trial.restart_all()
        sql(f"UNDO {number}")
        assert readings(sql) == READINGS
