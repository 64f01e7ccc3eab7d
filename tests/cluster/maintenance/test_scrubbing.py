"""Scrubbing finds damage in files that nobody reads, repairs what it can, and reports the rest."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from iotdb_cluster.cluster.maintenance.scrubber import Scrubber
from iotdb_cluster.cluster.replicas import ReplicaComparison
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import KIB, LOG_BLOCK_BYTES
from iotdb_cluster.runtime.world import RealFileSystem, read_file, replace_file
from iotdb_cluster.storage.disk.record_file import RecordFile
from tests.coordinator.views.support import DAY, advance_clocks
from tests.simulator.disk import SimulatedDisk
from tests.simulator.nodes import PARTITION_MS
from tests.support.silent_loss import doctor, lose_files, point_counts, shard_of
from tests.support.simulated_cluster import LoadedTrial, Trial
from tests.support.simulated_sessions import SqlSession

INTERVAL_MS = 2_000
OWN = [(time, float(time)) for time in range(5)]  # in a file of their own
SHARED = [(PARTITION_MS * number, 1.0) for number in range(1, 5)]  # in a shared file
VALUES = [value for _, value in OWN + SHARED]
# A name for each kind of file, and the parts of its path.
KINDS = {
    "chunk": (".0.1/", ".chunk"),
    "manifest": (".0.1/manifest",),
    "shared manifest": ("/shared/manifest",),
    "checkpoint": ("/state-",),
    "schema": ("/schema-",),
    "meta checkpoint": ("/meta-",),
    "log": ("/segment-",),
}


@contextmanager
def filled(nodes: int, **changes: Any) -> Iterator[Trial]:
    """Yield a cluster that has every kind of file."""
    with Trial(1, nodes, replication=nodes, **{"scrub_interval_ms": INTERVAL_MS, **changes}) as trial:
        sql = SqlSession(trial, tables=False)
        for rows in (OWN, SHARED):
            sql(f"INSERT INTO root.a.d (time, s) VALUES {', '.join(map(repr, rows))}")
            sql("FLUSH")
        trial.run(trial.nodes[1].maintenance.checkpointer.snapshot_schema(Deadline(trial.world, 5_000)))
        yield trial


def values(trial: Trial) -> list[float]:
    return [value for (value,) in SqlSession(trial, tables=False)("SELECT s FROM root.a.d")]


def paths_with(trial: Trial, *parts: str) -> list[str]:
    paths = [path for path, _ in trial.disk(1).files("/data") if all(part in path for part in parts)]
    assert paths, parts
    return paths


def scrubber(trial: Trial, node: int = 1) -> Scrubber:
    return trial.nodes[node].maintenance.scrubber


def wait_for_pass(trial: Trial, node: int = 1) -> None:
    """Wait until a pass that begins after this call has ended."""
    now_ms = trial.nodes[node].context.world.clock.wall_ms()
    trial.until(lambda: now_ms < (progress := scrubber(trial, node).progress).began_ms <= progress.completed_ms)


def metric(trial: Trial, name: str) -> Any:
    (found,) = [metric for metric in trial.nodes[1].metrics() if metric.name == name]
    return found.samples[0][1]


def flip(disk: SimulatedDisk, path: str) -> None:
    disk.flip(path, LOG_BLOCK_BYTES + 20 if path.endswith(".log") else 20)


def truncate(disk: SimulatedDisk, path: str) -> None:
    with closing(disk.open(path)) as file:
        file.truncate(file.size() - 1)


DAMAGES = [flip, truncate, SimulatedDisk.remove]


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_chunk_files_that_nobody_reads_are_repaired_from_a_replica(damage: Callable[..., None]) -> None:
    with filled(3) as trial:
        wait_for_pass(trial)  # its comparison reads the files' indexes
        paths = paths_with(trial, *KINDS["chunk"]) + paths_with(trial, "/shared/", ".chunk")
        for path in paths:
            damage(trial.disk(1), path)
        stores = [machine.data.store for machine in trial.machines(1).values()]
        trial.until(lambda: sum(store.repairs_finished for store in stores) >= len(paths))
        wait_for_pass(trial)
        trial.until(lambda: not any(store.corrupt for store in stores) and not any(map(trial.disk(1).exists, paths)))
        assert [finding.wrong for finding in doctor(trial, "scrubbing")] in (
            [],
            [False],
        )  # the advice lasts one interval
        assert metric(trial, "scrub_repairs_total") >= len(paths)
        assert all(group["equal"] for group in trial.send_command(1, "digest")["groups"])
        assert values(trial) == VALUES


def test_flipped_bit_on_a_single_node_is_reported_until_the_file_is_put_back() -> None:
    with filled(1) as trial:
        (path,) = paths_with(trial, *KINDS["chunk"])
        intact = read_file(trial.disk(1), path)
        flip(trial.disk(1), path)
        wait_for_pass(trial)
        (finding,) = doctor(trial, "scrubbing")
        assert finding.wrong
        assert f"root.a from 0 to {PARTITION_MS - 1} has no other copy: {path}" in finding.what
        trial.changes["scrub_interval_ms"] = 3_600_000  # no further pass begins
        trial.simulation.run_until(500)
        trial.restart_all()
        assert (doctor(trial, "scrubbing"), metric(trial, "scrub_unrepaired")) == ([finding], 1)
        replace_file(trial.disk(1), path, intact)
        trial.until(lambda: not scrubber(trial).progress.unrepaired, 70_000)
        assert metric(trial, "scrub_unrepaired") == 0
        assert values(trial) == VALUES


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("kind", sorted(KINDS.keys() - {"chunk"}))
def test_single_node_rewrites_damaged_metadata_and_starts_from_it(kind: str, damage: Callable[..., None]) -> None:
    with filled(1) as trial:
        SqlSession(trial, tables=False)(f"INSERT INTO root.a.d (time, s) VALUES ({9 * PARTITION_MS}, 9)")  # not flushed
        for path in paths_with(trial, *KINDS[kind]):
            damage(trial.disk(1), path)
        wait_for_pass(trial)
        repairs = scrubber(trial).repairs
        assert repairs
        wait_for_pass(trial)
        assert (scrubber(trial).repairs, scrubber(trial).progress.unrepaired) == (repairs, ())
        trial.restart_all()
        assert values(trial) == [*VALUES, 9.0]


@pytest.mark.slow
def test_all_log_segments_are_replaced_under_writes() -> None:
    with LoadedTrial(1, scrub_interval_ms=INTERVAL_MS) as trial:
        trial.simulation.run_until(1_000)
        for path in paths_with(trial, "/segment-"):
            trial.disk(1).remove(path)
        wait_for_pass(trial)
        assert [bool(scrubber(trial, node).repairs) for node in (1, 2, 3)] == [True, False, False]
        trial.crash_and_restart(1, 100)
        trial.verify()


def test_scrubbing_repairs_a_follower_that_silently_lacks_points() -> None:
    with filled(3) as trial:
        group, shard = shard_of(trial, "root.a", 0)
        follower = trial.leader(group) % 3 + 1
        lose_files(trial, follower, group, shard)
        trial.poll(lambda: set(point_counts(trial, group, shard).values()) == {len(OWN)}, 10_000)


def test_pass_that_ends_under_a_wrong_clock_is_not_overdue() -> None:
    with filled(1, scrub_interval_ms=DAY, scrub_bytes_per_s=64 * KIB) as trial:
        trial.poll(lambda: scrubber(trial).progress.last_item is not None, 120_000)
        advance_clocks(trial, -100 * DAY)
        trial.poll(lambda: scrubber(trial).progress.last_item is None, 120_000)
        advance_clocks(trial, 100 * DAY)
        trial.simulation.run_until(5_000)
        assert not doctor(trial, "scrubbing is overdue")


def test_pass_continues_after_restarts_and_is_overdue_until_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.cluster.maintenance.scrubber.STORE_MS", 500)
    with filled(1, scrub_interval_ms=0, shared_shards_min=0) as trial:
        sql = SqlSession(trial, tables=False)
        sql(f"INSERT INTO root.a.d (time, s) VALUES {', '.join(f'({n * PARTITION_MS}, 1)' for n in range(4, 40))}")
        sql("FLUSH")
        # A shard's two files count as 128 KiB, so a pass takes over 20 s.
        trial.changes.update(scrub_interval_ms=INTERVAL_MS, scrub_bytes_per_s=256 * KIB)
        overdue = []
        while not scrubber(trial).progress.completed_ms:
            assert len(overdue) < 10
            trial.restart_all()
            overdue.append(bool(doctor(trial, "scrubbing is overdue")))
            assert metric(trial, "scrub_overdue") == overdue[-1]
            trial.simulation.run_until(8_000)
        assert len(overdue) > 2
        assert (overdue[0], overdue[-1]) == (False, True)
        completed_ms = scrubber(trial).progress.completed_ms
        assert metric(trial, "scrub_completed_timestamp_seconds") == completed_ms / 1000
        trial.changes["scrub_interval_ms"] = 3_600_000
        trial.restart_all()
        assert trial.send_command(1, "checkup")["nodes"][0]["report"]["scrubbed_ms"] == completed_ms
        assert not doctor(trial, "scrubbing")


def test_record_file_on_a_real_disk_is_verified_against_what_was_written(tmp_path: Path) -> None:
    path = tmp_path / "manifest"
    written = RecordFile(RealFileSystem(), str(path), b"HEAD")
    written.rewrite(b'{"kind":"state"}')
    older = path.read_bytes()
    written.append(b'{"kind":"edit"}')
    assert written.verify() == path.stat().st_size
    loaded = RecordFile(RealFileSystem(), str(path), b"HEAD")
    loaded.load(lambda _: None)
    assert loaded.verify() == path.stat().st_size
    path.write_bytes(older)
    with pytest.raises(CorruptData, match="outdated"):
        loaded.verify()


@pytest.mark.parametrize(("comparison_s", "period_s"), [(0.5, 5), (5, 35)])
def test_slow_comparisons_are_spread_out(comparison_s: float, period_s: int, monkeypatch: pytest.MonkeyPatch) -> None:
    starts = []

    async def compare_slowly(*_: Any) -> None:
        starts.append(asyncio.get_running_loop().time())
        await asyncio.sleep(comparison_s)

    with filled(1) as trial:
        monkeypatch.setattr("iotdb_cluster.cluster.maintenance.scrubber.SHARDS_PER_COMPARISON", 1)
        monkeypatch.setattr(ReplicaComparison, "compare_unconfirmed", compare_slowly)
        trial.simulation.run_until(1_000 * period_s + 2 * INTERVAL_MS)
        assert starts[1] - starts[0] == pytest.approx(period_s, abs=0.2)
