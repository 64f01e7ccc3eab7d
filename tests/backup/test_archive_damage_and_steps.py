"""What is concluded from the index of a backup alone: the missing times, the steps of a restore, and its least size."""

from itertools import combinations, pairwise, product
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from iotdb_cluster.backup.archive import ArchiveDamage, ArchivedFile, ArchiveIndex
from iotdb_cluster.backup.damage import MissingData, find_missing
from iotdb_cluster.backup.dead_values import PendingErasures
from iotdb_cluster.backup.restore import steps
from iotdb_cluster.backup.restore.reasons import InsertReason
from iotdb_cluster.backup.restore.room import least_size
from iotdb_cluster.backup.restore.salvage import intact_shards
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.meta import DatabaseRecord
from tests.backup.archived_shards import INTERVAL, random_shard, times_in


def missing_of(index: ArchiveIndex, damage: ArchiveDamage) -> list[MissingData]:
    return find_missing(SimpleNamespace(partition_interval=INTERVAL), index, damage, [DatabaseRecord(1, "root.a")])


def may_bridge(gap: set[int], intact: set[int]) -> bool:
    """Return whether a report may include these times: they have no intact data, and cover no whole partition."""
    return not gap & intact and not any(times_in(t, t + INTERVAL - 1) <= gap for t in gap if t % INTERVAL == 0)


def test_reported_ranges_have_all_lost_times_and_are_combined_only_across_short_empty_gaps() -> None:
    for rng in map(Random, range(150)):
        foreign = random_shard(rng, 2, 0)
        index = ArchiveIndex({}, [foreign])
        damage = ArchiveDamage(dict.fromkeys(foreign.files.values(), ""), {foreign.id: ""})
        lost, intact = [], [set(), set()]  # the second is by bucket
        for partition, bucket in rng.sample(list(product(range(-1, 3), range(2))), 4):
            shard = random_shard(rng, 1, partition, bucket)
            if rng.random() < 0.15:
                damage.manifests[shard.id] = ""
                lost.append((bucket, set(range(partition * INTERVAL, (partition + 1) * INTERVAL))))
                continue
            index.shards.append(shard)
            for info in shard.infos():
                if rng.random() < 0.6:
                    damage.files[shard.files[info.path]] = ""
                    lost.append((bucket, times_in(info.first_time, info.last_time)))
                else:
                    intact[bucket] |= times_in(info.first_time, info.last_time)

        reported = [(item.is_partial, times_in(item.first_time, item.last_time)) for item in missing_of(index, damage)]
        intact_times = intact[0] | intact[1]
        for is_partial in (False, True):
            lost_times = {t for bucket, times in lost if bool(times & intact[1 - bucket]) == is_partial for t in times}
            ranges = [times for flag, times in reported if flag == is_partial]
            assert lost_times <= set().union(*ranges)
            assert all({min(times), max(times)} <= lost_times for times in ranges)
            assert all(may_bridge(times - lost_times, intact_times) for times in ranges)
        for (flag, earlier), (next_flag, later) in pairwise(reported):
            assert flag != next_flag or not may_bridge(set(range(max(earlier) + 1, min(later))), intact_times)

        salvaged = [[shard.files[info.path] for info in shard.infos()] for shard in intact_shards(index.shards, damage)]
        assert all(salvaged)
        assert {file for files in salvaged for file in files} == set(index.files()) - damage.files.keys()


def test_a_lost_index_may_have_had_any_times_and_each_schema_that_no_other_has() -> None:
    for schemas, shards, is_lost in product(
        [{}, {1: ArchivedFile(1, 1)}], [[], [random_shard(Random(1), 1, 0)]], [0, 1]
    ):
        damage = ArchiveDamage(indexes=["lost"], may_hide_schemas=True) if is_lost else ArchiveDamage()
        expected = [] if schemas else [MissingData("root.a", is_schema=True)]
        expected.append(MissingData("root.a", is_partial=bool(shards)))
        assert missing_of(ArchiveIndex(schemas, shards), damage) == (expected if is_lost else [])


@patch.multiple(steps, STEP_BYTES=70, STEP_SHARDS=3)
def test_steps_cover_each_partition_that_is_not_installed_once_and_end_when_they_are_full() -> None:
    def is_full(shards: list) -> bool:
        return len(shards) >= 3 or sum(file.size for shard in shards for file in shard.files.values()) >= 70

    for rng in map(Random, range(40)):
        partitions = {partition: [random_shard(rng, 1, partition)] for partition in rng.sample(range(-4, 4), 6)}
        choices = [InsertReason.IN_USE, *[InsertReason.SMALL] * 6]
        reasons = {partition: rng.choice(choices) for partition in sorted(partitions) if rng.random() < 0.8}
        planned = steps.plan_steps(partitions, reasons)
        for partition in (INT64_MIN, *range(-6, 6), INT64_MAX):
            is_installed = partition in partitions and partition not in reasons
            assert sum(step.low <= partition <= step.high for step in planned) == (not is_installed)
        for step in planned:
            inside = [partition for partition in reasons if step.low <= partition <= step.high]
            assert step.low <= step.high
            assert step.shards == [partitions[partition][0] for partition in inside]
            assert {step.reason} == ({reasons[partition] for partition in inside} or {None})
            assert not is_full(step.shards[:-1])
        for step, following in pairwise(planned):
            if step.high + 1 == following.low:
                assert is_full(step.shards) or step.reason not in (None, following.reason)


def test_files_before_a_deletion_need_no_room_and_await_an_erasure() -> None:
    for rng in map(Random, range(30)):
        partitions = [[random_shard(rng, 1, partition, bucket) for bucket in range(2)] for partition in range(2)]
        own_bytes = largest_part_bytes = largest_file_bytes = 0
        for state in (shard.state() for shards in partitions for shard in shards):
            infos = list(state.files.values())
            later = [info for info in infos if all(item.position < info.low for item in state.tombstones)]
            own_bytes += sum(info.bytes for info in later if not info.part_of)
            largest_part_bytes += max((info.bytes for info in later if info.part_of), default=0)
            largest_file_bytes += max((info.bytes for info in later), default=0)

            affected = len(infos) - len(later)
            deletions = affected if any(item.pattern for item in state.tombstones) else 0
            pairs = combinations([times_in(info.first_time, info.last_time) for info in infos], 2)
            overlaps = sum(bool(one & other) for one, other in pairs)
            assert PendingErasures.of(state, may_overwrite=True) == (deletions, overlaps, affected - deletions)
            assert PendingErasures.of(state, may_overwrite=False).overlaps == 0
        assert least_size(partitions, False) == (own_bytes + largest_part_bytes * 9 // 10, own_bytes)
        assert least_size(partitions, True) == (largest_file_bytes * 9 // 10, 0)
