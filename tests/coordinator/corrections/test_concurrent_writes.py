"""Corrections do not undo the writes that are acknowledged between their query and their steps."""

import asyncio
from collections.abc import Iterator
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.cluster.serving.writes import WriteServing
from iotdb_cluster.coordinator.corrections.reads import CorrectionReads
from iotdb_cluster.coordinator.write.writer import ChangeEntries
from iotdb_cluster.meta.levels import FEATURE_LEVELS
from tests.coordinator.corrections.test_atomicity import followed_by
from tests.simulator.tables.clients import small_steps
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

ALL_ROWS = "SELECT time, temp, hum FROM m ORDER BY time"


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with small_steps(), Trial(1) as cluster:
        yield cluster


def with_rows(trial: Trial) -> SqlSession:
    session = SqlSession(trial)
    session("DROP DATABASE IF EXISTS plant")
    session("CREATE DATABASE plant")
    session("CREATE TABLE m (k TAG, temp DOUBLE, hum INT32)")
    session("INSERT INTO m VALUES (1, 'a', -99, 40), (2, 'a', -99, 50), (3, 'b', 8, 60)")
    return session


@pytest.fixture
def sql(trial: Trial) -> SqlSession:
    return with_rows(trial)


@pytest.mark.parametrize("maintenance", ["SHOW TABLES", "FLUSH"])
@pytest.mark.parametrize(
    ("correction", "written", "expected"),
    [
        ("UPDATE m SET temp = temp + 1", "(1, 'a', 5, NULL)", [(1, 5, 40), (2, -98, 50), (3, 9, 60)]),
        ("UPDATE m SET temp = -temp, hum = -hum", "(1, 'a', 5, NULL)", [(1, 5, -40), (2, 99, -50), (3, -8, -60)]),
        ("UPDATE m SET hum = CAST(temp AS INT32)", "(3, 'b', 1, 2)", [(1, -99, -99), (2, -99, -99), (3, 1, 2)]),
        ("UPDATE m SET hum = NULL WHERE temp < -50", "(1, 'a', 5, 40)", [(1, 5, 40), (2, -99, None), (3, 8, 60)]),
        ('DELETE FROM m WHERE m."temp" < -50', "(2, 'a', 5, NULL)", [(2, 5, 50), (3, 8, 60)]),
        ("DELETE FROM m WHERE temp > 0", "(3, 'b', -1, 0)", [(1, -99, 40), (2, -99, 50), (3, -1, 0)]),
        ("DELETE FROM m WHERE temp < (SELECT avg(temp) FROM m)", "(1, 'a', 7, 7)", [(1, 7, 7), (3, 8, 60)]),
        ("UPDATE m SET hum = 0", "(1, 'a', 5, 5)", [(1, 5, 0), (2, -99, 0), (3, 8, 0)]),  # as if it had run later
    ],
)
def test_a_write_after_the_query_stays(
    trial: Trial, sql: SqlSession, correction: str, written: str, expected: list[Any], maintenance: str
) -> None:
    with followed_by(trial, CorrectionReads, "compute", f"INSERT INTO m VALUES {written}", maintenance):
        sql(correction)
    assert sql(ALL_ROWS) == expected


@pytest.mark.parametrize("before", ["SHOW TABLES", "FLUSH"])
@pytest.mark.parametrize("after", [(), ("FLUSH",), ("FLUSH", "MERGE")])
def test_a_write_during_the_comparison_stays(trial: Trial, sql: SqlSession, before: str, after: tuple[str]) -> None:
    sql(before)
    hold, pending = WriteServing.hold_proposals, [["INSERT INTO m VALUES (2, 'a', 5, NULL)", *after]]

    class LateHold:
        def __init__(self, *arguments: Any) -> None:
            self.held = hold(*arguments)

        async def __aenter__(self) -> None:
            for statement in pending.pop() if pending else ():
                await SqlSession(trial, 2).rows(statement)
            await self.held.__aenter__()

        async def __aexit__(self, *details: Any) -> None:
            await self.held.__aexit__(*details)

    with patch.object(WriteServing, "hold_proposals", lambda *arguments: LateHold(*arguments)):
        sql("UPDATE m SET temp = temp + 1 WHERE k = 'a'")
    assert not pending
    assert sql(ALL_ROWS) == [(1, -98, 40), (2, 5, 50), (3, 8, 60)]


