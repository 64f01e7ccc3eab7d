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
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Any

import msgspec
from crc32c import crc32c

from iotdb_cluster.backup.archive import (
    ArchiveDamage,
    ArchivedFile,
    ArchivedShard,
    ArchiveIndex,
    checked_body,
    index_group,
    index_shard,
    is_shared_path,
    manifest_paths,
    unpack,
    unreadable_metadata,
    with_checksum,
)
from iotdb_cluster.backup.capture import PIECE_BYTES, Capture, PinnedCopy, read_piece
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.outside import outside_files
from iotdb_cluster.backup.pinned_group import PinnedGroup, open_groups
from iotdb_cluster.backup.workers import TRANSFERS_MAX, blocking, for_each
from iotdb_cluster.cluster.replicas import NodeContext, SpaceClaim
from iotdb_cluster.cluster.slot_moves import ListedFile
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.data.correction_entries import PartialCorrection
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.backups import CompletedBackup
from iotdb_cluster.runtime.world import World, make_durable_directories, replace_file
from iotdb_cluster.storage.disk.filenames import MANIFEST, parse_shard_name

BACKUP_FILE, META_FILE = "backup.json", "meta"
SPARE_SUFFIX = ".spare"
BACKUP_VERSION = 1


class _GroupFiles:
    """The files of a pinned group. Those of the checkpoint and the shared ones are `common`. The methods block."""

    def __init__(self, group: PinnedGroup) -> None:
        self.group = group
        self.common = {path: group.listed(0, file) for path, file in group.checkpoint.items()}
        self.sizes: list[int] = []
        self._json_lines: list[bytes] = []  # the list of files, in pieces
        self._list(self.common.values())

    def add_section(self, index: int, packed_shards: bytes) -> None:
        shared = {
            path: self.group.listed(index, file)
            for shard in unpack(packed_shards, list[ArchivedShard])
            for path, file in shard.files.items()
            if is_shared_path(path) and path not in self.common
        }
        self.common.update(shared)
        self._list([*shared.values(), *(file for file, _ in self.own_files(index, packed_shards))])

    def _list(self, files: Collection[ListedFile]) -> None:
        self.sizes += (file.size for file in files)
        if files:
            self._json_lines.append(b",\n".join(msgspec.json.encode(file[1:]) for file in files))

    def own_files(self, index: int, packed_shards: bytes) -> list[tuple[ListedFile, bytes]]:
        """Return the files of a section that are not common, each with its content if it is a manifest."""
        files = []
        for shard in unpack(packed_shards, list[ArchivedShard]):
            chunks = (file for path, file in shard.files.items() if not is_shared_path(path))
            files += [(self.group.listed(index, file), b"") for file in chunks]
            manifest = ListedFile(index, f"{shard.directory}/{MANIFEST}", len(shard.manifest), crc32c(shard.manifest))
            files.append((manifest, shard.manifest))
        return files

    def description(self) -> dict[str, object]:
        """Return the group's entry in `BACKUP_FILE`."""
        copy = self.group.copy
        return {
            "group": copy.group,
            "index": copy.listing.index,
            "term": copy.listing.term,
            "corrections": copy.listing.corrections,
            "shard_maps": copy.listing.shard_maps,
            "files": msgspec.Raw(b"[\n%b]" % b",\n".join(self._json_lines)),
        }


