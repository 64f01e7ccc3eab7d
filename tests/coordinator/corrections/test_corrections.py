"""UPDATE of fields, DELETE with any condition, and row counts, including races and interruptions."""

import asyncio
from collections.abc import Iterator
from itertools import product
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.coordinator.corrections import execution as corrections
from iotdb_cluster.coordinator.corrections.findings import correction_findings
from iotdb_cluster.coordinator.corrections.reads import CorrectionReads
from iotdb_cluster.coordinator.corrections.statement_driver import StatementDriver
from iotdb_cluster.coordinator.read.query_queue import QueryQueue
from iotdb_cluster.coordinator.write.writer import ChangeEntries
from iotdb_cluster.tables.writes.corrections import SAMPLES_MAX, TimeSample
from tests.coordinator.corrections.test_atomicity import followed_by, open_statements
from tests.simulator.tables.clients import small_steps
from tests.support.simulated_backups import files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

Row = tuple[Any, ...]  # time, k, t, n
ROWS: list[Row] = [
    (500 * tick, device, 99.0 if (tick + number) % 5 == 0 else float(tick), tick if number else None)
    for tick, (number, device) in product(range(8), enumerate(("a", "b.c", "d")))
]
CALIBRATE = "UPDATE m SET t = t - 0.5"
CALIBRATED = [(time, k, t - 0.5, n) for time, k, t, n in ROWS]
REMAINING = "the rows with time >= 1970-01-01T00:00:01Z remain"
MEAN = sum(row[2] for row in ROWS) / len(ROWS)


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with small_steps(), Trial(1) as cluster:
        yield cluster


def fill(sql: SqlSession, table: str = "m") -> None:
    sql(f"CREATE TABLE {table} (k TAG, site ATTRIBUTE, t DOUBLE, n INT32)")
    values = ", ".join(f"({time}, '{k}', '{k[0]}', {t}, {'NULL' if n is None else n})" for time, k, t, n in ROWS)
    sql(f"INSERT INTO {table} VALUES {values}")


@pytest.fixture
def sql(trial: Trial) -> SqlSession:
    session = SqlSession(trial)
    session("DROP DATABASE IF EXISTS plant")
    session("CREATE DATABASE plant")
    fill(session)
    return session


@pytest.fixture(scope="module")
def shared(trial: Trial) -> SqlSession:
    """Return a session in a database whose table `m` no test changes."""
    session = SqlSession(trial)
    session("CREATE DATABASE shared")
    session("USE shared")
    fill(session)
    return session


def stored(sql: SqlSession, table: str = "m") -> list[Row]:
    return sql(f"SELECT time, k, t, n FROM {table} ORDER BY time, k")


def findings(trial: Trial) -> list[str]:
    return [text for node in trial.built() for _, text, _ in correction_findings(node.context)]


