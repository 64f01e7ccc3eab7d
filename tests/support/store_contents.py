"""Lists and copies the whole content of a store at once, which a node does piece by piece."""

from collections.abc import Sequence

from iotdb_cluster.data.copies import GroupCopy
from iotdb_cluster.storage import FileInfo, ShardId, Store


def all_files(store: Store) -> list[tuple[ShardId, FileInfo]]:
    return [(shard, info) for shard in store.shards() for info in store.files_of(shard)]


def copy_of(store: Store, index: int, term: int, checkpoint: Sequence[tuple[str, bytes]]) -> GroupCopy:
    copy = GroupCopy(index, term, checkpoint)
    list(copy.pin(store))
    return copy