class FullCopyWriter:
    """Writes a capture into a new or empty directory of this node."""

    def __init__(self, node: NodeContext, directory: str, job: Job) -> None:
        self._node = node
        self._files = outside_files(node.world.files, directory)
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
        world = self._node.world
        groups = [_GroupFiles(group) for group in await open_groups(self._node, capture.copies)]
        await for_each(groups, self._survey, len(groups))
        total = await blocking(world, lambda: sum(sum(files.sizes) for files in groups))
        self._job.begin_phase("copying", total, "bytes")
        await blocking(world, self._remove_earlier_attempt)
        with closing(self._node.copy_space.claim(self._directory)) as claim:
            await blocking(world, claim.require, (size for files in groups for size in files.sizes))
            await for_each(groups, partial(self._copy_group, claim), len(groups))
        total += await blocking(world, self._commit, capture, groups)
        return CompletedBackup(capture.taken_ms, "", self._directory, total, total)

    async def _survey(self, files: _GroupFiles) -> None:
        for index in files.group.sections:
            await blocking(self._node.world, files.add_section, index, await files.group.packed_shards(index))

    def _remove_earlier_attempt(self) -> None:
        for directory in self._group_directories:
            if self._files.exists(directory):
                self._files.remove_tree(directory)
        self._group_directories.clear()

    async def _copy_group(self, claim: SpaceClaim, files: _GroupFiles) -> None:
        copy = files.group.copy

        async def copy_section(index: int) -> None:
            own_files = await blocking(self._node.world, files.own_files, index, await files.group.packed_shards(index))
            await for_each(own_files, lambda item: self._copy_file(claim, copy, *item))

        self._group_directories.append(f"{self._directory}/group-{copy.group}")
        await for_each(files.common.values(), partial(self._copy_file, claim, copy))
        await for_each(files.group.sections, copy_section)

    async def _copy_file(self, claim: SpaceClaim, copy: PinnedCopy, file: ListedFile, content: bytes = b"") -> None:
        """Write a file. It is read from the pinned copy unless its `content` is given."""
        path, crc = f"{self._directory}/group-{copy.group}/{file.name}", 0
        for piece in copy.pieces(file):
            async with self._transfers:
                data = content[piece.offset :][: piece.length] or await read_piece(self._node, copy.node, piece)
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

    def _commit(self, capture: Capture, groups: list[_GroupFiles]) -> int:
        """Complete the backup by writing the meta state and the list of files. Return the meta state's size."""
        meta = capture.meta.dump(for_backup=True)
        for name in (META_FILE, META_FILE + SPARE_SUFFIX):
            replace_file(self._files, f"{self._directory}/{name}", meta)

        description = {
            "version": BACKUP_VERSION,
            "settings": dict(capture.meta.settings),
            "nodes": len(capture.meta.nodes),
            "meta": {"bytes": len(meta), "crc32c": crc32c(meta)},
            "groups": [files.description() for files in groups],
            "taken_ms": capture.taken_ms,
        }

        # The list marks the backup as complete, so it is written when all other files, including its
        # spare, are durable.
        text = msgspec.json.encode(description)
        replace_file(self._files, f"{self._directory}/{BACKUP_FILE}{SPARE_SUFFIX}", with_checksum(text))
        replace_file(self._files, f"{self._directory}/{BACKUP_FILE}", text)
        return len(meta)


def _parse_description(text: bytes) -> Any:
    def parse_int(digits: str) -> int:  # unlike `int` itself, it lets other threads run while a long list is parsed
        return int(digits)

    return json.loads(text, parse_int=parse_int)


class FullCopy:
    """The `Archive` in a directory that `backup DIR` of any release has written. The constructor blocks."""

    def __init__(self, world: World, directory: str, is_salvage: bool = False) -> None:
        self._world = world
        self._files = outside_files(world.files, directory)
        self._directory = directory
        self._is_salvage = is_salvage
        self.index = ArchiveIndex({}, [])
        self.damage = ArchiveDamage()
        spare = self._spare_description()
        self._is_list_trusted = spare is not None
        try:
            text = spare if spare and is_salvage else self._description()
            description = _parse_description(text)
            if (version := description.get("version")) != BACKUP_VERSION:
                raise CorruptData(f"the backup has version {version}, this release supports {BACKUP_VERSION}")
            if spare and spare != text and _parse_description(spare) != description:
                reason = f"{BACKUP_FILE} differs from its spare copy"
                raise CorruptData(f"the backup in {directory} cannot be read ({reason}): try --salvage")
            self.meta = self._read_meta(description["meta"]["bytes"], description["meta"]["crc32c"])
            for group in description["groups"]:
                self._add_group(group)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            advice = "use another backup" if is_salvage else "try --salvage"
            raise CorruptData(f"the backup in {directory} cannot be read ({error!r}): {advice}") from None
        digest = hashlib.sha256()
        for piece in json.JSONEncoder(sort_keys=True).iterencode(description):
            digest.update(piece.encode())
        self.fingerprint = digest.hexdigest()

    def _read_whole(self, name: str) -> bytes:
        with closing(self._files.open_read_only(f"{self._directory}/{name}")) as file:
            return file.read(0, file.size())

    def _spare_description(self) -> bytes | None:
        with suppress(OSError):  # the original is used instead
            return checked_body(self._read_whole(BACKUP_FILE + SPARE_SUFFIX))
        return None

    def _description(self) -> bytes:
        if not self._files.exists(f"{self._directory}/{BACKUP_FILE}"):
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
            for name in self._files.list(f"{self._directory}/{directory}/units"):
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
                self.damage.may_hide_schemas |= not self._files.exists(f"{self._directory}/{file.parts[0]}")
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
        job.begin_phase(
            "verifying the backup", await blocking(self._world, sum, (file.size for file in files)), "bytes"
        )
        for file in files:
            if problem := await blocking(self._world, self._problem, file):
                self.damage.files[file] = problem
            job.done += file.size

    def read(self, file: ArchivedFile) -> Iterator[bytes]:
        path, crc = f"{self._directory}/{file.parts[0]}", 0
        try:
            with closing(self._files.open_read_only(path)) as source:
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