def interrupt(sql: SqlSession, statement: str) -> None:
    """Make a statement fail after it has committed its first part, which has the rows before the time 1000."""
    original, calls = CorrectionReads.compute, []

    async def compute(*arguments: Any) -> Any:
        calls.append(arguments)
        if len(calls) == 3:
            raise CallerError(Status.TIME_OUT, "planted")
        return await original(*arguments)

    with (
        patch.object(CorrectionReads, "compute", compute),
        patch.object(TimeSample, "bounds", return_value=[1_000, 2_000]),
        pytest.raises(OutcomeUnknown, match="Run it again"),
    ):
        sql(statement)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "selects", "change"),
    [
        ("DELETE FROM m WHERE t > 95", lambda row: row[2] > 95, None),
        ("DELETE FROM m WHERE site = 'b' OR n IS NULL", lambda row: row[1] != "d", None),
        ("DELETE FROM m WHERE k <> 'a' AND time % 1000 = 0", lambda row: row[1] != "a" and not row[0] % 1000, None),
        ("DELETE FROM m WHERE t < (SELECT avg(t) FROM m)", lambda row: row[2] < MEAN, None),
        ("DELETE FROM m WHERE k = 'a' AND time >= 1000", lambda row: row[1] == "a" and row[0] >= 1000, None),
        ("UPDATE m SET t = NULL WHERE t > 95", lambda row: row[2] > 95, lambda _, n: (None, n)),
        ("UPDATE m SET t = NULL, n = NULL", lambda _: True, lambda *_: (None, None)),
        ("UPDATE m SET t = n, n = CAST(t AS INT64)", lambda _: True, lambda t, n: (n, t)),
        ("UPDATE m SET t = t - 0.5 WHERE m.k = 'a'", lambda row: row[1] == "a", lambda t, n: (t - 0.5, n)),
        ("UPDATE m SET t = t - (SELECT max(t) FROM m)", lambda _: True, lambda t, n: (t - 99, n)),
        ("UPDATE m SET t = 0 WHERE t < 0", lambda _: False, None),
    ],
)
def test_statement_changes_and_counts_the_selected_rows(
    sql: SqlSession, statement: str, selects: Any, change: Any
) -> None:
    sql("FLUSH")
    assert sql.counts(statement) == {statement.split()[0].lower() + "d": sum(map(selects, ROWS))}
    expected = [(*row[:2], *change(*row[2:])) if selects(row) else row for row in ROWS if change or not selects(row)]
    values = [t for _, _, t, _ in expected if t is not None]
    latest = {k: t for _, k, t, _ in expected if t is not None}
    for maintenance in ("FLUSH", "SHOW TABLES"):
        assert stored(sql) == expected
        assert sql("SELECT count(*), count(t), max(t) FROM m") == [
            (len(expected), len(values), max(values, default=None))
        ]
        assert {k: t for k, t in sql("SELECT k, last(t) FROM m GROUP BY k") if t is not None} == latest
        sql(maintenance)


@pytest.mark.slow
@pytest.mark.parametrize("maintenance", ["SHOW TABLES", "FLUSH"])
def test_corrections_reach_every_series_of_a_widened_field(sql: SqlSession, maintenance: str) -> None:
    values: dict[tuple[int, str], Any] = {(time, k): n for time, k, _, n in ROWS}

    def run(statement: str) -> None:
        sql(maintenance)
        sql(statement)
        assert {(time, k): n for time, k, _, n in stored(sql)} == values
        known = [n for n in values.values() if n is not None]
        assert sql("SELECT count(n), sum(n), max(n) FROM m") == [(len(known), sum(known), max(known))]
        latest = {k: n for (_, k), n in values.items() if n is not None}
        assert {k: n for k, n in sql("SELECT k, last(n) FROM m GROUP BY k") if n is not None} == latest

    run("ALTER TABLE m ALTER COLUMN n SET DATA TYPE INT64")
    values |= {key: n + 2**32 for key, n in values.items() if n and n >= 3}
    run(f"UPDATE m SET n = n + {2**32} WHERE n >= 3")
    run("ALTER TABLE m ALTER COLUMN n SET DATA TYPE DOUBLE")
    values |= {key: n + 0.5 for key, n in values.items() if n and key[0] >= 3000}
    run("UPDATE m SET n = n + 0.5 WHERE time >= 3000")
    values |= {key: None for key in values if key[0] in (500, 2000, 3500)}  # these have one, two and three series
    run("UPDATE m SET n = NULL WHERE time IN (500, 2000, 3500)")
    values = {key: n for key, n in values.items() if n not in (2, 2**32 + 3, 2**32 + 6.5)}
    run(f"DELETE FROM m WHERE n IN (2, {2**32 + 3}, {2**32 + 6.5})")


def test_an_update_is_refused_if_its_field_is_widened_meanwhile(trial: Trial, sql: SqlSession) -> None:
    with (
        followed_by(trial, CorrectionReads, "compute", "ALTER TABLE m ALTER COLUMN n SET DATA TYPE INT64"),
        pytest.raises(CallerError, match="changed nothing"),
    ):
        sql("UPDATE m SET n = NULL")
    assert stored(sql) == ROWS


