"""Clients that reach a cluster during its restore are told to retry, and the restore succeeds."""

from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import patch

import pytest

from iotdb_cluster.backup.restore.metadata import MetadataRestore
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, outcome_of
from iotdb_cluster.meta import MetaState, portable
from iotdb_cluster.meta.levels import FEATURE_LEVELS
from tests.backup.test_restore import execute
from tests.coordinator.write import table_interfaces
from tests.support.simulated_backups import SETTINGS, Files, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.write_interfaces import INTERFACES, Mqtt, Point, Reply, Target, until

T0 = 1_700_000_000_000
INSERT = "INSERT INTO plant.m(time, meter, kw) VALUES (2, 'a', 2.5)"


@pytest.fixture(scope="module")
def backup() -> Files:
    with Trial(1, nodes=1, **SETTINGS) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE m (meter TAG, model ATTRIBUTE, kw DOUBLE)")
        sql("INSERT INTO m(time, meter, kw) VALUES (1, 'a', 1.5)")
        sql("CREATE USER gateway 'secret'")
        sql("GRANT INSERT ON DATABASE plant TO USER gateway")
        execute(trial, "INSERT INTO root.a.d(time, v) VALUES (1, 1.5)")
        assert not run_job(trial, "backup")["failure"]
        return dict(files_below(trial.disk(1), "/backup"))


def interrupt_restore(trial: Trial, step: str = "finish") -> None:
    with patch.object(MetadataRestore, step, side_effect=OSError("interrupted")):
        assert "interrupted" in run_job(trial, "restore")["failure"]


def restart(trial: Trial) -> None:
    trial.crash(1, power_cut=False)  # the copy of the backup is not synced
    trial.restart(1)
    trial.until_serving()


def test_no_statement_changes_data_until_the_restore_is_complete(backup: Files) -> None:
    table_changes = INSERT, "DELETE FROM m", "UPDATE m SET kw = 0", "UPDATE m SET model = 'x'", "DELETE DEVICES FROM m"
    tree_changes = (
        "INSERT INTO root.a.d(time, v) VALUES (2, 2.5)",
        "DELETE FROM root.a.d.v",
        "DELETE TIMESERIES root.a.d.v",
        "CREATE TIMESERIES root.a.d.w INT32",
        "SET TTL TO root.a 1000",
    )
    with target_with(backup) as trial:
        interrupt_restore(trial)
        restart(trial)
        assert MetaState.load(trial.state().dump()).excludes_writers
        sql = SqlSession(trial)
        for statement in (*table_changes, *tree_changes):
            run = sql if statement in table_changes else lambda text: execute(trial, text)
            with pytest.raises(CallerError, match="restore is incomplete"):
                run(statement)
        assert run_job(trial, "restore")["result"]["equal"]
        SqlSession(trial, user="gateway")(INSERT)
        assert sql("SELECT kw FROM m ORDER BY time") == [(1.5,), (2.5,)]


@pytest.mark.parametrize("step", ["create_database", "finish"])
def test_no_query_returns_a_part_of_the_backup(backup: Files, step: str) -> None:
    of_tables = {
        "SELECT kw FROM plant.m": [(1.5,)],
        "SELECT count(*) FROM plant.m WHERE meter = 'a'": [(1,)],
        "SELECT last(kw) FROM plant.m GROUP BY meter": [(1.5,)],
        "COUNT DEVICES FROM plant.m": [(1,)],
    }
    of_tree = (
        *("SELECT v FROM root.a.d", "SELECT count(*) FROM root.**", "SELECT LAST v FROM root.a.d"),
        *("SHOW TIMESERIES", "COUNT TIMESERIES root.**", "SHOW DEVICES", "SHOW CHILD PATHS root.a"),
    )
    with target_with(backup) as trial:
        sql = SqlSession(trial)
        execute(trial, of_tree[0])  # its empty result may be cached
        interrupt_restore(trial, step)
        for query in (*of_tables, *of_tree):
            with pytest.raises(CallerError, match="restore is incomplete"):
                sql(query) if query in of_tables else execute(trial, query)
        assert ("m",) in [row[:1] for row in sql("SHOW TABLES FROM plant")]
        execute(trial, "SHOW DATABASES")  # the way to abandon the restore needs their names
        assert run_job(trial, "restore")["result"]["equal"]
        assert {query: sql(query) for query in of_tables} == of_tables
        for query in of_tree:
            execute(trial, query)


