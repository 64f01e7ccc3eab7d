"""Turns a shard into files that depend on neither its log nor its store, so that another cluster can install them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

from iotdb_cluster.common.limits import COMPACTED_PAGE_ROWS
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.chunk.writer import ChunkWriter
from iotdb_cluster.storage.disk.filenames import chunk_name
from iotdb_cluster.storage.maintenance.jobs import JobStore, run_to_completion, write_file
from iotdb_cluster.storage.maintenance.rewrite import rewrite
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.shards.latest_cache import LatestCache
from iotdb_cluster.storage.shards.shard import applied_position
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot
from iotdb_cluster.storage.types import NO_POSITION, FileInfo


@contextmanager
def standalone_files(store: JobStore, shard: ShardSnapshot) -> Iterator[list[ChunkFile]]:
    """Yield files that have the live points of a flushed shard without any tombstone, in write order. Blocks.

    Their positions are in epoch 0, so they precede all writes and deletions of any log. A file that is shared or may
    have deleted points is rewritten to a new file in the same directory.
    """
    files: list[ChunkFile] = []
    with ExitStack() as opened:
        for number, file in enumerate(shard.files, 1):
            info: FileInfo | None = file.info
            if file.info.part_of is not None or _has_deletions(shard, file.info):
                info = _rewritten(store, replace(shard, files=(file,)), f"{file.info.path}.{number}")
            if info is not None:
                info = info._replace(name=chunk_name(number), low=(0, number), high=(0, number), folded=NO_POSITION)
                files.append(opened.enter_context(closing(ChunkFile(store.files, info, store.cache))))
        yield files


def _has_deletions(shard: ShardSnapshot, info: FileInfo) -> bool:
    return any(
        item.position > applied_position(info) and item.low <= info.last_time and item.high >= info.first_time
        for item in shard.tombstones
    )


def _rewritten(store: JobStore, shard: ShardSnapshot, path: str) -> FileInfo | None:
    """Write the live points of a snapshot with one file to `path`. Return None if it has none."""

    def fill(writer: ChunkWriter) -> Iterator[None]:
        for _ in rewrite(writer, [ShardReader(shard, lambda _: None, lambda _: None, LatestCache(0))]):
            interruption_point()
            yield

    level = store.options.compaction_level
    written = run_to_completion(write_file(store, path, level, COMPACTED_PAGE_ROWS, fill, sync_name=False))
    return None if written is None else shard.files[0].info._replace(**written._asdict(), part_of=None)