def test_values_of_every_type_can_be_set_and_cleared(sql: SqlSession) -> None:
    columns = "b BOOLEAN, i INT64, f FLOAT, s STRING, x TEXT, y BLOB, d DATE, at TIMESTAMP"
    sql(f"CREATE TABLE one ({columns})")
    sql("INSERT INTO one VALUES (1, true, 5, 0.1, 'é', 'x', X'00ff', '2024-02-29', '2024-02-29T01:00:00Z')")
    sql(f"CREATE TABLE two ({columns})")
    sql("INSERT INTO two(time) VALUES (1)")
    sql(
        "UPDATE two SET b = true, i = 5, f = 0.1, s = 'é', x = 'x', y = X'00ff', d = '2024-02-29', "
        "at = '2024-02-29T01:00:00Z'"
    )
    assert sql("SELECT * FROM two") == sql("SELECT * FROM one")
    sql("UPDATE two SET " + ", ".join(f"{column.split()[0]} = NULL" for column in columns.split(", ")))
    assert sql("SELECT * FROM two") == [(1, *[None] * 8)]


@pytest.mark.parametrize(
    ("kind", "template"),
    [("DATE", "'2024-02-0{}'"), ("TIMESTAMP", "'2024-02-0{}T00:00:00Z'"), ("BLOB", "X'ff0{}'"), ("STRING", "'é{}'")],
)
@pytest.mark.parametrize("writes", [("INSERT", "UPDATE", "INSERT"), ("UPDATE", "INSERT", "UPDATE")], ids="-".join)
def test_update_and_insert_alternate_on_a_type_that_is_stored_as_another(
    shared: SqlSession, kind: str, template: str, writes: tuple[str, ...]
) -> None:
    shared("DROP TABLE IF EXISTS one")
    shared(f"CREATE TABLE one (v {kind})")
    shared("INSERT INTO one(time) VALUES (1)")
    for number, write in enumerate(writes, 1):
        value = template.format(number)
        shared(f"INSERT INTO one VALUES (1, {value})" if write == "INSERT" else f"UPDATE one SET v = {value}")
        assert shared(f"SELECT time FROM one WHERE v = {value}") == [(1,)]


@pytest.mark.parametrize(
    ("statement", "code"),
    [
        ("UPDATE m SET n = 1 / (7 - n)", 751),  # fails only in the last part
        ("UPDATE m SET n = CAST(n AS INT64) * 350000000", 507),
        ("UPDATE m SET n = t", 507),
        ("UPDATE m SET t = 'high'", 507),
        ("UPDATE m SET t = avg(t)", 701),
        ("UPDATE m SET t = 1, site = 'x'", 701),
        ("UPDATE m SET k = 'x'", 701),
        ("UPDATE m SET time = 1", 701),
        ("UPDATE m SET t = missing", 616),
        ("DELETE FROM m WHERE missing > 1", 616),
        ("DELETE FROM m WHERE t", 701),
    ],
)
def test_invalid_statement_changes_nothing(trial: Trial, shared: SqlSession, statement: str, code: int) -> None:
    assert shared.code(statement) == code
    assert stored(shared) == ROWS
    assert not findings(trial)


@pytest.mark.parametrize(
    ("statement", "ending"),
    [
        ("UPDATE m SET t = 1 WEHRE k = 'a'", "syntax error at or near: k = 'a'"),
        ("UPDATE m SET t = o.t FROM o WHERE o.k = m.k", "expected one expression, not: o.t FROM o"),
        ("UPDATE m SET t = (SELECT max(t) FROM m) WHERE t > 95 OR", "syntax error at or near: OR"),
        ("DELETE FROM m WHERE t > 95 k", "expected one expression, not: t > 95 k"),
    ],
)
def test_syntax_error_quotes_only_the_statement(shared: SqlSession, statement: str, ending: str) -> None:
    with pytest.raises(CallerError) as failure:
        shared(statement)
    assert failure.value.code == Status.SQL_PARSE_ERROR
    assert failure.value.message.endswith(ending)
    assert stored(shared) == ROWS


def test_delete_by_value_from_a_materialized_view_points_to_the_source(sql: SqlSession) -> None:
    sql("CREATE MATERIALIZED VIEW peaks AS SELECT date_bin(1s, time) AS time, max(t) AS t FROM m GROUP BY 1")
    with pytest.raises(CallerError, match="is a materialized view; its source accepts any condition"):
        sql("DELETE FROM peaks WHERE t > 95")


def test_table_without_rows_still_checks_the_statement(sql: SqlSession) -> None:
    sql("CREATE TABLE empty (t DOUBLE)")
    assert sql.counts("UPDATE empty SET t = 1") == {"updated": 0}
    assert sql.code("DELETE FROM empty WHERE missing > 1") == 616


