"""The content of one backup, independent of where it is stored. The structs are also a repository's index format."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Protocol

import msgspec

from iotdb_cluster.cluster.backup.jobs import Job
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.meta import MetaState
from iotdb_cluster.storage import FileInfo, ShardId
from iotdb_cluster.storage.disk.filenames import MANIFEST, parse_shard_name
from iotdb_cluster.storage.disk.manifest import Manifest, ManifestState

_SCHEMA_FILE = re.compile(r"schema-(\d+)-\d+\.ckpt")


class ArchivedFile(msgspec.Struct, frozen=True, array_like=True):
    """A file of a backup: the concatenation of `parts`, which are objects of a repository or paths in a full copy."""

    size: int
    crc32c: int
    parts: tuple[str, ...] = ()


class ArchivedShard(msgspec.Struct, frozen=True, array_like=True):
    """A shard as one replica stored it. `files` are keyed by their paths in that replica's directory."""

    directory: str
    manifest: bytes
    files: dict[str, ArchivedFile]

    @property
    def id(self) -> ShardId:
        parsed = parse_shard_name(self.directory.removeprefix("units/"))
        if parsed is None:
            raise CorruptData(f"the backup has a shard with the invalid name {self.directory!r}")
        return parsed[0]

    def state(self) -> ManifestState:
        return Manifest.read(self.directory, self.manifest)

    def infos(self) -> list[FileInfo]:
        return list(self.state().files.values())


class ArchiveIndex(msgspec.Struct):
    """The schemas, by database id, and the shards of some data groups."""

    schemas: dict[int, ArchivedFile] = {}
    shards: list[ArchivedShard] = []

    def extend(self, other: ArchiveIndex) -> None:
        self.schemas.update(other.schemas)
        self.shards += other.shards

    def only(self, database_ids: Iterable[int]) -> ArchiveIndex:
        """Return the entries of these databases."""
        ids = set(database_ids)
        schemas = {database_id: file for database_id, file in self.schemas.items() if database_id in ids}
        return ArchiveIndex(schemas, [shard for shard in self.shards if shard.id.database_id in ids])

    def files(self) -> list[ArchivedFile]:
        """Return the distinct files."""
        chunks = (file for shard in self.shards for file in shard.files.values())
        return list(dict.fromkeys([*self.schemas.values(), *chunks]))


class Archive(Protocol):
    """An open backup. `fingerprint` identifies it when a restore is resumed."""

    fingerprint: str
    meta: MetaState
    index: ArchiveIndex

    async def check(self, files: list[ArchivedFile], job: Job) -> None:
        """Look for unusable files before a restore changes anything. Raises CorruptData."""
        ...

    def read(self, file: ArchivedFile) -> Iterator[bytes]:
        """Yield the content of a file in pieces. Blocks; raises CorruptData or OSError."""
        ...


def manifest_paths(paths: Iterable[str]) -> list[str]:
    return [path for path in paths if path.endswith(f"/{MANIFEST}")]


def index_group(files: Mapping[str, ArchivedFile], manifests: Mapping[str, bytes]) -> ArchiveIndex:
    """Index the copy of a data group, given its files and its manifests by path. Empty shards are left out."""
    index = ArchiveIndex(
        {int(match[1]): file for path, file in files.items() if (match := _SCHEMA_FILE.fullmatch(path))}
    )
    for path, manifest in sorted(manifests.items()):
        shard = ArchivedShard(posixpath.dirname(path), manifest, {})
        shard.files.update((info.path, files[info.path]) for info in shard.infos())
        if shard.files:
            index.shards.append(shard)
    return index
