"""The layout of `backup DIR`, which every release reads: one backup as plain files in a directory of its own.

DIR/backup.json          lists the files; it is written last, so a directory without it is not a backup
DIR/meta                 the meta state
DIR/group-<id>/...       as in a replica's directory
DIR/*.spare              second copies of the first two, from release 0.5.0 on; a salvage falls back on them
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import json
import posixpath
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Any

import msgspec
from crc32c import crc32c

from iotdb_cluster.backup.archive import (
    ArchiveDamage,
    ArchivedFile,
    ArchiveIndex,
    checked_body,
    index_group,
    index_shard,
    manifest_paths,
    unreadable_metadata,
    with_checksum,
)
from iotdb_cluster.backup.capture import PIECE_BYTES, Capture, PinnedCopy, read_piece
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.mounts import backup_files
from iotdb_cluster.backup.workers import TRANSFERS_MAX, blocking, for_each
from iotdb_cluster.cluster.replicas import NodeContext, SpaceClaim
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.data.correction_entries import PartialCorrection
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.backups import CompletedBackup
from iotdb_cluster.runtime.world import World, make_durable_directories, replace_file
from iotdb_cluster.storage.disk.filenames import parse_shard_name

BACKUP_FILE, META_FILE = "backup.json", "meta"
SPARE_SUFFIX = ".spare"
BACKUP_VERSION = 1


class FullCopyWriter:
    """Writes a capture into a new or empty directory of this node."""

    def __init__(self, node: NodeContext, directory: str, job: Job) -> None:
        self._node = node
        self._files = backup_files(node.world.files)
        self._directory = directory
        self._job = job
        self._group_directories: list[str] = []
        self._transfers = asyncio.Semaphore(TRANSFERS_MAX)

    def prepare(self) -> None:
        """Create the directory. Blocks."""
        if self._files.exists(self._directory) and self._files.list(self._directory):
            text = f"{self._directory} is not empty: use a new directory, or --repository for repeated backups"
            raise CallerError(Status.ILLEGAL_PARAMETER, text)
        make_durable_directories(self._files, self._directory)

    async def write(self, capture: Capture) -> CompletedBackup:
        sizes = [size for copy in capture.copies for _, _, size, _ in copy.listing.files]
        total = sum(sizes)
        self._job.begin_phase("copying", total, "bytes")
        await blocking(self._node.world, self._remove_earlier_attempt)
        with closing(self._node.copy_space.claim(self._directory)) as claim:
            await blocking(self._node.world, claim.require, sizes)
            await for_each(capture.copies, partial(self._copy_group, claim), len(capture.copies))
        total += await blocking(self._node.world, self._commit, capture)
        return CompletedBackup(capture.taken_ms, "", self._directory, total, total)

    def _remove_earlier_attempt(self) -> None:
        for directory in self._group_directories:
            if self._files.exists(directory):
                self._files.remove_tree(directory)
        self._group_directories.clear()

    async def _copy_group(self, claim: SpaceClaim, copy: PinnedCopy) -> None:
        self._group_directories.append(f"{self._directory}/group-{copy.group}")
        await for_each(copy.files().values(), partial(self._copy_file, claim, copy))

    async def _copy_file(self, claim: SpaceClaim, copy: PinnedCopy, file: ArchivedFile) -> None:
        path, crc = f"{self._directory}/group-{copy.group}/{file.parts[0]}", 0
        for piece in copy.pieces(file):
            async with self._transfers:
                data = await read_piece(self._node, copy.node, piece)
                crc = await blocking(self._node.world, self._append, claim, path, piece.offset, data, crc)
                del data  # it would stay in memory while this file waits for its next turn
            self._job.done += piece.length
        copy.check(file, crc)

    def _append(self, claim: SpaceClaim, path: str, offset: int, data: bytes, crc: int) -> int:
        """Write a piece of a file durably, and return the file's checksum so far."""
        claim.check(len(data))
        if not offset:
            make_durable_directories(self._files, posixpath.dirname(path))
        with closing(self._files.open(path, create=True)) as file:
            file.write(offset, data)
            file.sync()
        claim.consume(len(data))
        if not offset:
            self._files.sync_directory(posixpath.dirname(path))
        return crc32c(data, crc)

    def _commit(self, capture: Capture) -> int:
        """Complete the backup by writing the meta state and the list of files. Return the meta state's size."""
        meta = capture.meta.dump(for_backup=True)
        for name in (META_FILE, META_FILE + SPARE_SUFFIX):
            replace_file(self._files, f"{self._directory}/{name}", meta)

        groups = [
            {
                "group": copy.group,
                "index": copy.listing.index,
                "term": copy.listing.term,
                "files": [file[1:] for file in copy.listing.files],
                "corrections": msgspec.to_builtins(copy.listing.corrections),
                "shard_maps": msgspec.to_builtins(copy.listing.shard_maps, str_keys=True),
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

        # The list marks the backup as complete, so it is written when all other files, including its
        # spare, are durable.
        text = json.dumps(description, indent=1, sort_keys=True).encode()
        replace_file(self._files, f"{self._directory}/{BACKUP_FILE}{SPARE_SUFFIX}", with_checksum(text))
        replace_file(self._files, f"{self._directory}/{BACKUP_FILE}", text)
        return len(meta)


class FullCopy:
    """The `Archive` in a directory that `backup DIR` of any release has written. The constructor blocks."""

    def __init__(self, world: World, directory: str, is_salvage: bool = False) -> None:
        self._world = world
        self._directory = directory
        self._is_salvage = is_salvage
        self.index = ArchiveIndex({}, [])
        self.damage = ArchiveDamage()
        spare = self._spare_description()
        self._is_list_trusted = spare is not None
        try:
            description = json.loads(spare if spare and is_salvage else self._description())
            if (version := description.get("version")) != BACKUP_VERSION:
                raise CorruptData(f"the backup has version {version}, this release supports {BACKUP_VERSION}")
            if spare and json.loads(spare) != description:
                reason = f"{BACKUP_FILE} differs from its spare copy"
                raise CorruptData(f"the backup in {directory} cannot be read ({reason}): try --salvage")
            self.meta = self._read_meta(description["meta"]["bytes"], description["meta"]["crc32c"])
            for group in description["groups"]:
                self._add_group(group)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            advice = "use another backup" if is_salvage else "try --salvage"
            raise CorruptData(f"the backup in {directory} cannot be read ({error!r}): {advice}") from None
        self.fingerprint = hashlib.sha256(json.dumps(description, sort_keys=True).encode()).hexdigest()

    def _read_whole(self, name: str) -> bytes:
        with closing(self._world.files.open_read_only(f"{self._directory}/{name}")) as file:
            return file.read(0, file.size())

    def _spare_description(self) -> bytes | None:
        with suppress(OSError):  # the original is used instead
            return checked_body(self._read_whole(BACKUP_FILE + SPARE_SUFFIX))
        return None

    def _description(self) -> bytes:
        if not self._world.files.exists(f"{self._directory}/{BACKUP_FILE}"):
            text = f"{self._directory} has no {BACKUP_FILE}: it is not a backup, or an incomplete one"
            advice = "try --salvage" if self._spare_description() else "for a repository, use --repository"
            raise CallerError(Status.ILLEGAL_PARAMETER, f"{text}; {advice}")
        return self._read_whole(BACKUP_FILE)

    def _read_meta(self, size: int, crc: int) -> MetaState:
        try:
            return MetaState.load(b"".join(self.read(ArchivedFile(size, crc, (META_FILE,)))))
        except CorruptData as error:
            if self._is_salvage:
                with suppress(CorruptData):  # the original's error is the one to report
                    return MetaState.load(b"".join(self.read(ArchivedFile(size, crc, (META_FILE + SPARE_SUFFIX,)))))
            raise unreadable_metadata(error, is_salvage=self._is_salvage) from None

    def _add_group(self, group: dict[str, Any]) -> None:
        directory = f"group-{group['group']}"
        files = {path: ArchivedFile(size, crc, (f"{directory}/{path}",)) for path, size, crc in group["files"]}
        shards, lost = [], {}
        for path in manifest_paths(files):
            try:
                shards.append(index_shard(files, path, b"".join(self.read(files[path]))))
            except CorruptData as error:
                lost[posixpath.dirname(path)] = str(error)
            except KeyError as error:
                lost[posixpath.dirname(path)] = f"{BACKUP_FILE} does not list {error}"
        index = index_group(files, shards)
        index.corrections = msgspec.convert(group.get("corrections", []), list[PartialCorrection])
        index.shard_maps = msgspec.convert(group.get("shard_maps", {}), dict[int, ShardMap], str_keys=True)
        if not self._is_list_trusted:  # it has no checksum, so a corrupt name must not hide a schema or a shard
            known = {*lost, *(shard.directory for shard in shards)}
            for name in self._world.files.list(f"{self._directory}/{directory}/units"):
                if f"units/{name}" not in known:
                    lost[f"units/{name}"] = f"{BACKUP_FILE} does not list {directory}/units/{name}"
            self._check_top_level(files, set(index.schemas.values()))
        for path, reason in lost.items():
            if parsed := parse_shard_name(posixpath.basename(path)):
                self.damage.manifests[parsed[0]] = reason
        self.index.extend(index)

    def _check_top_level(self, files: dict[str, ArchivedFile], schemas: set[ArchivedFile]) -> None:
        """Check the files of a group's checkpoint. One that is missing may be a schema with a corrupt name."""
        for path, file in files.items():
            if path.startswith("units/"):
                continue
            if self._is_salvage:
                self.damage.may_hide_schemas |= not self._world.files.exists(f"{self._directory}/{file.parts[0]}")
            elif file not in schemas and (problem := self._problem(file)):
                raise CorruptData(f"{problem}: try --salvage")

    def _problem(self, file: ArchivedFile) -> str:
        """Read a file, and return why it is unusable, or "" if it is intact."""
        try:
            sum(map(len, self.read(file)))
        except CorruptData as error:
            return str(error)
        return ""

    async def check(self, files: list[ArchivedFile], job: Job) -> None:
        job.begin_phase("verifying the backup", sum(file.size for file in files), "bytes")
        for file in files:
            if problem := await blocking(self._world, self._problem, file):
                self.damage.files[file] = problem
            job.done += file.size

    def read(self, file: ArchivedFile) -> Iterator[bytes]:
        path, crc = f"{self._directory}/{file.parts[0]}", 0
        try:
            with closing(self._world.files.open_read_only(path)) as source:
                for offset in range(0, size := source.size(), PIECE_BYTES):
                    data = source.read(offset, min(PIECE_BYTES, size - offset))
                    crc = crc32c(data, crc)
                    yield data
        except FileNotFoundError:
            raise CorruptData(f"{path} is missing") from None
        except OSError as error:
            if error.errno != errno.EIO:  # a bad sector concerns only this file
                raise
            raise CorruptData(f"{path} is corrupt: {error}") from None
        if (size, crc) != (file.size, file.crc32c):
            raise CorruptData(f"{path} does not match its checksum")