def test_inserts_count_written_and_merged_rows(sql: SqlSession) -> None:
    insert = "INSERT INTO m(time, k, t) VALUES (1, 'a', 1)"
    assert sql.counts(insert) == {"written": 1, "merged": 0}
    assert sql.counts(f"{insert}, (1, 'b', 2), (1, 'a', 3), (2, 'a', 4)") == {"written": 3, "merged": 1}
    sql("CREATE TABLE total (t DOUBLE)")
    with patch("iotdb_cluster.coordinator.table_queries.inserts.SCAN_BATCH_ROWS", 5):
        assert sql.counts("INSERT INTO total SELECT time, 1 FROM m") == {"written": 10, "merged": 17}
    assert sql("SELECT count(*) FROM total") == [(10,)]
    assert sql.counts("UPDATE m SET site = 'x' WHERE k <> 'a'") == {"devices": 3}


def test_range_delete_succeeds_if_its_rows_cannot_be_counted(sql: SqlSession) -> None:
    with patch.object(CorrectionReads, "count", side_effect=CallerError(Status.TIME_OUT, "planted")):
        assert sql.counts("DELETE FROM m WHERE time > 0") is None
    assert stored(sql) == ROWS[:3]


def test_range_delete_does_not_wait_for_busy_queries(trial: Trial, sql: SqlSession) -> None:
    async def wait_forever(*_: Any) -> None:
        await asyncio.Event().wait()

    clock = trial.nodes[1].context.world.clock
    began_ms = clock.monotonic_ms()
    with patch.object(QueryQueue, "acquire", wait_forever):
        assert sql.counts("DELETE FROM m WHERE time > 0") is None
    assert clock.monotonic_ms() - began_ms < 1_000
    assert stored(sql) == ROWS[:3]
    assert not [row for row in sql("SHOW QUERIES") if "count(*)" in str(row)]


def test_reading_a_column_needs_the_select_privilege(trial: Trial, sql: SqlSession) -> None:
    sql("CREATE USER anna 'secret'")
    anna = SqlSession(trial, user="anna")
    assert {anna.code(text) for text in ("UPDATE m SET t = 1", "DELETE FROM m WHERE true")} == {803}
    sql("GRANT INSERT, DELETE ON m TO USER anna")
    for text in (CALIBRATE, "DELETE FROM m WHERE t > 95", "UPDATE m SET t = (SELECT max(t) FROM m)"):
        assert anna.code(text) == 803
    assert anna.counts("DELETE FROM m WHERE k = 'none'") is None
    assert anna.counts("UPDATE m SET n = 1") == {"updated": len(ROWS)}
    sql("GRANT SELECT ON m TO USER anna")
    fill(sql, "secret")
    assert anna.code("UPDATE m SET t = (SELECT max(t) FROM secret)") == 803
    with followed_by(trial, CorrectionReads, "compute", "REVOKE INSERT ON m FROM USER anna"):
        assert anna.code(CALIBRATE) == 803
    assert stored(sql) == [(*row[:3], 1) for row in ROWS]


@pytest.mark.parametrize("grant", ["SELECT ON m", "DELETE ON m", "DELETE ON DATABASE plant"])
def test_update_of_fields_needs_insert_and_also_select_or_delete(trial: Trial, sql: SqlSession, grant: str) -> None:
    erase = "UPDATE m SET t = NULL, n = NULL"
    sql("CREATE USER device 'secret'")
    sql("GRANT INSERT, ALTER, CREATE ON m TO USER device")
    sql("GRANT SELECT, DELETE ON other TO USER device")
    device = SqlSession(trial, user="device")
    with pytest.raises(CallerError, match=r"add privilege SELECT or DELETE ON plant\.m"):
        device(erase)
    assert device.counts("UPDATE m SET site = 'x'") == {"devices": 3}
    sql(f"GRANT {grant} TO USER device")
    with followed_by(trial, CorrectionReads, "compute", f"REVOKE {grant} FROM USER device"):
        assert device.code(erase) == 803
    assert stored(sql) == ROWS
    sql(f"GRANT {grant} TO USER device")
    assert device.counts(erase) == {"updated": len(ROWS)}
    sql("REVOKE INSERT ON m FROM USER device")
    assert device.code(erase) == 803
    sql("DROP USER device")


