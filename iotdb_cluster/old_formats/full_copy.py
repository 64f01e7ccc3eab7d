"""Reads a full copy, which `backup DIR` wrote before release 0.10.0: one backup as plain files in a directory.

DIR/backup.json          lists the files; it was written last, so a directory without it is not a backup
DIR/meta                 the meta state
DIR/group-<id>/...       as in a replica's directory
DIR/*.spare              second copies of the first two, from release 0.5.0 on; a salvage falls back on them
"""

from __future__ import annotations

import errno
import hashlib
import json
import posixpath
from collections.abc import Iterator
from contextlib import closing, suppress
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
)
from iotdb_cluster.backup.capture import PIECE_BYTES
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.outside import outside_files
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.data.correction_entries import PartialCorrection
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.meta import MetaState
from iotdb_cluster.runtime.world import World
from iotdb_cluster.storage.disk.filenames import parse_shard_name

BACKUP_FILE, META_FILE = "backup.json", "meta"
SPARE_SUFFIX = ".spare"
BACKUP_VERSION = 1


def is_full_copy(world: World, directory: str) -> bool:
    """Return whether a directory has the list of a full copy, or its spare. Blocks."""
    files = outside_files(world.files, directory)
    return any(files.exists(f"{directory}/{BACKUP_FILE}{suffix}") for suffix in ("", SPARE_SUFFIX))


def _parse_description(text: bytes) -> Any:
    def parse_int(digits: str) -> int:  # unlike `int` itself, it lets other threads run while a long list is parsed
        return int(digits)

    return json.loads(text, parse_int=parse_int)


class FullCopy:
    """The `Archive` of a full copy. The constructor blocks."""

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
            advice = "use another backup" if self._is_salvage else "try --salvage"
            text = f"{self._directory} has no {BACKUP_FILE}, so it is a damaged backup or an incomplete one: {advice}"
            raise CallerError(Status.ILLEGAL_PARAMETER, text)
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
