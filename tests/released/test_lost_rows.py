"""The statements with which the upgrade notes compare a cluster with a backup, and copy lost rows back."""

import re
from pathlib import Path

from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import CLIENT_PORT, node_name
from tests.support.simulated_backups import run_job
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

NOTES = (Path(__file__).parents[2] / "docs" / "upgrade-notes.md").read_text()
COMPARE_TABLE, COMPARE_TREE, COPY_TABLE, COPY_TREE = re.findall(r'^iotdb sql .*-e "([^"]+)"', NOTES, re.MULTILINE)
WEEK_MS = 604_800_000
LOST_WEEK = 2_901 * WEEK_MS  # 2025-08-07
TIMES = [LOST_WEEK - 1, LOST_WEEK, LOST_WEEK + WEEK_MS - 1, LOST_WEEK + WEEK_MS]
IS_LOST = f"time >= {LOST_WEEK} AND time < {LOST_WEEK + WEEK_MS}"


def restore_as(trial: Trial, database: str) -> None:
    options = {"directory": "/backup", "database": database, "new_database": f"{database}_before"}
    assert not run_job(trial, "restore", **options)["failure"]


def test_lost_rows_of_a_table_are_counted_and_copied_without_overwriting_later_changes() -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK_MS) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE grid")
        sql("CREATE TABLE grid.meters (meter TAG, kw DOUBLE)")
        for meter in ("'m1'", "NULL"):
            sql(f"INSERT INTO grid.meters VALUES {', '.join(f'({time}, {meter}, 1)' for time in TIMES)}")
        assert not run_job(trial, "backup")["failure"]
        sql(f"DELETE FROM grid.meters WHERE {IS_LOST}")
        sql(f"INSERT INTO grid.meters VALUES ({LOST_WEEK}, 'm1', 100)")
        restore_as(trial, "grid")

        assert sql(COMPARE_TABLE) == [(LOST_WEEK, 3)]
        sql(COPY_TABLE)
        assert sql(COMPARE_TABLE) == []
        assert sql("SELECT count(*), sum(kw) FROM grid.meters") == [(8, 107.0)]


def test_lost_points_of_the_tree_are_counted_and_copied() -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK_MS) as trial:
        client = SimulatedClient(trial.world, node_name(1), CLIENT_PORT, version="V_1_0")

        def counts() -> list[tuple[int, ...]]:
            return [cells for _, cells in trial.run(client.query(COMPARE_TREE))][:3]

        for time in TIMES:
            trial.execute(f"INSERT INTO root.plant.d1(timestamp, v) VALUES ({time}, 1.5)")
        assert not run_job(trial, "backup")["failure"]
        trial.run(client.execute(f"DELETE FROM root.plant.** WHERE {IS_LOST}"))
        restore_as(trial, "root.plant")

        assert counts() == [(1, 1), (0, 2), (1, 1)]
        trial.run(client.query(COPY_TREE))
        assert counts() == [(1, 1), (2, 2), (1, 1)]
