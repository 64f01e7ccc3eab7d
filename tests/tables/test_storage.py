"""Rows of tables against a model: through power cuts, slot moves, a restore, and scans that need many requests."""

import random
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.backup.restore.metadata import MetadataRestore
from iotdb_cluster.cluster.replicas import barrier_at_leader
from iotdb_cluster.cluster.slot_moves import FileFetcher
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.schema import SchemaTree
from iotdb_cluster.tables.changes import AnyChange, RenameColumn, RenameTable
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import ATTRIBUTE, FIELD, TAG, SqlSession

WEEK_MS = SETTINGS["partition_interval_ms"]
STRING = ClientType.STRING
COLUMNS = [("v", ClientType.INT64, FIELD), ("site", STRING, TAG), ("model", STRING, ATTRIBUTE), ("unit", STRING, TAG)]


class Model:
    """A model of the acknowledged rows and attributes of the table `m`."""

    def __init__(self) -> None:
        self.random = random.Random(1)
        self.values: dict[tuple[Any, ...], int | None] = {}
        self.models: dict[tuple[Any, ...], str] = {}

    def write(self, sql: SqlSession, count: int = 150) -> None:
        choice = self.random.choice
        tags = [(choice(["a", "b.c", "", None]), choice(["1", "温", None])) for _ in range(count)]
        times = [choice(range(4)) * WEEK_MS + choice(range(count // 10)) for _ in tags]
        cells = [(choice([None, *range(5)]), choice([None, "x", "y" * 800])) for _ in tags]
        rows = [(time, v, site, model, unit) for time, (site, unit), (v, model) in zip(times, tags, cells, strict=True)]
        sql.insert("m", COLUMNS, rows)
        for time, value, site, model, unit in rows:
            self.values[time, site, unit] = self.values.get((time, site, unit)) if value is None else value
            if model is not None:
                self.models[site, unit] = model

    def fill(self, sql: SqlSession) -> None:
        sql("CREATE DATABASE plant")
        self.write(sql)
        sql("FLUSH")
        sql("DELETE FROM m WHERE (site = 'a' OR unit IS NULL) AND time < 9")
        self.values = {
            key: v for key, v in self.values.items() if key[0] >= 9 or (key[1] != "a" and key[2] is not None)
        }
        self.write(sql)

    def check(self, sql: SqlSession) -> None:
        expected = [(*key, value, self.models.get(key[1:])) for key, value in self.values.items()]
        assert sorted(sql("SELECT time, site, unit, v, model FROM m"), key=repr) == sorted(expected, key=repr)
        values = [value for value in self.values.values() if value is not None]
        assert sql("SELECT count(*), count(v), sum(v) FROM m") == [(len(expected), len(values), sum(values))]


@pytest.mark.slow
def test_tables_move_to_new_nodes_and_survive_a_power_cut() -> None:
    model = Model()
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK_MS) as trial:
        model.fill(SqlSession(trial))
        for number in (2, 3):
            trial.add(number)
            trial.numbers.append(number)
            trial.until_serving()
            while trial.send_command(1, "migration")["change"] is not None:
                model.write(SqlSession(trial), 20)
                trial.simulation.run_until(500)
        groups = [group for node in trial.numbers for group in trial.machines(node).values()]
        assert sum(bool(group.data.store.shards()) for group in groups) > 1
        for node in trial.numbers:
            model.write(SqlSession(trial, node))
            model.check(SqlSession(trial, node % 3 + 1))
        trial.restart_all()
        model.check(SqlSession(trial, 2))
        SqlSession(trial)("DROP TABLE m")
        trial.until(lambda: not trial.state().databases(dropping=True, hidden=True))


def test_restore_preserves_tables_views_and_grants() -> None:
    model = Model()
    listings = ("SHOW TABLES DETAILS", "DESC m DETAILS", "SHOW CREATE VIEW v", "LIST PRIVILEGES OF USER anna")
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK_MS) as source:
        sql = SqlSession(source)
        model.fill(sql)
        sql("CREATE TABLE brief (v INT32) COMMENT 'empty' WITH (TTL=1000)")
        sql("CREATE VIEW v (k TAG, x DOUBLE FIELD) AS root.p.**")
        sql("CREATE USER anna 'secret'")
        sql("GRANT SELECT ON m TO USER anna")
        expected = list(map(sql, listings))
        assert not run_job(source, "backup")["failure"]
        backup = dict(files_below(source.disk(1), "/backup"))
    with target_with(backup, nodes=2) as target:
        assert not run_job(target, "restore")["failure"]
        sql = SqlSession(target, 2)
        assert list(map(sql, listings)) == expected
        assert sql.code("INSERT INTO brief(time, v) VALUES (1, 1)") == 607
        sql("CREATE TABLE later (site TAG, unit TAG, v INT64)")
        model.write(sql)
        sql("INSERT INTO later SELECT time, site, unit, v FROM m")
        assert sql("SELECT count(*) FROM later") == [(len(model.values),)]
        model.check(SqlSession(target, 1, "anna"))


@pytest.mark.parametrize("is_dropped", [False, True])
def test_columns_added_during_a_backup_keep_their_values(is_dropped: bool) -> None:
    end = FileFetcher.end

    async def before_the_copy(*arguments: Any) -> Any:
        await sql.rows("ALTER TABLE m ADD COLUMN w INT32")
        await sql.rows("ALTER TABLE m ADD COLUMN model ATTRIBUTE")
        await sql.rows("ALTER TABLE m ADD COLUMN unit TAG")
        await sql.rows("INSERT INTO m(time, site, w, model, unit) VALUES (2, 'a', 2, 'x', 'u')")
        return await barrier_at_leader(*arguments)

    async def after_the_copy(*arguments: Any) -> None:
        await end(*arguments)
        if is_dropped:
            await sql.rows("DROP TABLE m")

    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK_MS) as source:
        sql = SqlSession(source)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE m (site TAG, v INT32)")
        sql("INSERT INTO m VALUES (1, 'a', 1)")
        with (
            patch("iotdb_cluster.backup.capture.barrier_at_leader", before_the_copy),
            patch.object(FileFetcher, "end", after_the_copy),
        ):
            assert not run_job(source, "backup")["failure"]
        backup = dict(files_below(source.disk(1), "/backup"))
    with target_with(backup) as target:
        assert not run_job(target, "restore")["failure"]
        sql = SqlSession(target)
        for column in ("new_field INT32", "new_attribute ATTRIBUTE", "new_tag TAG"):
            sql(f"ALTER TABLE m ADD COLUMN {column}")
        assert sql("SELECT new_field, new_attribute, new_tag FROM m") == [(None, None, None)] * 2
        assert sql("SELECT v, w, model, unit FROM m ORDER BY time") == [(1, None, None, None), (None, 2, "x", "u")]


