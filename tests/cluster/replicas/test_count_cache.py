"""Counts of points survive a restart and a change of leader, hide no damage, and go away with their shards."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from iotdb_cluster.cluster.replicas import count_cache, local_counts
from iotdb_cluster.cluster.replicas.count_cache import FILE_NAME, CountCache, ShardContent
from iotdb_cluster.runtime.world import read_file, replace_file
from iotdb_cluster.storage import ShardId
from tests.simulation.test_short_replica import NO_CLEANUP, POINTS, filled
from tests.storage.store_model import flush
from tests.storage.weeks import Weeks
from tests.support.silent_loss import lose_files, point_counts
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

SHARDS = [ShardId(1, week) for week in range(3)]
PATH = f"/s/{FILE_NAME}"


def contents(weeks: Weeks) -> list[ShardContent]:
    store = weeks.store
    return [
        ShardContent(shard, store.instance_id(shard), store.files_of(shard), store.tombstones_of(shard))
        for shard in store.shards()
    ]


def saved(*, shared: bool = False) -> tuple[Weeks, CountCache]:
    """Return a store with `SHARDS`, and a cache that has saved ten plus the week as the count of each."""
    weeks = Weeks(shared=shared)
    weeks.write(["d0"], "a", range(3))
    flush(weeks.store)
    cache = CountCache(weeks.disk, "/s")
    cache.record((content, 10 + content.shard.shard_key) for content in reversed(contents(weeks)))
    cache.save()
    return weeks, cache


def found_after_restart(weeks: Weeks) -> dict[ShardId, int]:
    weeks.restart()
    return CountCache(weeks.disk, "/s").find(contents(weeks))


@pytest.mark.parametrize("shared", [False, True], ids=["own", "shared"])
def test_count_is_kept_until_the_files_or_deletions_of_its_shard_change(shared: bool) -> None:
    weeks, _ = saved(shared=shared)
    assert found_after_restart(weeks) == dict(zip(SHARDS, [10, 11, 12], strict=True))
    weeks.write(["d0"], "a", [0], [9])
    weeks.store.delete(SHARDS[1], 1, 99, ".*", 100, 100)
    flush(weeks.store)
    assert found_after_restart(weeks) == {SHARDS[2]: 12}


@pytest.mark.parametrize("damage", ["flipped", "foreign", "missing"])
def test_count_is_not_used_for_a_file_that_differs_from_its_manifest(damage: str) -> None:
    weeks, cache = saved()
    first, second, _ = (content.files[0].path for content in contents(weeks))
    if damage == "flipped":
        weeks.disk.flip(first, 20)
    elif damage == "foreign":
        replace_file(weeks.disk, first, read_file(weeks.disk, second))
    else:
        weeks.disk.remove(first)
    assert list(cache.find(contents(weeks))) == SHARDS[1:]


def test_large_file_is_counted_again_once_its_shard_has_been_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(count_cache, "VERIFIED_BYTES_PER_SHARD", 10)
    weeks, cache = saved()
    assert list(cache.find(contents(weeks))) == SHARDS
    assert found_after_restart(weeks) == {}
    assert cache.find(contents(weeks)) == {}


@pytest.mark.parametrize("damage", ["flipped", "truncated", "missing"])
def test_damaged_cache_has_no_counts(damage: str) -> None:
    weeks, _ = saved()
    data = read_file(weeks.disk, PATH)
    if damage == "flipped":
        weeks.disk.flip(PATH, len(data) - 8)
    elif damage == "truncated":
        replace_file(weeks.disk, PATH, data[:-24])
    else:
        weeks.disk.remove(PATH)
    assert found_after_restart(weeks) == {}


def test_full_cache_still_replaces_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(count_cache, "ENTRIES_MAX", 2)
    weeks, cache = saved()
    assert list(cache.shards()) == SHARDS[1:]
    cache.record([(contents(weeks)[1], 5)])
    assert cache.find(contents(weeks)) == {SHARDS[1]: 5, SHARDS[2]: 12}
    cache.forget(SHARDS[1:])
    cache.record([(contents(weeks)[0], 6)])
    assert cache.find(contents(weeks)) == {SHARDS[0]: 6}


def counted_in_confirmation(trial: Trial, node: int, group: int) -> int:
    """Let a node confirm its replica, and return how many shards all nodes have read for that."""
    with patch.object(local_counts, "count_each", side_effect=local_counts.count_each) as count:
        trial.run(trial.nodes[node].maintenance.comparison.confirm_group(group))
    return sum(len(call.args[0]) for call in count.call_args_list)


def stored_shards(trial: Trial, node: int) -> list[ShardId]:
    cache = CountCache(trial.disk(node), trial.settings(node).system_path)
    cache.load()
    return list(cache.shards())


def test_replicas_count_once_and_still_find_a_short_one() -> None:
    with filled(**NO_CLEANUP) as (trial, _, group, shard):
        shards = trial.machines(1)[group].data.store.shards()
        assert counted_in_confirmation(trial, 1, group) == 3 * len(shards)
        assert counted_in_confirmation(trial, 2, group) == 0
        trial.poll(lambda: all(stored_shards(trial, node) == shards for node in (1, 2, 3)), 10_000)

        trial.restart_all()
        trial.until_serving()
        assert counted_in_confirmation(trial, 1, group) == 0
        assert all(map(trial.machines(1)[group].data.store.is_confirmed, shards))
        lose_files(trial, 2, group, shard)
        counted_in_confirmation(trial, 2, group)
        trial.poll(lambda: point_counts(trial, group, shard) == dict.fromkeys((1, 2, 3), POINTS), 20_000)

        SqlSession(trial)("DROP DATABASE plant")
        SqlSession(trial)("PURGE UNDO")
        trial.poll(lambda: not any(stored_shards(trial, node) for node in (1, 2, 3)), 30_000)
