"""Restores of one database or table into a cluster that is in use."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.backup.restore import data, rows, steps
from iotdb_cluster.backup.restore.delivery import ShardDelivery
from iotdb_cluster.common.blocks import Devices
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.write.database_loader import DatabaseLoader
from iotdb_cluster.meta import MetaState
from tests.backup.scenario import Plant
from tests.support.simulated_backups import files_below, run_job, target_with, wait_for_job
from tests.support.simulated_sessions import SqlSession

INSERT = DatabaseLoader, "insert"


def test_an_interrupted_restore_stays_hidden_resumes_and_never_replaces_a_table() -> None:
    with Plant() as plant, patch.object(steps, "STEP_SHARDS", 1):
        plant.write(range(5))
        plant.job("backup")
        assert "already exists" in plant.failure("restore", database="plant", table="m")
        plant.sql("DROP TABLE m")
        with plant.stalled(INSERT, "restore", calls=2, database="Plant", table="M"):
            plant.restart_all()
        assert plant.sql("SHOW TABLES") == []
        assert "restore of plant.m" in str(plant.send_command(1, "status")["warnings"])
        state = plant.state()
        assert MetaState.load(state.dump()).partial_restores.pending == state.partial_restores.pending
        assert MetaState.load(state.dump()).databases(hidden=True) == state.databases(hidden=True)
        plant.job("backup")  # newer, and without the table
        with plant.stalled(INSERT, "restore", database="plant", table="m"):
            plant.sql("CREATE TABLE m (site TAG, v DOUBLE)")
            plant.sql("INSERT INTO m VALUES (0, 's0', 7)")
        assert "already exists" in wait_for_job(plant)["failure"]
        result = plant.job("restore", database="plant", table="m", new_database="rescued")
        assert result["resumed_points"] == result["points"] == result["rows"] == len(plant.model)
        assert (plant.rows(), plant.rows("rescued.m")) == ({(0, "s0"): 7}, plant.model)
        assert not plant.state().partial_restores.pending


@pytest.mark.parametrize("step", [INSERT, (ShardDelivery, "install")], ids=["rows", "files"])
def test_a_superseded_attempt_does_not_overwrite_later_writes(step: tuple[type, str]) -> None:
    with Plant(2) as plant, plant.shared_mount():
        plant.write([0])
        plant.job("backup")
        plant.sql("DROP DATABASE plant")
        with plant.stalled(step, "restore", 2, database="plant", insert_rows=step == INSERT):
            plant.job("restore", database="plant")
            plant.write([0], 5)
        assert "superseded" in wait_for_job(plant, 2)["failure"]
        assert plant.rows() == plant.model


@pytest.mark.parametrize("insert_rows", [False, True])
def test_tables_keep_their_definitions_and_ttls_but_not_their_grants(insert_rows: bool) -> None:
    with Plant() as plant, patch.object(rows, "INSERT_BYTES", 40):
        plant.write([0])
        plant.tree("INSERT INTO root.p.a(time, x) VALUES (1, 1.5)")
        for statement in (
            "CREATE TABLE n (site TAG, model ATTRIBUTE, note TEXT, i INT32, f FLOAT, b BLOB)",
            "INSERT INTO n VALUES (1, 'a', 'x', 'é', NULL, 1.5, X'00ff'), (2, NULL, NULL, NULL, -4, NULL, NULL)",
            "CREATE VIEW v (site TAG, x DOUBLE FIELD) AS root.p.**",
            "ALTER TABLE m SET PROPERTIES TTL = 86400000",
            "CREATE USER anna 'secret12'",
            "GRANT SELECT ON n TO USER anna",
        ):
            plant.sql(statement)
        plant.job("backup")
        queries = ("SHOW TABLES DETAILS", "DESCRIBE n", "SELECT * FROM n ORDER BY time", "SELECT * FROM v")
        expected = list(map(plant.sql, queries))
        plant.sql("REVOKE SELECT ON n FROM USER anna")
        plant.sql("DROP DATABASE plant")
        assert plant.job("restore", database="plant", insert_rows=insert_rows)["restored"] == [
            "plant.m",
            "plant.n",
            "plant.v",
        ]
        assert (list(map(plant.sql, queries)), plant.rows()) == (expected, {})
        assert SqlSession(plant, user="anna").code("SELECT * FROM n") == 803
        plant.job("restore", database="plant", table="m", new_database="old", without_ttl=True)
        assert plant.rows("old.m") == plant.model
        for name in ("information_schema", "a.b"):
            assert name in plant.failure("restore", database="plant", new_database=name)


def test_a_materialized_view_follows_its_restored_source_or_stops() -> None:
    with Plant() as plant:
        plant.write([0])
        plant.sql("CREATE MATERIALIZED VIEW h AS SELECT date_bin(1h, time) AS time, count(v) AS n FROM m GROUP BY 1")
        plant.sql("REFRESH MATERIALIZED VIEW h")
        plant.job("backup")
        plant.job("restore", database="plant", new_database="whole")
        plant.job("restore", database="plant", table="h", new_database="part")
        plant.sql("INSERT INTO whole.m VALUES (99, 's0', 1)")
        plant.sql("REFRESH MATERIALIZED VIEW whole.h")
        assert [plant.sql(f"SELECT n FROM {name}.h") for name in ("plant", "whole", "part")] == [
            [(10,)],
            [(11,)],
            [(10,)],
        ]
        assert plant.sql.code("REFRESH MATERIALIZED VIEW part.h") == 701
        query = "SELECT date_bin(1h, time) AS time, count(v) AS n FROM whole.m GROUP BY 1"
        plant.sql(f"CREATE OR REPLACE MATERIALIZED VIEW part.h AS {query}")
        plant.sql("REFRESH MATERIALIZED VIEW part.h")
        assert plant.sql("SELECT n FROM part.h") == [(11,)]


def test_a_view_keeps_expired_windows_without_the_ttl_and_is_reported_if_it_stays_stopped() -> None:
    with Plant() as plant:
        plant.write([0])
        plant.sql("CREATE MATERIALIZED VIEW h AS SELECT date_bin(1h, time) AS time, count(v) AS n FROM m GROUP BY 1")
        plant.sql("ALTER TABLE m SET PROPERTIES TTL = 86400000")
        plant.sql("FLUSH")
        plant.until(
            lambda: any(group.data.last_deletions for node in plant.nodes for group in plant.machines(node).values())
        )
        plant.job("backup")
        assert plant.job("restore", database="plant", new_database="copy", without_ttl=True)["stopped_views"] == []
        plant.sql("REFRESH MATERIALIZED VIEW copy.h")
        assert len(plant.sql("SELECT * FROM copy.m")) < 10
        assert plant.sql("SELECT n FROM copy.h") == plant.sql("SELECT n FROM h") == [(10,)]
        plant.sql("DROP TABLE m")
        assert plant.job("restore", database="plant", table="m")["stopped_views"] == ["plant.h"]


def test_a_tree_database_is_unreachable_until_it_is_complete() -> None:
    with Plant() as plant:
        for statement in (
            "CREATE TIMESERIES root.a.d.x(alias) WITH DATATYPE=INT32 TAGS(unit=km)",
            "CREATE DEVICE TEMPLATE meter ALIGNED (volt FLOAT)",
            "SET DEVICE TEMPLATE meter TO root.a.meters",
            "INSERT INTO root.a.meters.m1(time, volt) ALIGNED VALUES (1, 2.5)",
            "INSERT INTO root.a.d(time, x, y, z) VALUES (1, 1, 2, 3)",
            "INSERT INTO root.a.e(time, y, z) VALUES (2, 4, 5)",
            "SET TTL TO root.a.brief 5000",
        ):
            plant.tree(statement)
        plant.job("backup")
        expected = plant.tree("SELECT ** FROM root.a")
        assert "already exists" in plant.failure("restore", database="root.a")
        plant.tree("SET TTL TO root.** 1000")
        with plant.stalled((data.DataRestore, "_compare"), "restore", database="root.a", new_database="root.b.c"):
            assert plant.tree("SHOW TIMESERIES root.b.**") == plant.tree("SHOW DATABASES root.b.**") == []
            with pytest.raises(CallerError, match="is being restored"):
                plant.tree("INSERT INTO root.b.c.d(time, x) VALUES (1, 9)")
            plant.tree("FLUSH")
            plant.simulation.run_until(12_000)
        assert not wait_for_job(plant)["failure"]
        assert plant.tree("SELECT ** FROM root.b.c") == expected
        assert [row[:2] for row in plant.tree("SHOW TIMESERIES root.b.** WHERE TAGS(unit) = 'km'")] == [
            ("root.b.c.d.x", "alias")
        ]
        assert plant.state().templates.paths["root.b.c.meters"] == "meter"
        assert ("root.b.c.brief", 5000) in plant.state().ttl_rules


@pytest.mark.parametrize(
    "distort",
    [
        lambda tablet: replace(tablet, times=tablet.times + 1),
        lambda tablet: replace(tablet, columns=[column[tablet.times.argsort()] for column in tablet.columns]),
        lambda tablet: replace(tablet, devices=Devices(tablet.devices.names[::-1], tablet.devices.index)),
    ],
    ids=["times", "values", "devices"],
)
def test_wrongly_written_rows_are_not_published_and_can_be_discarded(distort: Any) -> None:
    insert = DatabaseLoader.insert
    with Plant() as plant:
        plant.write([0])
        plant.job("backup")
        plant.sql("DROP TABLE m")
        with patch.object(*INSERT, lambda loader, tablets: insert(loader, list(map(distort, tablets)))):
            assert "differs from the backup in plant.m" in plant.failure("restore", database="plant", insert_rows=True)
        assert plant.sql("SHOW TABLES") == []
        assert plant.send_command(1, "abort-restore", database="plant") == {"aborted": ["plant"]}
        plant.sql("PURGE UNDO")
        plant.until(lambda: not plant.machines(1)[1].data.shards())


def test_a_saved_query_follows_its_restored_sources_or_is_reported() -> None:
    with Plant() as plant:
        plant.write([0])
        plant.tree("INSERT INTO root.p.a(time, x) VALUES (1, 1.5)")
        plant.sql("CREATE VIEW tree (site TAG, x DOUBLE FIELD) AS root.p.**")
        plant.sql("CREATE VIEW counted AS SELECT count(*) AS n FROM m")
        plant.sql("CREATE VIEW above AS SELECT n, x FROM plant.counted, tree")
        plant.sql("CREATE USER anna 'secret12'")
        plant.sql("GRANT ALL ON DATABASE plant TO USER anna")
        SqlSession(plant, user="anna")("CREATE VIEW own AS SELECT v FROM m")
        plant.job("backup")
        plant.sql("DROP USER anna")
        assert plant.job("restore", database="plant", new_database="whole")["broken_views"] == ["whole.own"]
        plant.sql("INSERT INTO whole.m VALUES (99, 's0', 1)")
        assert [plant.sql(f"SELECT * FROM {name}.above") for name in ("plant", "whole")] == [[(10, 1.5)], [(11, 1.5)]]
        assert plant.sql.code("SELECT * FROM whole.own") == 803
        result = plant.job("restore", database="plant", table="counted", new_database="part")
        assert result["broken_views"] == ["part.counted"]
        assert plant.sql.code("SELECT * FROM part.counted") == 701
        plant.sql("DROP TABLE m")
        assert plant.job("restore", database="plant", table="m")["broken_views"] == ["plant.counted", "plant.own"]
        plant.sql("CREATE OR REPLACE VIEW counted AS SELECT count(*) AS n FROM m")
        assert plant.sql("SELECT n FROM above") == [(10,)]


def test_a_full_restore_keeps_saved_queries_and_their_owners() -> None:
    with Plant() as source:
        source.write([0])
        source.sql("CREATE USER anna 'secret12'")
        source.sql("GRANT ALL ON DATABASE plant TO USER anna")
        SqlSession(source, user="anna")("CREATE VIEW counted AS SELECT count(v) AS n FROM m")
        source.sql("ALTER TABLE m RENAME TO renamed")
        assert not run_job(source, "backup")["failure"]
        files = dict(files_below(source.disk(1), "/backup"))
    with target_with(files) as target:
        assert not run_job(target, "restore")["failure"]
        sql = SqlSession(target)
        assert sql("SELECT n FROM counted") == [(10,)]
        sql("DROP USER anna")
        assert sql.code("SELECT n FROM counted") == 803
