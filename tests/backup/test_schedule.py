"""The backup schedule: its runs, the nodes that take them, their failures, and what `doctor` says about them."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import count, pairwise
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.backup.findings import backup_findings
from iotdb_cluster.backup.repository import layout
from iotdb_cluster.backup.repository.pruning import Pruning
from iotdb_cluster.backup.repository.stores import DirectoryStore
from iotdb_cluster.backup.repository.verification import RepositoryVerification
from iotdb_cluster.backup.repository.writer import SnapshotWriter
from iotdb_cluster.backup.schedule import timing
from iotdb_cluster.common.retention import Retention
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.meta.backup_schedule import BackupSchedule, ScheduledRun
from iotdb_cluster.runtime.outside_calls import NoResponse
from tests.backup.scenario import REPOSITORY, WEEK_MS, Bucket, Fleet
from tests.simulator.disk import SimulatedDisk
from tests.support.silent_loss import doctor, lose_files, shard_of
from tests.support.simulated_backups import files_below, run_job, target_with, wait_for_job
from tests.support.simulated_sessions import SqlSession

S3 = "s3://bucket/prefix"
OFTEN = {"interval_ms": 2_000, "keep_last": 100, "keep_within_ms": 0}


class Site(Fleet):
    def set_schedule(self, node: int = 1, **arguments: Any) -> dict[str, Any]:
        return self.send_command(node, "set-schedule", **{"repository": REPOSITORY, "interval_ms": HOUR_MS} | arguments)

    @property
    def schedule(self) -> BackupSchedule:
        schedule = self.state().backup_schedule
        assert schedule is not None
        return schedule

    def next_run(self) -> BackupSchedule:
        revision = self.schedule.revision
        self.poll(lambda: self.schedule.revision > revision, 120_000)
        return self.schedule

    def next_snapshot(self) -> str:
        earlier = self.schedule.snapshot
        self.poll(lambda: self.schedule.snapshot != earlier, 120_000)
        return self.schedule.snapshot

    def jump(self, step_ms: int) -> None:
        for node in self.simulation.nodes.values():
            node.clock.jump(step_ms)

    def findings(self) -> list[tuple[bool, str]]:
        return [(finding.wrong, finding.what) for finding in doctor(self, "backup")]

    def overdue_s(self) -> Any:
        return next(item.samples[0][1] for item in self.nodes[1].metrics() if item.name == "backup_overdue_seconds")

    @contextmanager
    def stalled_run(self, method: tuple[type, str], node: int = 1, **arguments: Any) -> Iterator[None]:
        with self.stalled(method, "set-schedule", node, **{"interval_ms": HOUR_MS} | arguments):
            yield


def test_a_schedule_backs_up_at_its_interval_prunes_and_survives_a_restart(caplog: pytest.LogCaptureFixture) -> None:
    with Site() as site, caplog.at_level(logging.INFO, "iotdb_cluster.audit"):
        site.write([0])
        assert site.send_command(1, "schedule")["schedule"] is None
        assert site.set_schedule(interval_ms=3_000, keep_last=3)["created"]
        taken = [site.next_snapshot() for _ in range(4)]
        listed = site.send_command(1, "backups", repository=REPOSITORY)["snapshots"]
        assert [item["id"] for item in listed] == taken[1:]
        assert all(2_500 < later["taken_ms"] - earlier["taken_ms"] < 3_500 for earlier, later in pairwise(listed))

        site.write([1])
        site.restart_all()
        site.execute("SET SYSTEM TO READONLY")
        latest = site.next_snapshot()
        assert site.send_command(1, "end-schedule") == {"schedule": None, "created": False}
        site.execute("SET SYSTEM TO WRITABLE")
        site.simulation.run_until(7_000)
        assert (site.snapshots()[-1], site.restored_rows()) == (latest, site.model)
        assert b"backup_schedule" not in site.state().dump()
    for entry in (
        "operation=set-schedule",
        "operation=end-schedule",
        "user=schedule client='this machine' operation='prune",
    ):
        assert entry in caplog.text


def test_a_bad_schedule_is_refused_and_changes_nothing() -> None:
    with Site() as site:
        for arguments, error in (
            ({"interval_ms": 999}, "between a second and a year"),
            ({"interval_ms": 400 * DAY_MS}, "between a second and a year"),
            ({"interval_ms": 10_000}, "would keep 17,280 recent snapshots"),
            ({"keep_within_ms": -1}, "expected a line of JSON"),
            ({"repository": "backups"}, "absolute path"),
            ({"repository": "s3://key:secret@bucket"}, "without credentials"),
        ):
            assert error in site.set_schedule(**arguments)["error"]
        assert "has no backup schedule" in site.send_command(1, "resume-schedule")["error"]
        assert site.send_command(1, "end-schedule")["schedule"] is None
        assert (site.state().backup_schedule, site.disk(1).exists(REPOSITORY)) == (None, False)

        defaults = {"keep_daily": 7, "keep_weekly": 4, "keep_monthly": 12, "keep_within_ms": 48 * HOUR_MS}
        assert site.set_schedule()["schedule"]["retention"] == {"keep_last": 0, "keep_yearly": 0, **defaults}
        for options, hours in (({"keep_yearly": 1}, 48), ({"keep_last": 3}, 0), ({"keep_within_ms": 0}, 0)):
            site.send_command(1, "end-schedule")
            assert site.set_schedule(**options)["schedule"]["retention"]["keep_within_ms"] == hours * HOUR_MS


@pytest.mark.slow
@pytest.mark.parametrize("location", [S3, REPOSITORY])
def test_another_node_takes_over_a_repository_that_it_shares(location: str) -> None:
    bucket = Bucket()
    with Site(3, 3) as site, patch.object(layout, "open_store", lambda *_: bucket):
        runner = site.leader(META_GROUP)
        site.disk(runner).make_directories(REPOSITORY)
        other = runner % 3 + 1
        site.write(range(4))
        site.set_schedule(runner, repository=location, **OFTEN)
        assert site.next_run().node == runner
        site.write(range(6))
        site.lose(runner)
        site.poll(lambda: site.schedule.node != runner)
        site.send_command(other, "end-schedule")
        assert run_job(site, "verify", other, repository=location)["result"]["ok"]
        content = site.send_command(other, "content")
        with target_with({}) as target:
            assert not run_job(target, "restore", repository=location)["failure"]
            assert target.send_command(1, "content") == content


@pytest.mark.slow
def test_the_next_node_is_asked_if_the_repository_stops_responding_to_one() -> None:
    class HangingBucket(Bucket):
        def put(self, folder: str, name: str, data: bytes) -> None:
            if folder == "objects":
                raise NoResponse("the bucket does not respond")
            super().put(folder, name, data)

    bucket, hanging = Bucket(), HangingBucket()
    hanging.files = bucket.files
    with Site(3, 3) as site:
        cut_off = site.nodes[1].context.world
        with patch.object(layout, "open_store", lambda world, *_: hanging if world is cut_off else bucket):
            site.set_schedule(1, repository=S3)
            schedule = site.next_run()
        assert (schedule.node, schedule.failures, bool(schedule.snapshot)) == (2, 0, True)


@pytest.mark.slow
def test_a_directory_of_one_node_gets_all_backups_and_no_other_gets_any() -> None:
    with Site(3, 3) as site:
        site.write(range(4))
        site.set_schedule(3)  # node 3 keeps a repository of its own at that path
        foreign = site.next_snapshot()
        site.set_schedule(2, new_repository=True, **OFTEN)
        first = site.next_snapshot()
        site.crash(2)
        site.poll(lambda: site.schedule.failures > 1)
        assert "node 1: /repository is not a backup repository on this node" in site.schedule.error
        assert "node 3: /repository on this node is not the repository" in site.schedule.error
        assert (False, "the last scheduled backup has failed, and will be repeated") in site.findings()
        site.poll(lambda: site.schedule.failures > 2)
        assert (True, "the last scheduled backup has failed, and will be repeated") in site.findings()
        assert not site.disk(1).exists(REPOSITORY)
        assert site.disk(3).list(f"{REPOSITORY}/snapshots") == [foreign]

        site.restart(2)
        latest = site.next_snapshot()
        assert {first, latest} <= set(site.disk(2).list(f"{REPOSITORY}/snapshots"))
        assert (site.schedule.node, site.schedule.failures, site.schedule.error) == (2, 0, "")


@pytest.mark.slow
def test_a_new_meta_leader_follows_the_run_that_has_begun() -> None:
    with Site(3, 3) as site:
        site.write(range(4))
        leader = site.leader(META_GROUP)
        runner = leader % 3 + 1
        with site.stalled_run((Pruning, "run"), runner):
            site.lose(leader)
            site.simulation.run_until(15_000)
        assert [site.next_snapshot()] == site.disk(runner).list(f"{REPOSITORY}/snapshots")


def test_a_missing_volume_makes_the_schedule_overdue_until_it_returns() -> None:
    with Site() as site:
        site.set_schedule()
        site.next_snapshot()
        site.disk(1).rename(REPOSITORY, "/unmounted")
        site.jump(HOUR_MS)
        assert site.next_run().failures == 1
        assert (site.overdue_s(), any(wrong for wrong, _ in site.findings())) == (0, False)
        site.jump(2 * HOUR_MS)
        assert (True, "the backup schedule is overdue: its last snapshot is 3 h old") in site.findings()
        assert 3_600 < site.overdue_s() < 3_660
        status = site.send_command(1, "schedule")["schedule"]
        assert (status["overdue"], "is not a backup repository" in status["error"]) == (True, True)
        assert not site.disk(1).exists(REPOSITORY)

        site.disk(1).rename("/unmounted", REPOSITORY)
        site.next_snapshot()
        assert (site.overdue_s(), any(wrong for wrong, _ in site.findings())) == (0, False)


def test_retries_grow_and_are_limited_by_their_number_and_the_interval() -> None:
    def pauses_ms(interval_ms: int, *, is_changing: bool = False) -> Iterator[int]:
        schedule, failed = BackupSchedule("/r", "a", interval_ms, Retention(), 1, 0), ScheduledRun(1, 0, error="no")
        for index in range(12):
            yield timing.next_due_ms(schedule, failed, 0, Random(index), is_changing=is_changing)
            schedule = schedule.after(failed, 0, index)

    *retries, regular, again = pauses_ms(DAY_MS)
    assert retries[:9] == sorted(retries[:9])
    assert 5_000 <= retries[0] <= 10_000 < HOUR_MS / 2 <= retries[-1] <= HOUR_MS
    assert (regular, again <= 10_000) == (DAY_MS, True)
    assert max(pauses_ms(60_000)) == 60_000
    assert max(pauses_ms(DAY_MS, is_changing=True)) <= HOUR_MS


def test_steps_of_the_clock_neither_stop_the_schedule_nor_remove_recent_snapshots() -> None:
    with Site() as site:
        site.set_schedule(keep_within_ms=48 * HOUR_MS)
        taken = [site.next_snapshot()]
        for step_ms in (HOUR_MS, 400 * DAY_MS, -400 * DAY_MS):
            site.jump(step_ms)
            taken.append(site.next_snapshot())
        site.simulation.run_until(5_000)
        assert (site.snapshots(), site.overdue_s()) == (taken, 0)


def test_jobs_of_the_operator_and_of_the_schedule_wait_for_each_other() -> None:
    with Site() as site:
        site.write([0])
        with site.stalled_run((SnapshotWriter, "write")):
            site.start("verify")
            assert "waiting for a job of the backup schedule" in site.send_command(1, "job")["note"]
            assert "a verify is already running" in site.send_command(1, "prune", repository=REPOSITORY)["error"]
            assert site.send_command(1, "cancel-job")["name"] == "verify"
            site.start("verify")
        first = site.next_snapshot()
        assert wait_for_job(site)["result"]["snapshots"] == 1

        with site.stalled((RepositoryVerification, "run"), "verify"):
            site.jump(HOUR_MS)
            site.simulation.run_until(15_000)
            assert (site.snapshots(), site.schedule.failures) == ([first], 0)
        assert [first, site.next_snapshot()] == site.snapshots()


def test_ending_the_schedule_stops_its_run_before_the_prune() -> None:
    with Site() as site:
        site.write([0])
        earlier = [site.job("backup")["snapshot"] for _ in range(2)]
        with site.stalled_run((SnapshotWriter, "write"), keep_last=1, confirmed=True):
            site.send_command(1, "end-schedule")
            site.simulation.run_until(2_000)
        site.simulation.run_until(2_000)
        assert (site.snapshots(), site.files("locks")) == (earlier, {})


def test_a_failed_prune_keeps_the_backup_and_is_a_problem() -> None:
    with Site() as site:
        site.set_schedule()
        site.next_snapshot()
        site.put_files({f"{REPOSITORY}/snapshots/20200101T000000Z-00000000": b"corrupt"})
        site.jump(HOUR_MS)
        site.next_snapshot()
        assert "nothing was pruned" in site.schedule.prune_error
        assert [wrong for wrong, what in site.findings() if "could not prune" in what] == [True]


def test_a_prune_that_another_job_keeps_out_becomes_a_problem_after_a_day() -> None:
    beats = count()

    def get(store: DirectoryStore, folder: str, name: str) -> bytes:
        return b"%d" % next(beats) if folder == "heartbeats" else read(store, folder, name)

    read = DirectoryStore.get
    with Site() as site, patch.object(DirectoryStore, "get", get):
        site.set_schedule()
        site.next_snapshot()
        site.put_files({f"{REPOSITORY}/locks/verify-1-1": b""})
        for step_ms, is_problem in ((HOUR_MS, False), (DAY_MS, True)):
            site.jump(step_ms)
            site.next_snapshot()
            assert "a verify is using" in site.schedule.prune_error
            assert [wrong for wrong, what in site.findings() if "could not prune" in what] == [is_problem]


@pytest.mark.slow
def test_no_backup_is_attempted_while_slots_move() -> None:
    with Site(migration_bytes_per_s=500) as site:
        site.write(range(12))
        site.sql("FLUSH")
        site.numbers.append(2)
        site.add(2)
        site.until(lambda: bool(site.state().moves))
        assert site.set_schedule()["schedule"]["waits_for"] == "the end of a slot move"
        site.simulation.run_until(2_000)
        assert (bool(site.state().moves), site.schedule.failures, site.schedule.snapshot) == (True, 0, "")
        (finding,) = backup_findings(site.state(), site.world.clock.wall_ms() + 3 * HOUR_MS)
        assert finding.what.endswith("it has taken no snapshot in 3 h, and it waits for the end of a slot move")
        for node in site.built():
            node.settings.migration_bytes_per_s = 1 << 30
        site.next_snapshot()
        site.until(lambda: site.state().change is None)
        assert site.restored_rows() == site.model


def test_a_restored_cluster_leaves_the_repository_alone_until_it_is_resumed() -> None:
    with Site() as original:
        original.write([0])
        original.set_schedule(interval_ms=2_000, keep_last=1)
        original.next_snapshot()
        original.send_command(1, "end-schedule")
        original.job("backup")
        with_schedule, without = original.snapshots()
        files = dict(files_below(original.disk(1), REPOSITORY))
    with Site(seed=2) as copy:
        copy.sql("DROP DATABASE plant")
        copy.until(lambda: not copy.state().databases(hidden=True, dropping=True))
        copy.put_files(files)
        (warning,) = copy.job("restore", snapshot=with_schedule)["warnings"]
        assert "resume-schedule" in warning
        copy.crash(1, power_cut=False)
        copy.restart(1)
        copy.until_serving()
        copy.jump(DAY_MS)
        copy.simulation.run_until(5_000)
        assert dict(files_below(copy.disk(1), REPOSITORY)) == files
        assert copy.findings() == [(False, "the backup schedule is paused, because this cluster was restored")]

        status = copy.send_command(1, "resume-schedule")["schedule"]
        assert (status["paused"], status["interval_ms"], status["retention"]["keep_last"]) == (False, 2_000, 1)
        copy.next_snapshot()
        assert [with_schedule, without, copy.next_snapshot()] == copy.snapshots()


def test_a_restore_keeps_the_schedule_of_its_target() -> None:
    with Site() as site:
        site.set_schedule()
        site.next_snapshot()
        site.set_schedule(repository="/other")
        site.next_snapshot()
        site.sql("DROP DATABASE plant")
        site.until(lambda: not site.state().databases(hidden=True, dropping=True))
        assert site.job("restore")["warnings"] == []
        assert (site.schedule.repository, site.schedule.is_paused) == ("/other", False)


def test_doctor_advises_on_a_missing_or_old_backup_and_on_one_beside_the_data() -> None:
    with Site() as site:
        assert site.findings() == [(False, "the cluster has no backup, and replicas do not protect against a mistake")]
        site.job("backup")
        site.restart_all()
        ((is_problem, what),) = site.findings()
        assert (is_problem, "same file system" in what) == (False, True)
        with patch.object(SimulatedDisk, "device", lambda _, path: path.startswith(REPOSITORY)):
            site.job("backup")
        assert site.findings() == []
        site.jump(9 * DAY_MS)
        assert site.findings() == [(False, "the last backup is 9 days old")]


@contextmanager
def copied_from_followers() -> Iterator[tuple[Site, range]]:
    """Yield a site whose last snapshot was taken without node 1, which leads its group again, and its open weeks."""
    with Site(3, 3, cleanup_interval_ms=HOUR_MS) as site:
        this_week = site.world.clock.wall_ms() // WEEK_MS
        weeks = range(this_week, this_week + 9)
        site.sql = SqlSession(site, 2)
        site.crash(1)
        for rows in (300, 30):  # node 1 will flush both writes into one file
            site.write(weeks, rows)
            site.set_schedule(2)
            site.next_snapshot()
        site.restart(1)
        site.until_serving()
        site.poll(lambda: site.leader(1) == 1, 120_000)
        yield site, weeks


@pytest.mark.slow
def test_a_change_of_leader_does_not_make_the_schedule_copy_the_current_partition_again() -> None:
    with copied_from_followers() as (site, weeks):

        def large_files() -> set[str]:
            files = files_below(site.disk(2), f"{REPOSITORY}/objects")
            return {path for path, data in files if data.startswith(b"ITSCHUNK") and len(data) > 300 * 6}

        stored = large_files()
        site.write(weeks, 1)
        site.set_schedule(2)
        site.next_snapshot()
        assert (large_files(), len(stored)) == (stored, len(weeks))
        site.job("restore", 2, database="plant", new_database="copy")
        assert site.rows("copy.m") == site.model

        site.sql("DROP DATABASE copy")
        site.write(weeks, 1)
        site.job("backup", 2)  # this copies from the leaders, which shows that their files differ
        assert large_files() > stored


@pytest.mark.slow
def test_the_schedule_does_not_copy_a_follower_that_lacks_points() -> None:
    with copied_from_followers() as (site, weeks):
        (database,) = site.state().databases(hidden=True)
        shards = [shard_of(site, database.path, week) for week in weeks]
        repository = layout.Repository(replace(site.world, files=site.disk(2)), REPOSITORY, layout.RetryPolicy())
        (*_, snapshot), _ = repository.snapshots()
        assert snapshot.sources[1] != 1
        lose_files(site, snapshot.sources[1], 1, next(shard for group, shard in shards if group == 1))
        site.write(weeks, 1)
        site.set_schedule(2)
        site.next_snapshot()
        site.job("restore", 2, database="plant", new_database="copy")
        assert site.rows("copy.m") == site.model
