"""The index of a data group in a repository.

From cluster level 11 on, it is a tree of objects. The root has the schemas and lists *catalogs*. A catalog describes
the sections that have the same number, and so the same time range, in all databases. Each section's shards are in an
object of their own. Below that level, the root has all shards.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate
from typing import NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from iotdb_cluster.backup.archive import ArchivedFile, ArchivedShard, ArchiveIndex
from iotdb_cluster.data.correction_entries import PartialCorrection
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.storage import ShardId
from iotdb_cluster.storage.sections import SectionKey

_OBJECT_ROW = np.dtype([("key", "<u8"), ("size", "<i8"), ("crc32c", "<u4")])
_CONTINUED = -1  # the size in the rows of a file's further objects
_USE_ROW = struct.Struct("<Qqq?")
_SHARD_DECODER = msgspec.msgpack.Decoder(ArchivedShard)


def object_key(name: str) -> int:
    """Return a 64-bit hash of a name. Must never change: catalogs store it."""
    return int.from_bytes(hashlib.blake2b(name.encode(errors="replace"), digest_size=8).digest())


class Inventory:
    """Some files without the names of their objects: enough to check them against a listing and to add up their sizes.

    `object_keys` has the objects of all files in order, and `starts` the position of each file's first.
    """

    def __init__(self, encoded: bytes) -> None:
        rows = np.frombuffer(encoded, _OBJECT_ROW)
        self.object_keys = rows["key"]
        self.starts = np.flatnonzero(rows["size"] != _CONTINUED)
        self.sizes = rows["size"][self.starts]
        self.checksums = rows["crc32c"][self.starts]

    @staticmethod
    def encode(files: Iterable[ArchivedFile]) -> bytes:
        """Encode the inventory of these files. Encoded inventories can be concatenated."""
        rows = (
            (object_key(name), _CONTINUED if number else file.size, file.crc32c)
            for file in dict.fromkeys(files)
            for number, name in enumerate(file.parts)
        )
        return np.fromiter(rows, _OBJECT_ROW).tobytes()

    @staticmethod
    def object_count(encoded: bytes) -> int:
        return len(encoded) // _OBJECT_ROW.itemsize

    def sum_by_file(self, values: NDArray[np.integer]) -> NDArray[np.integer]:
        """Add up a value of each object."""
        return np.add.reduceat(values, self.starts)

    def distinct_bytes(self) -> int:
        """Return the size of the files, counting each only once."""
        _, firsts = np.unique(self.sum_by_file(self.object_keys), return_index=True)
        return int(self.sizes[firsts].sum())


class SharedUse(NamedTuple):
    """The bytes that some stored shards use of a stored shared file, which `key` identifies.

    Unless `is_replaceable`, the shards are exactly the pinned ones, so copying them again would not remove the file.
    """

    key: int
    file_bytes: int
    used_bytes: int
    is_replaceable: bool

    @classmethod
    def of(cls, shard: ArchivedShard, shared_bytes: Mapping[str, int], is_replaceable: bool) -> Iterator[SharedUse]:
        """Yield the uses of a stored shard, given the bytes of its parts of shared files by path."""
        for path, used_bytes in shared_bytes.items():
            file = shard.files[path]
            yield cls(object_key(" ".join((path, *file.parts))), file.size, used_bytes, is_replaceable)

    @classmethod
    def encode(cls, uses: Iterable[SharedUse]) -> bytes:
        """Encode uses, combining those of the same file."""
        combined: dict[int, SharedUse] = {}
        for use in uses:
            if (other := combined.get(use.key)) is None:
                combined[use.key] = use
            else:
                is_replaceable = use.is_replaceable or other.is_replaceable
                combined[use.key] = cls(use.key, use.file_bytes, use.used_bytes + other.used_bytes, is_replaceable)
        return b"".join(_USE_ROW.pack(*use) for use in combined.values())

    @staticmethod
    def decode(encoded: bytes) -> Iterator[tuple[int, int, int, bool]]:
        return _USE_ROW.iter_unpack(encoded)


class SectionEntry(msgspec.Struct, frozen=True, array_like=True):
    """What a catalog records of a section, so that a backup can reuse the section's `file` without reading it."""

    key: SectionKey
    digest: bytes  # of the pinned section for which it stands
    file: ArchivedFile
    shard_keys: tuple[int, ...]  # the first, followed by the differences
    inventory: bytes  # of the shards' files
    shared_uses: bytes

    def shard_ids(self) -> list[ShardId]:
        return [ShardId(self.key.database_id, key) for key in accumulate(self.shard_keys)]


class IndexObject(msgspec.Struct, omit_defaults=True):
    """The root of an index, a catalog or a section. The first five fields are those of an `ArchiveIndex`.

    A root with catalogs has no `shards`. Releases before 0.9.0 require that field, so none of them can take such an
    index for complete and prune the rest, even if the repository's format file is outdated.
    """

    schemas: dict[int, ArchivedFile] = {}
    shards: list[msgspec.Raw] = []  # decoded one by one, because a single call would hold the interpreter for long
    corrections: list[PartialCorrection] = []
    shard_maps: dict[int, ShardMap] = {}
    without_overwrites: list[ShardId] = []
    catalogs: dict[int, ArchivedFile] = {}  # by the number of their sections
    sections: list[SectionEntry] = []

    @property
    def children(self) -> list[ArchivedFile]:
        return [*self.catalogs.values(), *(section.file for section in self.sections)]

    def decoded_shards(self) -> Iterator[ArchivedShard]:
        for encoded in self.shards:
            yield _SHARD_DECODER.decode(encoded)

    def data_files(self) -> Iterator[ArchivedFile]:
        """Yield the schemas and chunk files that this object itself names. Shared files repeat."""
        yield from self.schemas.values()
        for shard in self.decoded_shards():
            yield from shard.files.values()

    def content(self) -> ArchiveIndex:
        """Return what this object itself has, without its children."""
        shards = list(self.decoded_shards())
        return ArchiveIndex(self.schemas, shards, self.corrections, self.shard_maps, self.without_overwrites)


def encode_shards(shards: Iterable[ArchivedShard]) -> list[msgspec.Raw]:
    return [msgspec.Raw(msgspec.msgpack.encode(shard)) for shard in shards]
