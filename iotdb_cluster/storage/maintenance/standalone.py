"""Turns a shard into files that depend on neither its log nor its store, so that another cluster can install them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

from iotdb_cluster.common.limits import COMPACTED_PAGE_ROWS
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.chunk.writer import ChunkWriter
from iotdb_cluster.storage.disk.filenames import chunk_name
from iotdb_cluster.storage.maintenance.jobs import JobStore, run_to_completion, write_file, write_files
from iotdb_cluster.storage.maintenance.rewrite import rewrite, split
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.shards.shard import applicable_tombstones
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot
from iotdb_cluster.storage.types import NO_POSITION, FileInfo


@contextmanager
def standalone_files(store: JobStore, shard: ShardSnapshot) -> Iterator[list[ChunkFile]]:
    """Yield files that have the live points of a flushed shard without any tombstone, in write order. Blocks.

    Their positions are in epoch 0, so they precede all writes and deletions of any log. A file that is shared or may
    have deleted points is rewritten to a new file in the store's directory.
    """
    files: list[ChunkFile] = []
    with ExitStack() as opened:
        for number, file in enumerate(shard.files, 1):
            info: FileInfo | None = file.info
            if file.info.part_of is not None or applicable_tombstones(file.info, shard.tombstones):
                info = _rewritten(store, replace(shard, files=(file,)), _new_path(store, shard, number))
            if info is not None:
                info = info._replace(name=chunk_name(number), low=(0, number), high=(0, number), folded=NO_POSITION)
                files.append(opened.enter_context(closing(ChunkFile(store.files, info, store.cache))))
        yield files


def separate_shards(store: JobStore, readers: Sequence[ShardReader]) -> list[ShardSnapshot]:
    """Rewrite flushed shards that share files, so that each has at most one file and no tombstones. Blocks.

    The shards must have disjoint, ascending time ranges. The new files are in the store's directory.
    """

    def fill(writers: Sequence[ChunkWriter]) -> Iterator[None]:
        for _ in split(writers, readers):
            interruption_point()
            yield

    shards = [reader.snapshot for reader in readers]
    paths = [_new_path(store, shard, 0) for shard in shards]
    work = write_files(store, paths, store.options.compaction_level, COMPACTED_PAGE_ROWS, fill, sync_names=False)
    separated = []
    for shard, written in zip(shards, run_to_completion(work), strict=True):
        infos = [] if written is None else [shard.files[0].info._replace(**written._asdict(), part_of=None)]
        files = tuple(ChunkFile(store.files, info, store.cache) for info in infos)
        separated.append(replace(shard, files=files, tombstones=()))
    return separated


def _new_path(store: JobStore, shard: ShardSnapshot, number: int) -> str:
    return f"{store.directory}/{shard.shard.shard_key}.{chunk_name(number)}"


def _rewritten(store: JobStore, shard: ShardSnapshot, path: str) -> FileInfo | None:
    """Write the live points of a snapshot with one file to `path`. Return None if it has none."""

    def fill(writer: ChunkWriter) -> Iterator[None]:
        for _ in rewrite(writer, [ShardReader.unpinned(shard)]):
            interruption_point()
            yield

    level = store.options.compaction_level
    written = run_to_completion(write_file(store, path, level, COMPACTED_PAGE_ROWS, fill, sync_name=False))
    return None if written is None else shard.files[0].info._replace(**written._asdict(), part_of=None)