def test_insert_privilege_alone_neither_erases_nor_reveals_fields(trial: Trial, sql: SqlSession) -> None:
    sql("CREATE USER collector 'secret'")
    sql("GRANT INSERT ON ANY TO USER collector")
    collector = SqlSession(trial, user="collector")
    for text in (
        "UPDATE m SET t = 0",
        "UPDATE m SET t = NULL WHERE true",
        "UPDATE m SET t = (SELECT 1)",
        "UPDATE m SET site = 'x' WHERE k = 'a'",
        "INSERT INTO m(time, k, t) SELECT time, k, 0 FROM m",
        "INSERT INTO m(time, k, t) VALUES (1, 'a', (SELECT max(t) FROM m))",
        "DELETE FROM m",
        "DELETE FROM m WHERE 1 = 1",
        "DELETE DEVICES FROM m",
        "SHOW DEVICES FROM m",
        "EXPLAIN ANALYZE SELECT * FROM m",
        "ALTER TABLE m SET PROPERTIES TTL=1",
        "ALTER TABLE m DROP COLUMN t",
        "CREATE MATERIALIZED VIEW copy AS SELECT date_bin(1s, time) AS time, max(t) AS t FROM m GROUP BY 1",
    ):
        assert collector.code(text) == 803, text
    collector("INSERT INTO m(time, k, t, n) VALUES (500, 'd', NULL, NULL)")
    assert stored(sql) == ROWS


def test_read_only_mode_refuses_corrections(sql: SqlSession) -> None:
    statements = CALIBRATE, "DELETE FROM m WHERE t > 95"
    sql("SET SYSTEM TO READONLY")
    for text in statements:
        with pytest.raises(CallerError, match=r"(?i)read.only"):
            sql(text)
    sql("SET SYSTEM TO RUNNING")
    assert stored(sql) == ROWS
    assert sql.counts("DELETE FROM m WHERE time > 0") == {"deleted": len(ROWS) - 3}


@pytest.mark.parametrize("condition", ["time < 1000", "k = 'a'", "t > 95"])
def test_a_delete_counts_the_rows_that_a_longer_ttl_no_longer_shows(condition: str) -> None:
    with Trial(1, nodes=1, replication=1, ttl_grace_ms=3_600_000) as cluster:
        sql = SqlSession(cluster)
        sql("CREATE DATABASE plant")
        fill(sql)
        sql("ALTER TABLE m SET PROPERTIES TTL=1h")
        counts = sql.counts(f"DELETE FROM m WHERE {condition}")
        sql("ALTER TABLE m SET PROPERTIES TTL='INF'")
        assert counts == {"deleted": len(ROWS) - len(stored(sql))}


def test_rows_that_expire_during_a_correction_are_skipped(trial: Trial, sql: SqlSession) -> None:
    sql("INSERT INTO m(time, k, t) VALUES (now(), 'a', 1)")
    with followed_by(trial, CorrectionReads, "compute", "ALTER TABLE m SET PROPERTIES TTL=1d"):
        sql("UPDATE m SET t = t - (SELECT 0.5)")
    assert sql("SELECT t FROM m") == [(0.5,)]


def test_a_condition_does_not_read_a_dropped_field_as_null(trial: Trial, sql: SqlSession) -> None:
    with (
        followed_by(trial, corrections.CorrectionParts, "begin", "ALTER TABLE m DROP COLUMN t"),
        pytest.raises(CallerError, match="changed nothing"),
    ):
        sql("DELETE FROM m WHERE t IS NULL")
    assert sql("SELECT count(*) FROM m") == [(len(ROWS),)]


def test_materialized_view_follows_corrections(sql: SqlSession) -> None:
    query = "SELECT date_bin(1s, time) AS time, k, count(*) AS n, max(t) AS t FROM m GROUP BY 1, 2"
    sql(f"CREATE MATERIALIZED VIEW peaks AS {query}")
    for statement in ("SHOW TABLES", "DELETE FROM m WHERE t = 3", "UPDATE m SET t = NULL WHERE t > 95", CALIBRATE):
        sql(statement)
        sql("REFRESH MATERIALIZED VIEW peaks")
        assert sql("SELECT * FROM peaks ORDER BY 1, 2") == sql(f"{query} ORDER BY 1, 2")
    assert {sql.code(text) for text in ("UPDATE peaks SET t = 1", "DELETE FROM peaks WHERE t > 1")} == {701}