@pytest.mark.parametrize(("user", "statement"), [("gateway", INSERT), ("gateway", "USE plant"), ("root", "USE plant")])
def test_a_writer_is_not_rejected_because_its_table_and_grant_are_still_missing(
    backup: Files, user: str, statement: str
) -> None:
    with target_with(backup) as trial:
        with patch.object(portable, "TABLES", ()):
            interrupt_restore(trial, "create_database")
        with pytest.raises(CallerError) as refusal:
            SqlSession(trial, user=user)(statement)
        assert outcome_of(refusal.value) is WriteOutcome.RETRYABLE


def test_abandoning_a_restore_admits_writers(backup: Files) -> None:
    with target_with(backup) as trial:
        interrupt_restore(trial)
        SqlSession(trial)("DROP DATABASE plant")
        execute(trial, "DROP DATABASE root.a")
        trial.until(lambda: not trial.state().restoring)
        execute(trial, "INSERT INTO root.b.d(time, v) VALUES (1, 1.5)")
        assert [database.path for database in trial.state().databases()] == ["root.b"]


def test_a_cluster_that_is_used_despite_a_failed_restore_stays_writable_after_its_upgrade(backup: Files) -> None:
    with patch("iotdb_cluster.cluster.membership.registration.LEVEL", FEATURE_LEVELS["exclusive_restores"] - 1):
        trial = target_with(backup)
    with trial:
        interrupt_restore(trial)
        restart(trial)
        assert trial.state().features.exclusive_restores
        interrupt_restore(trial)
        sql = SqlSession(trial)
        sql(INSERT)
        assert sql("SELECT count(*) FROM m") == [(2,)]


@pytest.mark.slow
def test_every_interface_asks_for_a_retry(target: Target, tmp_path: Path) -> None:
    repository = f"--repository={tmp_path}"
    table_interfaces.run(target, "CREATE DATABASE plant", "CREATE TABLE plant.t (v DOUBLE FIELD)")
    rows = ", ".join(f"({row}, {row**0.5})" for row in range(5_000))
    target.run(f"INSERT INTO root.a.old(time, v) VALUES {rows}")
    devices = {interface: "root.a.d" for interface in INTERFACES if not interface.copies}
    devices |= dict.fromkeys(table_interfaces.TABLE_INTERFACES, "root.plant.t")
    with ExitStack() as stack:
        requests = [
            stack.enter_context(closing(interface(target, [Point(device, T0 + row, 1.5)])))
            for row, (interface, device) in enumerate(devices.items())
        ]
        assert target.cluster.nodetool("backup", repository).returncode == 0
        table_interfaces.run(target, 'DROP MQTT RULE "plant.t"', "DROP DATABASE plant")
        target.run("DROP DATABASE root.a")
        table_interfaces.run(target, "PURGE UNDO")

        # The restore stops at the points, before it has installed the MQTT rule.
        points_object = max(tmp_path.glob("objects/*/*"), key=lambda path: path.stat().st_size)
        content = points_object.read_bytes()
        points_object.write_bytes(bytes(len(content)))
        assert until(lambda: "already has" not in target.cluster.nodetool("restore", repository).stderr)
        replies = {type(request): request.send() for request in requests}
        assert replies == dict.fromkeys(devices, Reply.SEND_AGAIN)
        with closing(Mqtt(target, [])) as device:
            assert not device.client.is_connected()

        points_object.write_bytes(content)
        assert "content matches the backup: yes" in target.cluster.nodetool("restore", repository).stdout
        for request in requests:
            assert request.send() is Reply.STORED, request
            if type(request) in INTERFACES:
                assert target.stored(request.points) == request.points
            else:
                assert table_interfaces.stored(target, request.points) == request.points
