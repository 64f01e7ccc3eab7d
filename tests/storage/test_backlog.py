"""The compaction backlog and the waits of a shard, against plain records of what has happened."""

import math
from random import Random

from iotdb_cluster.common.shard_keys import key_partition, shard_key
from iotdb_cluster.storage import ShardId
from iotdb_cluster.storage.shards.activity import ShardActivity
from iotdb_cluster.storage.shards.backlog import CompactionBacklog

SHARDS = [ShardId(database, shard_key(time, bucket)) for database in (1, 2) for time in (0, 1) for bucket in (0, 1)]


def test_exactly_the_changed_shards_and_those_whose_time_has_come_are_examined() -> None:
    rng, backlog = Random(1), CompactionBacklog()
    due_ms, sizes, unsurveyed = {}, {}, set()
    for now_ms in range(600):
        shard, action = rng.choice(SHARDS), rng.choice(["add", "postpone", "remove", "drop", "size"] * 3 + ["all"])
        backlog.settled[shard] = None
        if action == "add":
            backlog.add(shard)
            due_ms[shard] = now_ms
            unsurveyed.add(shard)
        elif action == "postpone":
            due_ms[shard] = now_ms + rng.choice((1, 5, 20, math.inf))
            backlog.postpone(shard, due_ms[shard])
        elif action == "size":
            sizes[shard] = rng.randrange(3)
            backlog.outdated.set_bytes(shard, sizes[shard])
        elif action == "all":
            backlog.end_turn(shard.database_id, stays_due=False)
            assert shard.database_id not in backlog.due_databases(now_ms - 1)
            backlog.make_all_due()
            due_ms = dict.fromkeys(due_ms, now_ms)
        else:
            getattr(backlog, action)(shard)
            due_ms.pop(shard, None)
            backlog.record_served(shard)
            if action == "drop":
                sizes[shard] = 0
                unsurveyed.discard(shard)

        expected = sorted(item for item, time in due_ms.items() if time <= now_ms)
        databases = backlog.due_databases(now_ms)
        assert set(databases) == {item.database_id for item in expected}
        assert sorted(item for key in databases for bucket in backlog.ready_buckets(key) for item in bucket) == expected
        assert backlog.next_due_ms == min((time for time in due_ms.values() if time > now_ms), default=math.inf)
        assert (set(backlog.unsurveyed), shard in backlog.settled) == (unsurveyed, action not in ("add", "drop"))
        outdated = sorted(filter(sizes.get, sizes), key=lambda item: (key_partition(item.shard_key), item))
        assert (list(backlog.outdated.newest_first()), backlog.outdated.bytes) == (outdated[::-1], sum(sizes.values()))


def test_databases_buckets_and_shards_take_turns() -> None:
    backlog, served = CompactionBacklog(), []
    shards = [ShardId(1, 0), ShardId(2, 0), ShardId(1, shard_key(0, 1)), ShardId(2, 1)]
    for shard in shards:
        backlog.add(shard)
    for _ in range(8):
        served.append(next(backlog.ready_buckets(backlog.due_databases(0)[0]))[0])
        backlog.record_served(served[-1])
    assert served == shards * 2


def test_shard_is_idle_since_it_was_first_seen_flushed_at_its_position() -> None:
    rng, activity, seen = Random(2), ShardActivity(0), []
    index = size = 0
    for now_ms in range(200):
        index += rng.random() < 0.2
        old_size, size, is_flushed = size, rng.choice((510, 511, 512)), rng.random() < 0.8
        seen.append((index, is_flushed))
        activity.observe(now_ms, (1, index), size, has_unflushed_rows=not is_flushed)
        idle_ms = next((time for time in range(now_ms + 1) if set(seen[time:]) == {(index, True)}), math.inf)
        assert [activity.is_idle_for(wait, now_ms) for wait in (2, 4)] == [now_ms >= idle_ms + wait for wait in (2, 4)]
        assert activity.due_ms == min(time for time in (idle_ms + 2, idle_ms + 4, math.inf) if time > now_ms)
        assert activity.changed_ms == [position for position, _ in seen].index(index)
        assert (activity.grown_ms == now_ms) == (size - old_size >= 2)
