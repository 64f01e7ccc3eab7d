"""Downloads shards of a backup into a scratch directory, a few at a time, and opens them for reading."""

from __future__ import annotations

import asyncio
import posixpath
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from iotdb_cluster.backup.archive import Archive, ArchivedFile, ArchivedShard
from iotdb_cluster.backup.workers import blocking, for_each
from iotdb_cluster.cluster.replicas import NodeContext, set_file_format
from iotdb_cluster.common.errors import CorruptData, NoRoom
from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage import FileInfo, ShardId, ShardReader, Store, StoreOptions
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot
from iotdb_cluster.storage.shared.parts import FilePart, ShardFile

COPIES_PER_DOWNLOAD = 3  # the download, its rewritten form, and this node's replica


def scratch_directory(node: NodeContext) -> str:
    return f"{node.settings.data_paths[0]}/restore.tmp"


def remove_scratch(files: FileSystem, directory: str) -> None:
    if files.exists(directory):
        files.remove_tree(directory)


def readable_together(shards: Iterable[ArchivedShard]) -> list[list[ArchivedShard]]:
    """Split shards of one database into batches with disjoint, ascending time ranges."""
    ordered = sorted(shards, key=lambda shard: shard.id)
    return [list(batch) for _, batch in groupby(ordered, lambda shard: key_bucket(shard.id.shard_key))]


class OpenShards(NamedTuple):
    """The readers of some downloaded shards, and an empty temporary store for files that are derived from them."""

    store: Store
    readers: list[ShardReader]


@dataclass(slots=True, eq=False)
class _Download:
    """A file of the backup and its local copy."""

    source: ArchivedFile
    path: str
    is_complete: bool = False
    users: int = 0  # open batches
    needed_by: set[ShardId] = field(default_factory=set)  # shards that are not restored yet; only for a shared file
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)  # held while the copy is written or removed


class ScratchFiles:
    """The downloaded files of one database of a backup. The constructor blocks.

    A shard's own files last while it is open. A shared file stays until all its shards are finished, so that it is
    downloaded only once, unless the disk has no room for the next batch.
    """

    def __init__(self, node: NodeContext, archive: Archive, shards: Iterable[ArchivedShard]) -> None:
        self._node = node
        self._archive = archive
        self._files = node.copy_space.claiming_files()
        # The shards may be from several replicas, whose shared files have equal names and different contents.
        self._shared: dict[tuple[str, ArchivedFile], _Download] = {}
        for shard in shards:
            for key in [(info.path, shard.files[info.path]) for info in shard.infos() if info.is_shared]:
                if key not in self._shared:
                    path = f"{scratch_directory(node)}/{shard.id.database_id}.shared.{len(self._shared)}"
                    self._shared[key] = _Download(key[1], path)
                self._shared[key].needed_by.add(shard.id)

    @asynccontextmanager
    async def open(
        self, shards: Sequence[ArchivedShard], on_progress: Callable[[int], None] = lambda _: None
    ) -> AsyncIterator[OpenShards]:
        """Download and open a batch from `readable_together`. `on_progress` gets the downloaded bytes.

        An unreadable file is added to the archive's `damage` before CorruptData is raised.
        """
        node = self._node
        first = shards[0].id
        directory = f"{scratch_directory(node)}/{first.database_id}.{first.shard_key}"
        store = Store(self._files, directory, StoreOptions())
        set_file_format(store, node.settings, node.world)
        by_shard = await blocking(node.world, lambda: [self._downloads_of(shard, directory) for shard in shards])
        downloads = list(dict.fromkeys(download for files in by_shard for download in files.values()))

        for download in downloads:
            download.users += 1
        try:
            await self._make_room(directory, downloads)
            await for_each(downloads, lambda download: self._download(download, on_progress))
            with ExitStack() as opened:
                yield OpenShards(store, await blocking(node.world, _open_readers, store, shards, by_shard, opened))
        finally:
            for download in downloads:
                download.users -= 1
            await blocking(node.world, remove_scratch, node.world.files, directory)

    async def finish(self, shards: Iterable[ArchivedShard]) -> None:
        """Record that these closed shards are restored, and delete the shared files that no other shard needs."""
        for shard in shards:
            for download in filter(None, map(self._shared.get, shard.files.items())):
                download.needed_by.discard(shard.id)
                if not download.needed_by:
                    await self._remove_if_unused(download)

    def _downloads_of(self, shard: ArchivedShard, directory: str) -> dict[FileInfo, _Download]:
        """Return the download for each file of a shard, in write order."""
        downloads = {}
        for info in sorted(shard.infos(), key=lambda info: info.high):
            source = shard.files[info.path]
            if info.is_shared:
                downloads[info] = self._shared[info.path, source]
            else:
                downloads[info] = _Download(source, f"{directory}/{shard.id.shard_key}/{info.name}")
        return downloads

    async def _make_room(self, directory: str, downloads: Sequence[_Download]) -> None:
        """Create a batch's directory. Raises NoRoom if its files do not fit even without those kept for later."""
        node = self._node
        await blocking(node.world, node.world.files.make_directories, directory)
        size = sum(download.source.size for download in downloads if not download.is_complete)
        if await blocking(node.world, node.copy_space.room_bytes) >= COPIES_PER_DOWNLOAD * size:
            return
        await for_each(self._shared.values(), self._remove_if_unused)
        await blocking(node.world, node.copy_space.check, directory, size)

    async def _download(self, download: _Download, on_progress: Callable[[int], None]) -> None:
        world = self._node.world
        async with download.lock:
            if download.is_complete:
                return
            pieces = self._archive.read(download.source)
            offset = 0
            try:
                while size := await blocking(world, _write_next, self._files, download.path, offset, pieces):
                    offset += size
                    on_progress(size)
            except CorruptData as error:
                self._archive.damage.files[download.source] = str(error)
                raise
            except NoRoom:
                await blocking(world, world.files.remove, download.path)  # or the next attempt would lack its space
                raise
            download.is_complete = True

    async def _remove_if_unused(self, download: _Download) -> None:
        async with download.lock:
            if download.is_complete and not download.users:
                download.is_complete = False
                await blocking(self._node.world, self._node.world.files.remove, download.path)


def _open_readers(
    store: Store, shards: Sequence[ArchivedShard], by_shard: Sequence[dict[FileInfo, _Download]], opened: ExitStack
) -> list[ShardReader]:
    """Return readers of downloaded shards. `opened` closes their files."""
    whole_files: dict[_Download, ChunkFile] = {}

    def open_file(info: FileInfo, download: _Download) -> ShardFile:
        local = info._replace(path=download.path)
        if download not in whole_files:
            whole = local._replace(bytes=info.whole_bytes, part_of=None)
            whole.check_size(download.source.size)
            whole_files[download] = opened.enter_context(closing(ChunkFile(store.files, whole, store.cache)))
        return FilePart.detached(whole_files[download], local) if info.is_shared else whole_files[download]

    readers = []
    for number, (shard, downloads) in enumerate(zip(shards, by_shard, strict=True)):
        files = tuple(open_file(*item) for item in downloads.items())
        tombstones = tuple(shard.state().tombstones)
        readers.append(ShardReader.unpinned(ShardSnapshot(shard.id, files, (), tombstones, 0, 0, number)))
    return readers


def _write_next(files: FileSystem, path: str, offset: int, pieces: Iterator[bytes]) -> int:
    """Write the next piece of a file, and return its size, or 0 at the end."""
    if data := next(pieces, b""):
        files.make_directories(posixpath.dirname(path))
        with closing(files.open(path, create=True)) as file:
            file.write(offset, data)
    return len(data)
