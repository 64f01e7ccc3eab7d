"""The format of a repository: immutable objects that are named by their SHA-256, and snapshots that refer to them."""

from __future__ import annotations

import errno
import hashlib
import re
from collections.abc import Iterable, Iterator, Sequence

import msgspec
import numpy as np
import zstandard
from crc32c import crc32c

from iotdb_cluster.cluster.backup.archive import ArchivedFile, ArchiveIndex
from iotdb_cluster.cluster.backup.capture import PIECE_BYTES
from iotdb_cluster.cluster.backup.repository.stores import OBJECTS, open_store
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.runtime.world import World

FORMAT_FILE, FORMAT = "format", b"iotdb backup repository 1\n"
SNAPSHOTS = "snapshots"
PENDING = "pending"  # snapshots that are being committed; they only protect their objects
GENERATIONS = "generations"  # the highest name is the current generation, which every prune advances
CORRUPT = "corrupt"  # the names of objects that failed a verification, and that backups must write again
OBJECT_NAME = re.compile(r"[0-9a-f]{64}-([0-9]+)(\.[0-9a-f]+\.tmp)?")  # the SHA-256, and the generation
_SNAPSHOT_ID = re.compile(r"[0-9]{8}T[0-9]{6}Z-[0-9a-f]{8}")


class BackupSnapshot(msgspec.Struct, frozen=True):
    """The root of a snapshot. `meta` and the `ArchiveIndex` of each group are compressed.

    `sequence` orders snapshots without relying on clocks. `last_loss` is the meta index of the cluster's last accepted
    data loss, after which log positions can repeat.
    """

    id: str
    sequence: int
    taken_ms: int
    cluster_id: str
    last_loss: int
    bytes: int
    added_bytes: int
    meta: ArchivedFile
    indexes: list[ArchivedFile]

    @property
    def root_objects(self) -> list[str]:
        return [name for file in (self.meta, *self.indexes) for name in file.parts]


