"""Generates the index entries of shards, with so few timestamps that their files often touch and overlap."""

from random import Random

from iotdb_cluster.backup.archive import ArchivedFile, ArchivedShard
from iotdb_cluster.common.shard_keys import shard_key
from iotdb_cluster.storage import FileInfo
from iotdb_cluster.storage.disk.manifest import ManifestState, manifest_bytes
from iotdb_cluster.storage.tombstones import Tombstone

INTERVAL = 4


def times_in(first: int, last: int) -> set[int]:
    return set(range(first, last + 1))


def random_shard(rng: Random, database_id: int, partition: int, bucket: int = 0) -> ArchivedShard:
    """Return a shard with up to three files, some of them parts, and perhaps a deletion or expiry of all its times."""
    times = range(partition * INTERVAL, (partition + 1) * INTERVAL)
    state = ManifestState()
    for number in range(1, rng.randint(2, 4)):
        position = (1, 2 * number)
        first, last = sorted(rng.choices(times, k=2))
        part_of = rng.choice([None, (number, 100)])
        state.files[number] = FileInfo(
            "", "", rng.choice([10, 20]), 0, position, position, (0, 0), first, last, part_of
        )
    if rng.random() < 0.4:
        state.tombstones = [Tombstone((1, rng.choice([3, 5])), rng.choice([None, ".*"]), times[0], times[-1])]
    shard = ArchivedShard(f"units/{database_id}.{shard_key(partition, bucket)}.1", manifest_bytes(state), {})
    shard.files.update((info.path, ArchivedFile(info.bytes, rng.getrandbits(32))) for info in shard.infos())
    return shard