@pytest.mark.slow
def test_restore_handles_long_attributes_and_keeps_table_ids_unique() -> None:
    rows = [(1, 1, str(number), f"{number:x>40000}", None) for number in range(130)]  # more than fits in a log entry
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK_MS) as source:
        SqlSession(source)("CREATE DATABASE plant")
        SqlSession(source).insert("m", COLUMNS, rows)
        assert not run_job(source, "backup")["failure"]
        backup = dict(files_below(source.disk(1), "/backup"))
    with target_with(backup) as target:
        sql = SqlSession(target)
        sql("CREATE DATABASE plant")
        sql("CREATE VIEW v (x DOUBLE FIELD) AS root.p.**")  # has the id of `m`, so dropping it would drop those rows
        assert "tables or views" in str(run_job(target, "restore")["failure"])
        sql("DROP VIEW v")
        with patch.object(MetadataRestore, "finish", side_effect=OSError("interrupted")):
            assert run_job(target, "restore")["failure"]
        for change in ("RENAME TO n", "ADD COLUMN w INT32"):  # the next attempt installs the old definition again
            with pytest.raises(CallerError, match="restore is incomplete"):
                sql(f"ALTER TABLE m {change}")
        assert not run_job(target, "restore")["failure"]
        assert sorted(sql("SELECT * FROM m")) == sorted(rows)


