"""A node that returns after an outage keeps exactly the shards that are unchanged and intact."""

import errno
import random
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from iotdb_cluster.cluster.replicas import kept_shards, snapshots
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.runtime.world import read_file, replace_file
from iotdb_cluster.storage import MergeRequest, ShardId, Store
from iotdb_cluster.storage.chunk.layout import HEADER
from iotdb_cluster.storage.disk.filenames import parse_shard_name
from iotdb_cluster.storage.disk.manifest import Manifest, manifest_bytes
from iotdb_cluster.storage.maintenance.scheduler import CompactionScheduler
from tests.cluster.replicas.outage_cluster import COLD, DATA, WARM, OutageCluster
from tests.simulator.client import InsertRow
from tests.simulator.file_loss import put_back, take_image
from tests.simulator.nodes import NAMES
from tests.simulator.powercut import ForkPool
from tests.simulator.swarm import cheap_passwords
from tests.simulator.world import WALL_START_MS, Simulation

pytestmark = pytest.mark.slow


@pytest.fixture
def kept(monkeypatch: pytest.MonkeyPatch) -> set[ShardId]:
    """Collect the shards that leaders let a member keep. Compaction is off, because it would make files equal."""
    found: set[ShardId] = set()

    async def find_unchanged(*args: Any) -> set[str]:
        names = await kept_shards.find_unchanged(*args)
        found.update(parsed[0] for parsed in map(parse_shard_name, names) if parsed)
        return names

    monkeypatch.setattr(snapshots, "find_unchanged", find_unchanged)
    monkeypatch.setattr(CompactionScheduler, "pick", lambda *_: None)
    return found


@contextmanager
def filled(days: int, **changes: Any) -> Iterator[OutageCluster]:
    """Yield a cluster with a shard of `WARM` for each day, of which the victim has two files and the others one."""
    with cheap_passwords(), Simulation(1) as simulation:
        cluster = OutageCluster(simulation, cleanup_interval_ms=DAY_MS, **{"shared_shards_min": 0, **changes})
        cluster.write(WARM, range(days))
        cluster.flush([cluster.victim])
        cluster.write(WARM, range(days), offset_ms=1)
        cluster.flush(NAMES)
        yield cluster


def by_day(cluster: OutageCluster) -> list[tuple[Store, ShardId]]:
    return [(data.store, shard) for data, shard in reversed(cluster.shards(cluster.victim, WARM))]


def kept_days(cluster: OutageCluster, kept: set[ShardId]) -> list[int]:
    return [day for day, (_, shard) in enumerate(by_day(cluster)) if shard in kept]


def sent_bytes(cluster: OutageCluster) -> int:
    return sum(cluster.nodes[name].maintenance.sender.sent_bytes for name in cluster.others)


def end_outage(cluster: OutageCluster) -> None:
    cluster.outrun_log()
    cluster.catch_up()
    cluster.verify()


def verify_after_power_cut(cluster: OutageCluster) -> None:
    """Check that the victim has all points after a power cut. A repair would hide a loss, so none may be needed."""
    cluster.stop_victim()
    cluster.simulation.restart(cluster.victim)
    cluster.verify()
    assert not any(data.store.repairs_finished for data in cluster.replicas(cluster.victim).values())


def write_noise(cluster: OutageCluster, day: int, rows: int) -> None:
    """Write incompressible values to `COLD`."""
    rng = random.Random(day)
    first = WALL_START_MS - day * DAY_MS
    cluster.insert(
        [InsertRow(f"{COLD}.a", first + row, {f"v{n}": rng.random() for n in range(8)}) for row in range(rows)]
    )


