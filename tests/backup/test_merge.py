"""`restore --merge` adds a backup's values to a live table or database, and changes none that it has."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from click.testing import CliRunner

from iotdb_cluster.cli.client import admin_client
from iotdb_cluster.cli.nodetool import backup
from iotdb_cluster.coordinator.undo.table_rows import TableRowWriter
from tests.backup.scenario import REPOSITORY, WEEK_MS, Fleet, Plant


@pytest.mark.parametrize("kind", [Plant, Fleet], ids=["shared", "own"])
def test_deleted_rows_return_and_later_values_stay(kind: type[Plant]) -> None:
    with kind() as plant:
        plant.write(range(3))
        plant.job("backup")
        plant.sql(f"DELETE FROM m WHERE time < {2 * WEEK_MS}")
        plant.sql("DELETE DEVICES FROM m WHERE site = 's1'")
        plant.write([0, 2, 3], 2)
        for _ in range(2):
            result = plant.job("restore", database="plant", merge=True)
            assert (result["merged"], result["points"]) == (["plant.m"], 30)
            assert plant.rows() == plant.model


def test_an_interrupted_merge_can_be_repeated() -> None:
    with Plant() as plant:
        plant.write(range(3))
        plant.job("backup")
        plant.sql("DELETE FROM m")
        with plant.stalled((TableRowWriter, "write"), "restore", calls=1, database="plant", table="m", merge=True):
            plant.restart_all()
        assert 0 < len(plant.rows()) < len(plant.model)
        plant.job("restore", database="plant", table="m", merge=True)
        assert plant.rows() == plant.model


def test_renamed_widened_and_dropped_columns_are_followed() -> None:
    with Plant() as plant:
        plant.sql("CREATE TABLE n (site TAG, model ATTRIBUTE, wh INT32, note STRING, ok BOOLEAN)")
        plant.sql("INSERT INTO n VALUES (1, 'a', 'x', 5, 'é', NULL), (2, 'b', 'y', NULL, NULL, NULL)")
        plant.job("backup")
        for statement in (
            "DELETE DEVICES FROM n",
            "ALTER TABLE n RENAME COLUMN wh TO energy",
            "ALTER TABLE n ALTER COLUMN energy TYPE INT64",
            "ALTER TABLE n DROP COLUMN note",
            "ALTER TABLE n RENAME TO meters",
            "INSERT INTO meters (time, site, model, ok) VALUES (1, 'a', 'new', true)",
        ):
            plant.sql(statement)
        before = plant.sql("SELECT * FROM meters")
        cause, _, advice = plant.failure("restore", database="plant", merge=True).partition("first run ")
        assert "dropped since the backup" in cause
        assert plant.sql("SELECT * FROM meters") == before
        plant.sql(advice)
        plant.job("restore", database="plant", table="n", merge=True)
        assert plant.sql("SELECT time, site, model, energy, note, ok FROM meters ORDER BY time") == [
            (1, "a", "new", 5, "é", True),
            (2, "b", "y", None, None, None),
        ]


def test_a_table_that_was_created_again_gets_the_values_by_name() -> None:
    with Plant() as plant:
        plant.sql("CREATE TABLE n (site TAG, line TAG, wh DOUBLE, state STRING)")
        plant.sql("INSERT INTO n VALUES (1, 'a', 'l1', 5, 'on'), (2, 'a', 'l1', 5.5, NULL)")
        plant.job("backup")
        plant.sql("DROP TABLE n")
        plant.sql("CREATE TABLE n (state INT32, line TAG, site TAG, wh INT64)")
        plant.sql("INSERT INTO n (time, site, line, wh, state) VALUES (3, 'a', 'l1', 6, 1)")
        for _ in range(2):
            plant.job("restore", database="plant", table="n", merge=True)
            assert plant.sql("SELECT time, site, line, wh, wh_restored, state, state_restored FROM n ORDER BY 1") == [
                (1, "a", "l1", 5, None, None, "on"),
                (2, "a", "l1", None, 5.5, None, None),
                (3, "a", "l1", 6, None, 1, None),
            ]


def test_a_view_follows_the_merged_rows() -> None:
    with Plant() as plant:
        plant.write(range(2))
        plant.sql("CREATE MATERIALIZED VIEW daily AS SELECT date_bin(1d, time), count(v) AS n FROM m GROUP BY 1")
        plant.job("backup")
        plant.sql("DELETE FROM m")
        plant.sql("REFRESH MATERIALIZED VIEW daily")
        assert "applies to tables" in plant.failure("restore", database="plant", table="daily", merge=True)
        plant.job("restore", database="plant", merge=True)
        plant.sql("REFRESH MATERIALIZED VIEW daily")
        assert plant.sql("SELECT sum(n) FROM daily") == [(len(plant.model),)]


def test_series_of_the_tree_return_with_their_points_and_labels() -> None:
    with Plant() as plant:
        plant.tree("CREATE TIMESERIES root.a.d.wh(energy) INT64 TAGS(unit=Wh)")
        plant.tree("INSERT INTO root.a.d (time, wh, x) VALUES (1, 9007199254740993, 1.5), (2, 2, 2.5)")
        plant.job("backup")
        plant.tree("DELETE TIMESERIES root.a.d.wh")
        plant.tree("DELETE FROM root.a.d.x")
        plant.tree("INSERT INTO root.a.d (time, x) VALUES (2, 20)")
        plant.tree("CREATE DATABASE root.b")
        plant.job("restore", database="root.a", merge=True)
        plant.job("restore", database="root.a", new_database="root.b", merge=True)
        assert plant.tree("SELECT energy, x FROM root.a.d") == [(9007199254740993, 1.5), (2, 20)]
        assert plant.tree("SELECT wh, x FROM root.b.d") == [(9007199254740993, 1.5), (2, 2.5)]
        assert len(plant.tree("SHOW TIMESERIES root.** WHERE TAGS(unit) = 'Wh'")) == 2


def test_a_merge_without_a_target_says_what_to_do() -> None:
    with Plant() as plant:
        plant.write([0])
        plant.tree("INSERT INTO root.a.d (time, x) VALUES (1, 1)")
        plant.job("backup")
        assert "--merge" in plant.failure("restore", database="root.a")
        assert "needs --database" in plant.failure("restore", merge=True)
        assert "no table" in plant.failure("restore", database="plant", table="typo", merge=True)
        plant.sql("DROP TABLE m")
        plant.tree("DELETE DATABASE root.a")
        for database in ("plant", "root.a"):
            assert "restore it without --merge" in plant.failure("restore", database=database, merge=True)


@pytest.mark.parametrize("options", ["", "--database d --salvage", "--database d --without-ttl"])
def test_the_command_refuses_options_that_a_merge_would_ignore(options: str) -> None:
    with patch.object(admin_client, "send_admin_request") as send:
        arguments = ["--repository", REPOSITORY, "--merge", *options.split()]
        result = CliRunner().invoke(backup.restore, arguments, obj=admin_client.NodetoolClient("node", 1))
    assert (result.exit_code, send.called) == (2, False)