class ObjectSet:
    """A set of object names that takes 8 bytes for each. False positives are negligible."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._keys = np.zeros(0, np.uint64)
        self.update(names)

    @staticmethod
    def _key(name: str) -> int:
        return int.from_bytes(hashlib.blake2b(name.encode(errors="replace"), digest_size=8).digest())

    def update(self, names: Iterable[str]) -> None:
        self._keys = np.union1d(self._keys, np.fromiter(map(self._key, names), np.uint64))

    def merge(self, other: ObjectSet) -> None:
        self._keys = np.union1d(self._keys, other._keys)

    def is_subset(self, other: ObjectSet) -> bool:
        return bool(np.isin(self._keys, other._keys, assume_unique=True).all())

    def __contains__(self, name: str) -> bool:
        key = np.uint64(self._key(name))
        return key in self._keys[self._keys.searchsorted(key) :][:1]


class Repository:
    """An open repository. The constructor and all methods block, and raise CallerError, CorruptData or OSError."""

    def __init__(self, world: World, location: str, create: bool = False) -> None:
        self.world = world
        self.location = location
        self.store = open_store(world, location)
        try:
            if self.store.get("", FORMAT_FILE) != FORMAT:
                raise CorruptData(f"{location}/{FORMAT_FILE} is corrupt, or was written by a newer release")
        except FileNotFoundError:
            if not create:
                text = f"{location} is not a backup repository on this node: it has no file '{FORMAT_FILE}'"
                raise CallerError(Status.ILLEGAL_PARAMETER, text) from None
            self.store.put("", FORMAT_FILE, FORMAT)

    # --- objects ------------------------------------------------------------------------------------------------------

    def generation(self) -> int:
        return max(map(int, filter(str.isdecimal, self.store.names(GENERATIONS))), default=0)

    def advance_generation(self) -> int:
        """Start a new generation and return it. Unreferenced objects of earlier ones are never used again."""
        previous = self.generation()
        self.store.put(GENERATIONS, str(previous + 1), b"")
        self.store.delete(GENERATIONS, str(previous))
        return previous + 1

    def usable_objects(self) -> ObjectSet:
        """Return the objects that exist and are not known to be corrupt."""
        corrupt = set(self.store.names(CORRUPT))
        return ObjectSet(name for name in self.store.names(OBJECTS) if name not in corrupt)

    def mark_corrupt(self, names: Iterable[str]) -> None:
        """Make the next backup that has the content of these objects write them again."""
        for name in names:
            if self.store.durable_size(OBJECTS, name) is not None:
                self.store.put(CORRUPT, name, b"")

    def put_object(self, data: bytes, generation: int, candidates: Sequence[str]) -> tuple[str, int]:
        """Store data unless an intact object has it. Return the object's name and the number of bytes written.

        `candidates` must belong to a snapshot. No other object of an earlier generation is safe from a running prune.
        """
        digest = hashlib.sha256(data).hexdigest()
        name = next((name for name in candidates if name.startswith(digest)), f"{digest}-{generation}")
        size = self.store.durable_size(OBJECTS, name)
        if size == len(data) and self.store.durable_size(CORRUPT, name) is None:
            return name, 0
        self.store.put(OBJECTS, name, data)
        if size is not None:
            self.store.delete(CORRUPT, name)
        return name, len(data)

    def get_object(self, name: str) -> bytes:
        if not OBJECT_NAME.fullmatch(name):
            raise CorruptData(f"{name!r} is not the name of an object")
        try:
            data = self.store.get(OBJECTS, name)
        except FileNotFoundError:
            raise CorruptData(f"object {name} is missing") from None
        except OSError as error:
            if error.errno != errno.EIO:  # a bad sector concerns only this object
                raise
            raise CorruptData(f"object {name} is corrupt: {error}") from None
        if not name.startswith(hashlib.sha256(data).hexdigest()):
            raise CorruptData(f"object {name} is corrupt: it does not match its checksum")
        return data

    def put_compressed(self, data: bytes, generation: int, candidates: Sequence[str]) -> tuple[ArchivedFile, int]:
        """Store metadata of any size. Return its file and the number of bytes written."""
        data = zstandard.compress(data)
        pieces = (data[offset : offset + PIECE_BYTES] for offset in range(0, len(data), PIECE_BYTES))
        names, sizes = zip(*(self.put_object(piece, generation, candidates) for piece in pieces), strict=True)
        return ArchivedFile(len(data), crc32c(data), names), sum(sizes)

    def get_compressed(self, file: ArchivedFile) -> bytes:
        return zstandard.decompress(b"".join(map(self.get_object, file.parts)))

    def index(self, files: Iterable[ArchivedFile]) -> ArchiveIndex:
        """Read and combine the indexes of some groups."""
        index = ArchiveIndex()
        for file in files:
            index.extend(msgspec.msgpack.decode(self.get_compressed(file), type=ArchiveIndex))
        return index

    def objects_of(self, snapshot: BackupSnapshot) -> Iterator[str]:
        yield from snapshot.root_objects
        for index in snapshot.indexes:
            for file in self.index([index]).files():
                yield from file.parts

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def put_snapshot(self, folder: str, snapshot: BackupSnapshot) -> None:
        body = msgspec.json.encode(snapshot)
        self.store.put(folder, snapshot.id, hashlib.sha256(body).hexdigest().encode() + b"\n" + body)

    def snapshots(self, folder: str = SNAPSHOTS) -> tuple[list[BackupSnapshot], list[str]]:
        """Return the readable snapshots, oldest first, and the ids of the corrupt ones."""
        snapshots, corrupt = [], []
        for name in filter(_SNAPSHOT_ID.fullmatch, self.store.names(folder)):
            try:
                digest, _, body = self.store.get(folder, name).partition(b"\n")
            except FileNotFoundError:  # removed since the listing
                continue
            if hashlib.sha256(body).hexdigest().encode() == digest:
                snapshots.append(msgspec.structs.replace(msgspec.json.decode(body, type=BackupSnapshot), id=name))
            else:
                corrupt.append(name)
        return sorted(snapshots, key=lambda snapshot: (snapshot.sequence, snapshot.taken_ms, snapshot.id)), corrupt

    def unknown_snapshot(self, snapshot_id: str) -> CallerError:
        text = f"{self.location} has no snapshot {snapshot_id}: `nodetool backups` lists them"
        return CallerError(Status.ILLEGAL_PARAMETER, text)
