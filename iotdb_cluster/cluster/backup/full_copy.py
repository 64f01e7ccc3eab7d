"""The layout of `backup DIR`, which every release reads: one backup as plain files in a directory of its own.

DIR/backup.json          lists the files; it is written last, so a directory without it is not a backup
DIR/meta                 the meta state
DIR/group-<id>/...       as in a replica's directory
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import posixpath
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Any

from crc32c import crc32c

from iotdb_cluster.cluster.backup.archive import ArchivedFile, ArchiveIndex, index_group, manifest_paths
from iotdb_cluster.cluster.backup.capture import PIECE_BYTES, Capture, PinnedCopy, read_piece
from iotdb_cluster.cluster.backup.jobs import Job
from iotdb_cluster.cluster.backup.workers import TRANSFERS_MAX, blocking, for_each
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.backups import CompletedBackup
from iotdb_cluster.runtime.world import World, make_durable_directories, replace_file

BACKUP_FILE, META_FILE = "backup.json", "meta"
BACKUP_VERSION = 1


class FullCopyWriter:
    """Writes a capture into a new or empty directory of this node."""

    def __init__(self, node: NodeContext, directory: str, job: Job) -> None:
        self._node = node
        self._files = node.world.files
        self._directory = directory
        self._job = job
        self._transfers = asyncio.Semaphore(TRANSFERS_MAX)

    def prepare(self) -> None:
        """Create the directory. Blocks."""
        if self._files.exists(self._directory) and self._files.list(self._directory):
            text = f"{self._directory} is not empty: use a new directory, or --repository for repeated backups"
            raise CallerError(Status.ILLEGAL_PARAMETER, text)
        make_durable_directories(self._files, self._directory)

    async def write(self, capture: Capture) -> CompletedBackup:
        total = sum(size for copy in capture.copies for _, _, size, _ in copy.listing.files)
        self._job.begin_phase("copying", total, "bytes")
        await for_each(capture.copies, self._copy_group, len(capture.copies))
        total += await blocking(self._node.world, self._commit, capture)
        return CompletedBackup(capture.taken_ms, "", self._directory, total, total)

    async def _copy_group(self, copy: PinnedCopy) -> None:
        await for_each(copy.files().values(), partial(self._copy_file, copy))

    async def _copy_file(self, copy: PinnedCopy, file: ArchivedFile) -> None:
        path, crc = f"{self._directory}/group-{copy.group}/{file.parts[0]}", 0
        for piece in copy.pieces(file):
            async with self._transfers:
                data = await read_piece(self._node, copy.node, piece)
                crc = await blocking(self._node.world, self._append, path, piece.offset, data, crc)
                del data  # it would stay in memory while this file waits for its next turn
            self._job.done += piece.length
        copy.check(file, crc)

    def _append(self, path: str, offset: int, data: bytes, crc: int) -> int:
        """Write a piece of a file durably, and return the file's checksum so far."""
        if not offset:
            make_durable_directories(self._files, posixpath.dirname(path))
        with closing(self._files.open(path, create=True)) as file:
            file.write(offset, data)
            file.sync()
        if not offset:
            self._files.sync_directory(posixpath.dirname(path))
        return crc32c(data, crc)

    def _commit(self, capture: Capture) -> int:
        """Write the meta state and the list of files. Return the size of the former."""
        meta = capture.meta.dump()
        replace_file(self._files, f"{self._directory}/{META_FILE}", meta)
        groups = [
            {
                "group": copy.group,
                "index": copy.listing.index,
                "term": copy.listing.term,
                "files": [file[1:] for file in copy.listing.files],
            }
            for copy in capture.copies
        ]
        description = {
            "version": BACKUP_VERSION,
            "settings": dict(capture.meta.settings),
            "nodes": len(capture.meta.nodes),
            "meta": {"bytes": len(meta), "crc32c": crc32c(meta)},
            "groups": groups,
            "taken_ms": capture.taken_ms,
        }
        text = json.dumps(description, indent=1, sort_keys=True).encode()
        replace_file(self._files, f"{self._directory}/{BACKUP_FILE}", text)
        return len(meta)


class FullCopy:
    """The `Archive` in a directory that `backup DIR` of any release has written. The constructor blocks."""

    def __init__(self, world: World, directory: str) -> None:
        self._world = world
        self._directory = directory
        self.index = ArchiveIndex()
        if not world.files.exists(f"{directory}/{BACKUP_FILE}"):
            text = f"{directory} has no {BACKUP_FILE}: it is not a backup, or an incomplete one"
            raise CallerError(Status.ILLEGAL_PARAMETER, f"{text}; for a repository, use --repository")
        try:
            with closing(world.files.open_read_only(f"{directory}/{BACKUP_FILE}")) as file:
                description = json.loads(file.read(0, file.size()))
            if (version := description.get("version")) != BACKUP_VERSION:
                raise CorruptData(f"the backup has version {version}, this release supports {BACKUP_VERSION}")
            meta = ArchivedFile(description["meta"]["bytes"], description["meta"]["crc32c"], (META_FILE,))
            self.meta = MetaState.load(b"".join(self.read(meta)))
            for group in description["groups"]:
                self._add_group(group)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise CorruptData(f"the backup in {directory} cannot be read: {error!r}") from None
        self.fingerprint = hashlib.sha256(json.dumps(description, sort_keys=True).encode()).hexdigest()

    def _add_group(self, group: dict[str, Any]) -> None:
        files = {
            path: ArchivedFile(size, crc, (f"group-{group['group']}/{path}",)) for path, size, crc in group["files"]
        }
        index = index_group(files, {path: b"".join(self.read(files[path])) for path in manifest_paths(files)})
        indexed = set(index.files())
        for file in files.values():  # the list has no checksum, so a corrupt name must not hide a schema or a shard
            if file not in indexed:
                sum(map(len, self.read(file)))
        self.index.extend(index)

    async def check(self, files: list[ArchivedFile], job: Job) -> None:
        job.begin_phase("verifying the backup", sum(file.size for file in files), "bytes")
        for file in files:
            job.done += await blocking(self._world, sum, map(len, self.read(file)))

    def read(self, file: ArchivedFile) -> Iterator[bytes]:
        path, crc = f"{self._directory}/{file.parts[0]}", 0
        with closing(self._world.files.open_read_only(path)) as source:
            for offset in range(0, size := source.size(), PIECE_BYTES):
                data = source.read(offset, min(PIECE_BYTES, size - offset))
                crc = crc32c(data, crc)
                yield data
        if (size, crc) != (file.size, file.crc32c):
            raise CorruptData(f"{path} does not match its checksum")