def test_changed_damaged_and_rolled_back_shards_are_fetched_and_the_others_are_kept(
    kept: set[ShardId], monkeypatch: pytest.MonkeyPatch
) -> None:
    # The victim must know after its restart that its last entries are committed, whichever node leads by then.
    for module in "group", "fast_path":
        monkeypatch.setattr(f"iotdb_cluster.cluster.multiraft.{module}.UNSAVED_COMMITS_MAX", 1)
    untouched, unflushed, overwritten, deleted, flipped, outdated, short, rolled_back = range(8)
    with filled(8) as cluster:
        disk = cluster.disk
        files = [store.files_of(shard) for store, shard in by_day(cluster)]
        directories = [infos[0].path.rpartition("/")[0] for infos in files]
        older = take_image(disk, DATA)
        with pytest.MonkeyPatch.context() as patch:  # its last position and its count will not reveal this
            patch.setattr(by_day(cluster)[outdated][0], "write", lambda *_: None)
            cluster.write(WARM, [outdated], "a")
            cluster.flush(NAMES)
        cluster.write(WARM, [outdated, rolled_back], "b")
        cluster.flush(NAMES)
        cluster.write(WARM, [unflushed])
        cluster.write_to_all_groups()  # the victim's log records that the earlier entry is committed
        cluster.simulation.run_until(200)
        cluster.stop_victim()

        cluster.write(WARM, [overwritten], "a")
        time = WALL_START_MS - deleted * DAY_MS
        cluster.execute(f"DELETE FROM {WARM}.a.v WHERE time = {time}")
        cluster.forget(f"{WARM}.a", time.__eq__)
        disk.flip(files[flipped][0].path, HEADER.size + 1)
        put_back(disk, older, directories[rolled_back])
        manifest = f"{directories[short]}/manifest"
        state = Manifest.read(directories[short], read_file(disk, manifest))
        del state.files[min(state.files)]
        replace_file(disk, manifest, manifest_bytes(state))
        cluster.outrun_log()
        cluster.catch_up()

        assert set(kept_days(cluster, kept)) - {rolled_back} == {untouched, unflushed}  # a repair can come first
        store, shard = by_day(cluster)[untouched]
        assert [info.crc32c for info in store.files_of(shard)] == [info.crc32c for info in files[untouched]]
        assert len(files[untouched]) == 2
        cluster.verify()