def test_concurrent_updates_through_all_nodes_lose_nothing(trial: Trial, sql: SqlSession) -> None:
    async def calibrate() -> None:
        await asyncio.gather(*(SqlSession(trial, node).rows(CALIBRATE) for node in trial.numbers * 2))

    trial.run(calibrate())
    assert stored(sql) == [(time, k, t - 3, n) for time, k, t, n in ROWS]


def test_an_update_does_not_bring_back_deleted_rows(trial: Trial, sql: SqlSession) -> None:
    original, deletes = CorrectionReads.compute, []

    async def compute(*arguments: Any) -> Any:
        rows = await original(*arguments)
        deletes.append(asyncio.ensure_future(SqlSession(trial, 2).rows("DELETE FROM m WHERE time > 0")))
        await asyncio.sleep(0.5)
        return rows

    with patch.object(CorrectionReads, "compute", compute):
        sql("UPDATE m SET t = t - (SELECT 0.5)")
    trial.until(deletes[0].done)
    assert deletes[0].result() == []
    assert stored(sql) == CALIBRATED[:3]


def test_a_delayed_step_does_not_undo_later_writes(trial: Trial, sql: SqlSession) -> None:
    with patch.object(ChangeEntries, "write", autospec=True, side_effect=ChangeEntries.write) as write:
        sql("DELETE FROM m WHERE t > 95")
        sql(CALIBRATE)
    sql("INSERT INTO m(time, k, t) SELECT time, k, 7 FROM m")
    sql("INSERT INTO m(time, k, t) VALUES (0, 'a', 7)")
    expected = stored(sql)
    for (entries, located, change, seen, _), _ in write.call_args_list:
        outcomes = trial.run(entries.write(located, change, seen, trial.nodes[1].context.deadline(5_000)))
        assert [error for _, error in outcomes] == [None] * len(located)
    assert stored(sql) == expected


def test_interrupted_update_is_listed_until_repeating_it_finishes_it(trial: Trial, sql: SqlSession) -> None:
    statement = f"{CALIBRATE}, n = CAST(CAST(now() AS INT64) % 1000000 AS INT32)"
    interrupt(sql, statement)
    sql("FLUSH")
    trial.restart_all()
    trial.until(lambda: not open_statements(trial) and bool(findings(trial)))
    first = min(row[0] for row, original in zip(stored(sql), ROWS, strict=True) if row == original)
    assert first == 1_000
    assert [row[:3] for row in stored(sql)] == [row[:3] for row in CALIBRATED[:6] + ROWS[6:]]
    finding = f"interrupted: {statement.replace(' m ', ' plant.m ')}; {REMAINING}"
    assert findings(trial) == [finding]
    assert finding in str(trial.send_command(1, "checkup"))
    sql("ALTER TABLE m RENAME TO renamed")
    assert "finished an interrupted statement" in sql.message(statement.replace(" m ", "  renamed ").lower())
    assert [row[:3] for row in stored(sql, "renamed")] == [row[:3] for row in CALIBRATED]
    assert sql("SELECT count(DISTINCT n) FROM renamed") == [(1,)]
    assert not findings(trial)


def test_forgetting_an_interrupted_update_keeps_its_rows(trial: Trial, sql: SqlSession) -> None:
    forget = "ALTER TABLE m FORGET CORRECTIONS"
    sql("CREATE TABLE empty (t DOUBLE)")
    sql("ALTER TABLE empty FORGET CORRECTIONS")
    interrupt(sql, CALIBRATE)
    trial.until(lambda: not open_statements(trial))
    sql("CREATE USER bert 'secret'")
    sql("GRANT SELECT, INSERT, DELETE ON m TO USER bert")
    assert SqlSession(trial, user="bert").code(forget) == 803
    assert findings(trial)
    sql(forget)
    assert not findings(trial)
    assert stored(sql) == CALIBRATED[:6] + ROWS[6:]
    with followed_by(trial, CorrectionReads, "compute", forget):  # has no effect on a running statement
        assert sql.counts(CALIBRATE) == {"updated": len(ROWS)}


