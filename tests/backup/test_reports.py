"""Backups and restores say plainly when data is not where a user expects it."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import convert

from iotdb_cluster.backup.capture import BARRIER_MS
from iotdb_cluster.cli.nodetool import job_progress, schedule
from iotdb_cluster.cli.nodetool.backup import restore_report
from iotdb_cluster.common.nodetool import JobProgress, Restore, RestoreResult
from iotdb_cluster.runtime import outside_calls
from tests.backup.scenario import REPOSITORY, Plant
from tests.support.simulated_backups import files_below

DAY_MS = 86_400_000


def report_of(result: dict[str, Any]) -> list[str]:
    return restore_report(convert(result, RestoreResult), Restore())


def drop_all(plant: Plant) -> None:
    for database in plant.state().tables.databases():
        plant.sql(f"DROP DATABASE {database.name}")
    for tree in plant.state().databases():
        plant.tree(f"DELETE DATABASE {tree.path}")
    plant.until(lambda: not plant.state().databases(hidden=True, dropping=True))


def test_a_replacement_cluster_that_was_backed_up_first_must_choose_a_snapshot() -> None:
    with Plant() as lost:
        lost.write([0])
        wanted = lost.job("backup")["snapshot"]
        files = dict(files_below(lost.disk(1), REPOSITORY))
    with Plant(seed=2) as replacement:
        replacement.put_files(files)
        own = replacement.job("backup")["snapshot"]
        result = replacement.job("restore", database="plant", new_database="copy")
        assert result["snapshot"] == own
        assert "several clusters" in "\n".join(report_of(result))
        assert "warning: no data was restored" in report_of(result)
        drop_all(replacement)
        failure = replacement.failure("restore")
        assert ("--snapshot" in failure, wanted in failure, own in failure) == (True, True, True)
        assert replacement.job("restore", snapshot=wanted)["warnings"] == []
        assert replacement.rows() == lost.model


def test_a_full_restore_does_not_choose_an_empty_snapshot_over_one_with_data() -> None:
    with Plant() as plant:
        wanted = plant.job("backup")["snapshot"]
        drop_all(plant)
        empty = plant.job("backup")["snapshot"]
        assert f"--snapshot {wanted}" in plant.failure("restore")
        assert plant.job("restore", snapshot=empty)["databases"] == 0


def test_restores_count_visible_and_expired_data_and_can_leave_out_all_ttls() -> None:
    def counts() -> list[int]:
        tree = plant.tree("SELECT count(x) FROM root.t.aged, root.t.kept")
        return [plant.sql("SELECT count(*) FROM m")[0][0], *tree[0]]

    with Plant() as plant:
        clock = plant.simulation.nodes["node1"].clock
        now, later = clock.wall_ms(), clock.wall_ms() + 9 * DAY_MS
        plant.sql("CREATE TABLE empty (site TAG)")
        plant.sql("ALTER TABLE m ADD COLUMN w INT32")
        plant.sql(f"INSERT INTO m VALUES ({now}, 'a', 1, 1), ({now + 1}, 'a', NULL, NULL), ({later}, 'a', 2, NULL)")
        plant.sql(f"ALTER TABLE m SET PROPERTIES TTL = {DAY_MS}")
        plant.sql(f"ALTER DATABASE plant SET PROPERTIES TTL = {DAY_MS}")
        for device in ("aged", "kept"):
            plant.tree(f"INSERT INTO root.t.{device}(time, x) VALUES ({now}, 1), ({later}, 2)")
        plant.tree("SET TTL TO root.t.kept INF")
        plant.tree(f"SET TTL TO root.t {DAY_MS}")
        plant.job("backup")
        drop_all(plant)
        clock.jump(2 * DAY_MS)

        result = plant.job("restore", without_ttl=True)
        assert [result[key] for key in ("databases", "series", "rows", "points", "expired")] == [2, 4, 3, 7, []]
        plant.simulation.run_until(6_000)
        assert (counts(), len(plant.state().ttl_rules), plant.state().tables.database("plant").ttl_ms) == (
            [3, 2, 2],
            0,
            None,
        )
        drop_all(plant)

        lines = report_of(plant.job("restore"))
        assert lines[-3:-1] == ["expired: plant.m: 2 of 3 rows", "expired: root.t: 1 of 4 points"]
        assert "--without-ttl" in lines[-1]
        assert counts() == [1, 1, 2]
        assert plant.job("restore", database="plant", new_database="copy")["expired"][0]["count"] == 2


def test_a_backup_creates_a_repository_only_once_unless_it_is_told_to_replace_it() -> None:
    with Plant() as plant:
        results = [plant.job("backup") for _ in range(2)]
        plant.disk(1).remove(f"{REPOSITORY}/format")
        results.append(plant.job("backup"))
        plant.disk(1).remove_tree(REPOSITORY)
        assert "check that its volume is mounted" in plant.failure("verify")
        for _ in range(2):
            assert "mounted on this node. If it is lost, add --new-repository" in plant.failure("backup")
        assert not plant.disk(1).exists(REPOSITORY)
        results += [plant.job("backup", new_repository=True), plant.job("backup")]
        assert [result["created"] for result in results] == [True, False, False, True, False]


def test_set_schedule_waits_until_the_node_can_report_a_silent_repository() -> None:
    assert schedule.TIMEOUT_S > outside_calls.SILENCE_S_MAX + 2 * BARRIER_MS / 1000


def test_the_report_says_which_points_were_inserted_and_why() -> None:
    with Plant() as plant:
        plant.write([0])
        plant.sql("FLUSH")
        plant.write([1, 2])
        plant.job("backup")
        assert report_of(plant.job("restore", database="plant", new_database="copy"))[1:3] == [
            "installed 10 points as files, verified by checksum",
            "inserted 20 points as rows, because their time partitions are too small to have files of their own",
        ]


def test_progress_lines_estimate_the_time_remaining_from_the_recent_rate(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_progress, "LINE_INTERVAL_S", 0)
    fields = {"job": 1, "name": "restore", "phase": "restoring", "unit": "series", "failure": "", "result": None}
    with job_progress.progress_display(quiet=False) as display:
        for seconds, done in ((0, 0), (10, 500), (210, 600), (500, 1_000)):
            display.show(JobProgress(**fields, seconds=seconds, done=done, total=1_000, ended=False))
    estimates = [line.partition(", ")[2] for line in capsys.readouterr().err.splitlines()]
    assert estimates == ["", "about 10 s remaining", "about 13 min remaining", ""]