def test_kept_and_fetched_parts_of_shared_files_with_equal_numbers_survive_a_power_cut(
    kept: set[ShardId], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.simulator.disk.PERSISTED", ("none",))
    with filled(12, shared_shards_min=2) as cluster:
        assert all(store.uses_shared_files(shard) for store, shard in by_day(cluster))
        cluster.stop_victim()
        cluster.write(WARM, range(6), "a")
        cluster.outrun_log()
        cluster.catch_up(limit_ms=10_000)
        assert kept_days(cluster, kept) == list(range(6, 12))
        verify_after_power_cut(cluster)


def test_kept_shards_with_own_manifests_survive_a_power_cut(
    kept: set[ShardId], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unlike the manifest of shared files, these are not written again when the snapshot is loaded."""
    monkeypatch.setattr("tests.simulator.disk.PERSISTED", ("none",))
    with filled(2) as cluster:
        assert not any(store.uses_shared_files(shard) for store, shard in by_day(cluster))
        cluster.stop_victim()
        cluster.outrun_log()
        cluster.catch_up(limit_ms=10_000)
        assert kept_days(cluster, kept) == [0, 1]
        verify_after_power_cut(cluster)


def test_damage_that_counting_the_points_does_not_touch_is_found(kept: set[ShardId]) -> None:
    with filled(1) as cluster:
        write_noise(cluster, 0, 400)  # a small file would be verified when its index is read
        cluster.flush(NAMES)
        ((data, shard),) = cluster.shards(cluster.victim, COLD)
        (info,) = data.store.files_of(shard)
        cluster.stop_victim()
        cluster.disk.flip(info.path, info.bytes // 2)
        cluster.outrun_log()
        cluster.catch_up()
        assert shard not in kept
        cluster.verify()


def test_nothing_is_kept_across_an_accepted_loss(kept: set[ShardId]) -> None:
    with filled(2) as cluster:
        with pytest.MonkeyPatch.context() as patch:  # the victim has another entry at this position
            store, _ = by_day(cluster)[0]
            patch.setattr(store, "write", lambda *args: Store.write(store, *args[:-1], []))
            cluster.write(WARM, [0])
            cluster.flush(NAMES)
        cluster.stop_victim()
        name = cluster.others[1]
        cluster.settings[name] = replace(cluster.settings[name], accept_loss=True)
        cluster.simulation.crash(name)
        cluster.simulation.restart(name)
        cluster.until(lambda: bool(cluster.nodes[cluster.others[0]].context.meta.state.losses))
        end_outage(cluster)
        assert not kept_days(cluster, kept)


def test_a_file_system_without_hard_links_gets_all_shards() -> None:
    with filled(2) as cluster:
        cluster.stop_victim()
        cluster.disk.inject("link", error=errno.EPERM, times=1_000)
        end_outage(cluster)
        assert 1 <= 1_000 - cluster.disk.rules[0].times <= len(NAMES)


@pytest.mark.usefixtures("kept")
def test_identical_files_of_a_changed_shard_are_not_sent_unless_they_are_damaged() -> None:
    with filled(1) as cluster:
        for day in range(2):
            write_noise(cluster, day, 400)
        cluster.flush(NAMES)
        (damaged,), (intact,) = (data.store.files_of(shard) for data, shard in cluster.shards(cluster.victim, COLD))
        cluster.stop_victim()
        cluster.disk.flip(damaged.path, damaged.bytes // 2)
        cluster.write(COLD, range(2))
        end_outage(cluster)
        assert damaged.bytes < sent_bytes(cluster) < damaged.bytes + intact.bytes


def test_a_repeated_transfer_reads_each_file_once_and_its_shards_are_not_compacted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    verify = kept_shards.verify_chunk_file
    paths: list[str] = []
    monkeypatch.setattr(
        kept_shards, "verify_chunk_file", lambda files, info: paths.append(info.path) or verify(files, info)
    )
    with filled(1) as cluster:  # the current partition is not consolidated
        cluster.stop_victim()
        cluster.outrun_log()
        cluster.disk.inject("write", ".part", times=6)
        cluster.simulation.restart(cluster.victim)
        cluster.simulation.run_until(lambda: bool(paths))
        ((store, shard),) = by_day(cluster)
        store.compaction.request_merge(MergeRequest.FULL)
        assert len(store.files_of(shard)) == 2
        assert store.compaction.pick() is None
        cluster.catch_up()
        assert cluster.kept_shards > 1
        assert len(paths) == len(set(paths))
        cluster.verify()


@pytest.mark.usefixtures("kept")
def test_a_node_whose_disk_is_85_percent_full_catches_up_while_writes_continue() -> None:
    with filled(1, log_segment_bytes=128 * KIB, log_bytes_max=512 * KIB, disk_free_min_bytes=64 * KIB) as cluster:
        for day in range(64):
            write_noise(cluster, day, 600)
            cluster.flush([cluster.victim])
        cluster.flush(NAMES)
        cluster.stop_victim()
        disk = cluster.disk
        sizes = [sum(map(data.store.shard_bytes, data.store.shards())) for data in cluster.replicas("node1").values()]
        # How much of the log is still on disk depends on the order of events.
        disk.capacity = int(min(disk.used_bytes / 0.85, disk.used_bytes + 0.9 * max(sizes)))
        assert max(sizes) > disk.free_bytes(DATA), "a second copy of a group must not fit"
        write_noise(cluster, -1, 600)
        cluster.outrun_log()
        cluster.catch_up(cluster.write_to_all_groups)
        assert sent_bytes(cluster) < 0.1 * sum(sizes)
        cluster.verify()


@pytest.mark.usefixtures("kept")
@pytest.mark.parametrize("remainder", range(16))
def test_a_power_cut_at_any_disk_call_of_a_catch_up_loses_nothing(remainder: int) -> None:
    """The process forks at every 16th call. Repairs would hide a loss, so none may be needed."""
    outcomes: dict[int, bytes] = {}
    pool = ForkPool(1, 120, lambda call, result, _: outcomes.update({call: result}))
    with filled(4, shared_shards_min=2) as cluster:
        cluster.write(WARM, [4])
        cluster.flush(NAMES)
        assert [store.uses_shared_files(shard) for store, shard in by_day(cluster)] == [True] * 4 + [False]
        cluster.stop_victim()
        cluster.write(WARM, [0], "a")
        cluster.outrun_log()
        disk = cluster.disk

        def fork(call: int) -> None:
            if not pool.is_child and call % 16 == remainder and pool.fork(call):
                disk.random.seed(call)
                disk.cut_at = call

        disk.before_change = fork
        outcome = b"failed"
        try:
            cluster.catch_up()
            disk.before_change = None
            cluster.verify()
            assert not any(data.store.repairs_finished for data in cluster.replicas(cluster.victim).values())
            assert cluster.kept_shards >= 4
            outcome = b"passed"
        finally:
            if pool.is_child:
                pool.exit_with_result(outcome + traceback.format_exc().encode())
            pool.wait()
    assert len(outcomes) > 8
    assert {call: result for call, result in outcomes.items() if not result.startswith(b"passed")} == {}