@pytest.mark.parametrize("location", [{"directory": "/backup"}, {"repository": "/backup"}])
def test_restored_table_lists_a_half_done_update_and_does_not_repeat_it(location: dict[str, str]) -> None:
    description = f"UPDATE plant.m SET t = t - 0.5; {REMAINING}"
    warnings = [f"the backup may have only some of the changes of {description}"]
    with small_steps(), Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        fill(sql)
        interrupt(sql, CALIBRATE)
        trial.until(lambda: not open_statements(trial))
        assert run_job(trial, "backup", **location)["result"]["warnings"] == warnings
        selected = run_job(trial, "restore", database="plant", new_database="copy", **location)
        assert selected["result"]["warnings"] == warnings
        assert f"partly restored: {description.replace('plant', 'copy')}" in findings(trial)
        backup = dict(files_below(trial.disk(1), "/backup"))
    with target_with(backup, nodes=1) as target:
        assert run_job(target, "restore", **location)["result"]["warnings"] == warnings
        assert findings(target) == [f"partly restored: {description}"]
        sql = SqlSession(target)
        with pytest.raises(CallerError, match="would change some rows twice"):
            sql(CALIBRATE)
        sql(f"{CALIBRATE} WHERE time >= 1000")
        sql("ALTER TABLE m FORGET CORRECTIONS")
        assert stored(sql) == CALIBRATED
        assert not findings(target)


def test_committed_corrections_survive_slot_moves_restarts_and_a_restore() -> None:
    with small_steps(), Trial(1, nodes=1, replication=1, write_timeout_ms=500) as trial:
        sql, tables = SqlSession(trial), [f"t{number}" for number in range(3)]
        sql("CREATE DATABASE plant")
        for table in tables:
            fill(sql, table)
        sql("FLUSH")
        with patch.object(StatementDriver, "advance", return_value=False):
            for table in tables:
                with pytest.raises(OutcomeUnknown, match="will complete"):
                    sql(f"UPDATE {table} SET t = t - (SELECT 0.5), n = NULL")
            trial.add(2)
            trial.numbers.append(2)
            trial.until_serving()
            trial.until(lambda: trial.state().change is None)
            assert any(machine.data.tables_with_statements() for machine in trial.machines(2).values())
            assert [text.split(":")[0] for text in findings(trial)] == ["still changing rows"] * len(tables)
            sql("FLUSH")
            trial.restart_all()
        trial.until(lambda: not open_statements(trial))
        sql("DELETE FROM t0 WHERE t > 95")
        expected = [(*row[:3], None) for row in CALIBRATED]
        assert stored(sql, "t1") == stored(sql, "t2") == expected
        assert not run_job(trial, "backup")["failure"]
        backup = dict(files_below(trial.disk(1), "/backup"))
    with target_with(backup, nodes=1) as target:
        assert not run_job(target, "restore")["failure"]
        assert stored(SqlSession(target), "t0") == [row for row in expected if row[2] < 95]


def test_time_sample_divides_many_unordered_rows_evenly() -> None:
    times, sample = np.tile(np.arange(1_024), 8 * SAMPLES_MAX // 1_024), TimeSample()
    for batch in np.array_split(times, 50):
        sample.add(batch)
    sizes = np.bincount(np.searchsorted(sample.bounds(50_000), times, "right"))
    assert len(sizes) == 11
    assert sizes.max() < 55_000


@pytest.mark.parametrize(("delay_ms", "is_counted"), [(2_000, True), (60_000, False)])
def test_a_delete_waits_for_a_busy_node_to_count_but_not_forever(
    sql: SqlSession, delay_ms: int, is_counted: bool
) -> None:
    count = CorrectionReads.count

    async def delayed(*arguments: Any) -> int:
        await asyncio.sleep(delay_ms / 1000)
        return await count(*arguments)

    with patch.object(CorrectionReads, "count", delayed):
        counts = sql.counts("DELETE FROM m")
    assert (counts or {}).get("deleted") == (len(ROWS) if is_counted else None)
    assert stored(sql) == []