@pytest.mark.parametrize("maintenance", ["SHOW TABLES", "FLUSH"])
@pytest.mark.parametrize(
    ("kind", "old", "new"),
    [
        ("BOOLEAN", "true", "false"),
        ("FLOAT", "0.1", "0.2"),
        ("DOUBLE", "'NaN'", "0.0"),
        ("DOUBLE", "-0.0", "1"),
        ("INT64", "9007199254740993", "9007199254740992"),
        ("DATE", "'2024-02-29'", "'2024-03-01'"),
        ("TIMESTAMP", "'2024-02-29T01:00:00Z'", "'2024-02-29T01:00:01Z'"),
        ("STRING", "''", "'é'"),
        ("TEXT", f"'{'x' * 300}a'", f"'{'x' * 300}b'"),
        ("BLOB", "X'00ff'", "X'00fe'"),
        ("INT32", "NULL", "0"),
    ],
    ids=lambda value: value[:12],
)
def test_values_of_every_type_are_compared(
    trial: Trial, sql: SqlSession, kind: str, old: str, new: str, maintenance: str
) -> None:
    sql(f"CREATE TABLE one (v {kind}, n INT32)")
    sql(f"INSERT INTO one VALUES (1, {old}, 0), (2, {old}, 0), (3, {new}, 0)")
    sql(maintenance)
    with followed_by(trial, CorrectionReads, "compute", f"INSERT INTO one VALUES (2, {new}, 0)"):
        sql("UPDATE one SET n = 1 WHERE (v IS NULL OR v IS NOT NULL) AND time < 4")
    assert sql("SELECT n FROM one ORDER BY time") == [(1,), (0,), (1,)]


def test_a_step_whose_rows_have_all_changed_is_final_and_can_be_undone(trial: Trial, sql: SqlSession) -> None:
    with (
        patch.object(ChangeEntries, "write", autospec=True, side_effect=ChangeEntries.write) as write,
        followed_by(trial, CorrectionReads, "compute", "INSERT INTO m VALUES (3, 'b', 30, NULL)"),
    ):
        sql("UPDATE m SET temp = temp - 1 WHERE temp > 0")
    sql("INSERT INTO m VALUES (3, 'b', 8, NULL)")
    ((entries, *step, _), _), *_ = write.call_args_list
    outcomes = trial.run(entries.write(*step, trial.nodes[1].context.deadline(5_000)))
    assert [error for _, error in outcomes] == [None]
    sql(f"UNDO {sql('SHOW UNDO')[-1][0]}")
    assert sql(ALL_ROWS) == [(1, -99, 40), (2, -99, 50), (3, 8, 60)]


@pytest.mark.parametrize("seed", range(3))
def test_senders_overwrite_rows_throughout_a_correction(trial: Trial, sql: SqlSession, seed: int) -> None:
    rng = Random(seed)
    rows = [(700 * tick, device) for tick in range(12) for device in "cde"]
    sql("INSERT INTO m(time, k, temp) VALUES " + ", ".join(f"({time}, '{device}', 20)" for time, device in rows))
    overwritten = set()

    async def run() -> None:
        update = asyncio.ensure_future(SqlSession(trial, 3).rows("UPDATE m SET temp = temp - 0.5"))
        while not update.done():
            overwritten.add(row := rng.choice(rows))
            await SqlSession(trial, 2).rows(f"INSERT INTO m(time, k, temp) VALUES ({row[0]}, '{row[1]}', 30)")
        await update

    trial.run(run())
    assert len(overwritten) > 3
    for time, device, temp in sql("SELECT time, k, temp FROM m WHERE k > 'b'"):
        assert temp in ((30, 29.5) if (time, device) in overwritten else (19.5,))


def test_steps_keep_their_earlier_form_beside_an_earlier_release() -> None:
    level = FEATURE_LEVELS["conditional_corrections"] - 1
    with patch("iotdb_cluster.cluster.membership.registration.LEVEL", level), Trial(1, nodes=1, replication=1) as trial:
        sql = with_rows(trial)
        with patch.object(ChangeEntries, "write", autospec=True, side_effect=ChangeEntries.write) as write:
            sql("UPDATE m SET temp = temp + 1")
        assert {call.args[3] for call in write.call_args_list} == {None}
        assert sql(ALL_ROWS) == [(1, -98, 40), (2, -98, 50), (3, 9, 60)]
