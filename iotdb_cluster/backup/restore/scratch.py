"""Downloads shards of a backup into a scratch directory, a few at a time, and opens them for reading."""

from __future__ import annotations

import posixpath
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, closing

from iotdb_cluster.backup.archive import Archive, ArchivedFile, ArchivedShard
from iotdb_cluster.backup.workers import blocking, for_each
from iotdb_cluster.cluster.replicas import NodeContext, set_file_format
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage import ShardReader, Store
from iotdb_cluster.storage.disk.filenames import MANIFEST


def scratch_directory(node: NodeContext) -> str:
    return f"{node.settings.data_paths[0]}/restore.tmp"


def remove_scratch(files: FileSystem, directory: str) -> None:
    if files.exists(directory):
        files.remove_tree(directory)


def readable_together(shards: Iterable[ArchivedShard]) -> list[list[ArchivedShard]]:
    """Split shards into batches with disjoint, ascending time ranges that can share a directory.

    A snapshot can have shards from several replicas, whose shared files have equal names and different contents.
    """
    batches: list[list[ArchivedShard]] = []
    files: dict[str, ArchivedFile] = {}
    for shard in sorted(shards, key=lambda shard: shard.id):
        is_same_bucket = batches and key_bucket(batches[-1][0].id.shard_key) == key_bucket(shard.id.shard_key)
        if not is_same_bucket or any(files.get(path, file) != file for path, file in shard.files.items()):
            batches.append([])
            files = {}
        batches[-1].append(shard)
        files.update(shard.files)
    return batches


@asynccontextmanager
async def open_shards(
    node: NodeContext, archive: Archive, shards: Sequence[ArchivedShard]
) -> AsyncIterator[list[ShardReader]]:
    """Yield readers of a batch from `readable_together`, and delete its files afterwards."""
    async with open_store(node, archive, shards, lambda _: None) as store:
        with ExitStack() as opened:
            yield [opened.enter_context(store.reader(shard.id)) for shard in shards]


@asynccontextmanager
async def open_store(
    node: NodeContext, archive: Archive, shards: Sequence[ArchivedShard], on_progress: Callable[[int], None]
) -> AsyncIterator[Store]:
    """Yield a temporary store with a batch from `readable_together`. `on_progress` gets the downloaded bytes.

    An unreadable file is added to the archive's `damage` before CorruptData is raised.
    """
    world, first = node.world, shards[0].id
    directory = f"{scratch_directory(node)}/{first.database_id}.{first.shard_key}"
    files = {info.path: shard.files[info.path] for shard in shards for info in shard.infos()}

    async def download(path: str) -> None:
        pieces, offset = archive.read(files[path]), 0
        try:
            while size := await blocking(world, _write_next, world.files, f"{directory}/{path}", offset, pieces):
                offset += size
                on_progress(size)
        except CorruptData as error:
            archive.damage.files[files[path]] = str(error)
            raise

    try:
        await blocking(world, _prepare, node, directory, shards, sum(file.size for file in files.values()))
        await for_each(files, download)
        with closing(await blocking(world, Store.open, world.files, f"{directory}/units")) as store:
            set_file_format(store, node.meta.state, node.settings)
            yield store
    finally:
        await blocking(world, remove_scratch, world.files, directory)


def _prepare(node: NodeContext, directory: str, shards: Sequence[ArchivedShard], size: int) -> None:
    files = node.world.files
    for shard in shards:
        _write_next(files, f"{directory}/{shard.directory}/{MANIFEST}", 0, iter([shard.manifest]))
    if files.free_bytes(directory) < size + node.settings.disk_free_min_bytes:
        text = f"a shard needs {size / MIB:.0f} MiB in {directory}: free some space, or resume through another node"
        raise CallerError(Status.QUERY_PROCESS_ERROR, text)


def _write_next(files: FileSystem, path: str, offset: int, pieces: Iterator[bytes]) -> int:
    """Write the next piece of a file, and return its size, or 0 at the end."""
    if data := next(pieces, b""):
        files.make_directories(posixpath.dirname(path))
        with closing(files.open(path, create=True)) as file:
            file.write(offset, data)
    return len(data)
