"""The content of one backup, independent of where it is stored. The structs are also a repository's index format."""

from __future__ import annotations

import hashlib
import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain
from typing import Protocol

import msgspec
import zstandard

from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.data.copies import SHARED_DIRECTORY
from iotdb_cluster.data.correction_entries import PartialCorrection
from iotdb_cluster.data.shards import ShardMap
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

    def size(self) -> int:
        """Return the bytes of the shard's own files and of its parts of shared files."""
        return sum(info.bytes for info in self.infos())


class ArchiveIndex(msgspec.Struct, omit_defaults=True):
    """The schemas, by database id, the shards and the half-done corrections of some data groups."""

    schemas: dict[int, ArchivedFile]
    shards: list[ArchivedShard]
    corrections: list[PartialCorrection] = []
    shard_maps: dict[int, ShardMap] = {}  # by database id; backups below cluster level 9 have none
    without_overwrites: list[ShardId] = []  # shards whose overlapping files have no point twice; for the next backup

    def extend(self, other: ArchiveIndex) -> None:
        self.schemas.update(other.schemas)
        self.shards += other.shards
        self.corrections += other.corrections
        self.shard_maps.update(other.shard_maps)
        self.without_overwrites += other.without_overwrites

    def only(self, database_ids: Iterable[int]) -> ArchiveIndex:
        """Return the entries of these databases."""
        ids = set(database_ids)
        schemas = {database_id: file for database_id, file in self.schemas.items() if database_id in ids}
        shards = [shard for shard in self.shards if shard.id.database_id in ids]
        shard_maps = {database_id: item for database_id, item in self.shard_maps.items() if database_id in ids}
        return ArchiveIndex(schemas, shards, [item for item in self.corrections if item.database_id in ids], shard_maps)

    def files(self) -> list[ArchivedFile]:
        """Return the distinct files."""
        chunks = (file for shard in self.shards for file in shard.files.values())
        return list(dict.fromkeys(chain(self.schemas.values(), chunks)))


@dataclass(slots=True)
class ArchiveDamage:
    """The parts of a backup that are known to be unreadable, each with the reason.

    The index lacks the shards of lost `manifests`, and everything of the groups with lost `indexes`.
    """

    files: dict[ArchivedFile, str] = field(default_factory=dict)
    manifests: dict[ShardId, str] = field(default_factory=dict)
    indexes: list[str] = field(default_factory=list)
    may_hide_schemas: bool = False  # whether a database that has no schema in the index may have had one


class Archive(Protocol):
    """An open backup. `fingerprint` identifies it when a restore is resumed."""

    fingerprint: str
    meta: MetaState
    index: ArchiveIndex
    damage: ArchiveDamage

    async def check(self, files: list[ArchivedFile], job: Job) -> None:
        """Add unusable files to `damage`. It finds all of them if the backup was opened for a salvage."""
        ...

    def read(self, file: ArchivedFile) -> Iterator[bytes]:
        """Yield the content of a file in pieces. Blocks; raises CorruptData or OSError."""
        ...


def is_shared_path(path: str) -> bool:
    """Return whether a file of a group's copy may belong to several shards."""
    return path.startswith(f"{SHARED_DIRECTORY}/")


def manifest_paths(paths: Iterable[str]) -> list[str]:
    return [path for path in paths if path.endswith(f"/{MANIFEST}")]


def index_shard(files: Mapping[str, ArchivedFile], manifest_path: str, manifest: bytes) -> ArchivedShard:
    """Return the shard of a manifest, given the files of its group by path."""
    shard = ArchivedShard(posixpath.dirname(manifest_path), manifest, {})
    shard.files.update((info.path, files[info.path]) for info in shard.infos())
    return shard


def index_group(files: Mapping[str, ArchivedFile], shards: Iterable[ArchivedShard]) -> ArchiveIndex:
    """Index the copy of a data group, given its files by path and its shards. Empty shards are left out."""
    schemas = {int(match[1]): file for path, file in files.items() if (match := _SCHEMA_FILE.fullmatch(path))}
    return ArchiveIndex(schemas, sorted((shard for shard in shards if shard.files), key=lambda shard: shard.directory))


def pack(value: object) -> bytes:
    """Encode the description of a section compactly, to send it or to keep it in memory."""
    return zstandard.ZstdCompressor(level=1, write_checksum=True).compress(msgspec.msgpack.encode(value))


def unpack[T](packed: bytes, kind: type[T]) -> T:
    """Reverse `pack`."""
    return msgspec.msgpack.decode(zstandard.decompress(packed), type=kind)


def with_checksum(body: bytes) -> bytes:
    """Return data preceded by a line with its SHA-256."""
    return hashlib.sha256(body).hexdigest().encode() + b"\n" + body


def checked_body(data: bytes) -> bytes | None:
    """Reverse `with_checksum`. Return None if the data is corrupt."""
    body = data.partition(b"\n")[2]
    return body if with_checksum(body) == data else None


def unreadable_metadata(error: CorruptData, *, is_salvage: bool) -> CorruptData:
    """Return the error for a backup whose list of databases and tables cannot be read."""
    advice = "nothing can be restored from it, so use another one" if is_salvage else "try --salvage"
    return CorruptData(f"the backup lacks the definitions of all databases and tables ({error}): {advice}")