@pytest.mark.parametrize(
    ("concurrent", "query"),
    [
        (RenameColumn("plant", table="m", column="v", new_name="w"), "SELECT w FROM m"),
        (RenameTable("plant", table="m", new_name="n"), "SELECT v FROM n"),
    ],
)
def test_drop_column_keeps_data_of_concurrently_renamed_column_or_table(concurrent: AnyChange, query: str) -> None:
    async def overtaken(node: Any, change: AnyChange, deadline: Any, *conditions: Any) -> None:
        await change_catalog(node, concurrent, deadline)
        await change_catalog(node, change, deadline, *conditions)

    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql.insert("m", COLUMNS, [(1, 7, "a", None, None)])
        with patch("iotdb_cluster.coordinator.tables.definitions.change_catalog", overtaken):
            sql("ALTER TABLE IF EXISTS m DROP COLUMN IF EXISTS v")
        assert sql(query) == [(7,)]


def test_attributes_are_logged_only_when_they_change_on_any_node() -> None:
    with Trial(1, nodes=2, replication=1) as trial:
        first, second = SqlSession(trial, 1), SqlSession(trial, 2)
        first("CREATE DATABASE plant")
        with patch.object(SchemaTree, "put_attributes", autospec=True, side_effect=SchemaTree.put_attributes) as puts:
            for time, (sql, name) in enumerate([(first, "x")] * 3 + [(second, "x"), (second, "y"), (first, "x")]):
                sql.insert("m", COLUMNS, [(time, 1, "a", name, "1")])
                assert second("SHOW DEVICES FROM m") == [("a", name, "1")]
        assert puts.call_count == 3
        with pytest.raises(CallerError, match="would exceed"):
            first.insert("m", COLUMNS, [(9, 1, "a", "z" * 70_000, "1"), (9, 1, "b", "fits", "1")])
        assert first("SHOW DEVICES FROM m") == [("a", "x", "1"), ("b", "fits", "1")]
        assert first("DELETE DEVICES FROM m WHERE model LIKE 'f%'") == [("1",)]
        first("ALTER TABLE m DROP COLUMN model")
        second("INSERT INTO m(time, site, v) VALUES (1 + 2, upper('c'), -(4))")
        assert first("SELECT * FROM m WHERE site <> 'a'") == [(3, -4, "C", None)]


@pytest.mark.slow
@pytest.mark.parametrize("response_bytes", [500, 4_000])
def test_scans_continue_across_requests_and_stream_long_devices(response_bytes: int) -> None:
    model = Model()
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK_MS) as trial:
        sql = SqlSession(trial)
        model.fill(sql)
        model.write(sql, 1_000)
        with (
            patch("iotdb_cluster.tables.scans.row_scans.SCAN_BATCH_BYTES", response_bytes),
            patch("iotdb_cluster.tables.scans.state_scans.STATES_MAX", 8),
        ):
            model.check(sql)
            times = sorted(time for time, site, _ in model.values if site == "a")
            assert sql("SELECT time FROM m WHERE site = 'a' ORDER BY time LIMIT 70") == [(t,) for t in times[:70]]
            newest = sql("SELECT time FROM m WHERE site = 'a' ORDER BY time DESC LIMIT 70")
            assert newest == [(time,) for time in times[::-1][:70]]


def test_delete_devices_works_as_update_statement() -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE m (site TAG, v INT32)")
        sql("INSERT INTO m VALUES (1, 'a', 1), (1, 'b', 2)")
        assert sql.undo_note("DELETE DEVICES FROM m WHERE site = 'a'").startswith("UNDO 1 reverts this")
        assert sql("SHOW DEVICES FROM m") == [("b",)]
