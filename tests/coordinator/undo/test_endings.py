"""Only the administrator or its time ends an undo that costs little, and each end is listed with its reason."""

from random import Random

from iotdb_cluster.common.limits import MIB
from iotdb_cluster.coordinator.undo.findings import undo_findings
from iotdb_cluster.dialects import DEFAULT_DIALECT
from tests.coordinator.undo.support import READINGS, create_meters, ended, insert, kept_files, listed, readings, slip
from tests.coordinator.views.support import refuses
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

RESERVE_BYTES = 8 * MIB


def findings(trial):
    return [finding for node in trial.built() for finding in undo_findings(node.context)]


def delete_large_rows(sql):
    """Store and delete two megabytes, and return the number of the delete."""
    rng = Random(5)
    for row in range(40):
        insert(sql, [(1_000 + row, "large", None, rng.randbytes(50_000).hex())])
    sql("FLUSH")
    return slip(sql, "DELETE FROM meters WHERE meter = 'large'")


def leave_free(trial, node, reserves):
    trial.simulation.run_until(60_000)  # the files that only the copies need are compacted away
    trial.disk(node).capacity = trial.disk(node).used_bytes + int(reserves * RESERVE_BYTES)


def test_a_full_disk_ends_only_what_frees_space():
    with Trial(1, nodes=1, replication=1, disk_free_min_bytes=RESERVE_BYTES) as trial:
        sql = create_meters(trial)
        small = slip(sql, "DELETE FROM meters WHERE time = 0")
        large = delete_large_rows(sql)
        dropped = slip(sql, "DROP TABLE meters")
        sql(f"UNDO {dropped}")
        sql("CREATE TABLE notes (text STRING)")
        sql("INSERT INTO notes VALUES (1, 'a')")
        notes = slip(sql, "DROP TABLE notes")

        leave_free(trial, 1, 1.25)
        trial.simulation.run_until(15_000)
        trial.disk(1).capacity = None
        trial.simulation.run_until(40_000)
        assert (list(listed(sql)), findings(trial)) == ([small, large, dropped, notes], [])

        leave_free(trial, 1, 1.05)
        trial.simulation.run_until(60_000)
        assert list(listed(sql)) == [small, dropped, notes]
        assert ended(sql)[large] == "It is final, because a node needed its disk space."
        refuses(sql, f"UNDO {large}", "because a node needed its disk space")
        (finding,) = findings(trial)
        assert finding.wrong
        assert f"statement {large} can no longer be undone" in finding.what
        sql(f"UNDO {small}")
        sql(f"UNDO {notes}")
        assert (readings(sql), sql("SELECT text FROM notes")) == (READINGS, [("a",)])


def test_one_short_node_gives_up_only_its_own_copies():
    with Trial(1, nodes=3, replication=3, disk_free_min_bytes=RESERVE_BYTES, log_segment_bytes=4 * MIB) as trial:
        sql = create_meters(trial)
        large = delete_large_rows(sql)
        leave_free(trial, 2, 1.05)
        trial.simulation.run_until(20_000)
        assert [bool(kept_files(trial, node)) for node in (1, 2, 3)] == [True, False, True]
        trial.disk(2).capacity = None
        sql(f"UNDO {large}")
        assert sql("SELECT count(*) FROM meters WHERE meter = 'large'") == [(40,)]


def test_a_frequent_job_displaces_its_own_small_statements(trial, sql, monkeypatch):
    monkeypatch.setattr("iotdb_cluster.meta.undo_log.UNDO_RECORDS_MAX", 4)
    mistake = slip(sql, "DELETE FROM meters WHERE meter = 'b' AND time = 0")
    wide = slip(sql, "UPDATE meters SET kw = 50 WHERE meter = 'c' AND time <= 180000")
    numbers = [slip(sql, f"UPDATE meters SET kw = {value} WHERE meter = 'a' AND time <= 0") for value in range(6)]
    assert list(listed(sql)) == [mistake, wide, *numbers[-2:]]
    assert all("too many statements" in ended(sql)[number] for number in numbers[:-2])
    assert [finding.wrong for finding in findings(trial)] == [False]

    sql(f"UNDO {mistake}")
    sql(f"UNDO {wide}")
    assert readings(sql) == [(0, "a", 5.0, "ok"), *READINGS[1:]]


def test_full_merge_ends_no_undo(trial, sql):
    sql("CREATE USER keeper 'secret-123456'")
    SqlSession(trial, tables=False)("GRANT MAINTAIN ON root.** TO USER keeper")
    number = slip(sql, "DROP TABLE meters")
    SqlSession(trial, tables=False, user="keeper", dialect=DEFAULT_DIALECT)("FULL MERGE")
    assert f"kept for UNDO {number} (plant);" in sql.message("FULL MERGE")
    assert list(listed(sql)) == [number]
    assert sql.message("PURGE UNDO ON meters") == "1 statement can no longer be undone."
    assert ended(sql)[number] == "It is final, because the administrator has purged it."
    assert findings(trial) == []


def test_an_ended_statement_is_listed_for_a_limited_time():
    with Trial(1, nodes=1, replication=1, undo_retention_ms=30_000) as trial:
        sql = create_meters(trial)
        number = slip(sql, "DELETE FROM meters")
        trial.simulation.run_until(40_000)
        trial.restart_all()
        assert ended(sql)[number] == "It is final, because its time is over."
        trial.simulation.run_until(30_000)
        assert sql("SHOW UNDO") == []
        assert trial.state().undo.dump() == {"last": number, "records": []}


def test_the_list_and_the_response_name_the_database_and_the_rows(trial, sql):
    tree = SqlSession(trial, tables=False)
    tree("INSERT INTO root.grid.d(time, v) VALUES (1, 2)")
    expected = {
        slip(sql, "UPDATE meters SET kw = 1 WHERE meter = 'a' AND time < 100000"): ("plant", 2),
        slip(sql, "DELETE DEVICES FROM meters WHERE meter = 'b'"): ("plant", 12),
        slip(sql, "DELETE FROM meters WHERE time = 0"): ("plant", 2),
        slip(tree, "DELETE FROM root.grid.**"): ("root.grid", None),
        (dropped := slip(sql, "DROP TABLE meters")): ("plant", 22),
    }
    assert {number: (row["database"], row["rows"]) for number, row in listed(sql).items()} == expected
    assert sql.message(f"UNDO {dropped}") == f"Statement {dropped} is undone. It had changed 22 rows in plant."
