"""The format of a repository: immutable objects that are named by their SHA-256, and snapshots that refer to them."""

from __future__ import annotations

import copy
import errno
import hashlib
import logging
import re
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple

import msgspec
import numpy as np
import zstandard
from crc32c import crc32c

from iotdb_cluster.backup.archive import ArchivedFile, checked_body, with_checksum
from iotdb_cluster.backup.capture import PIECE_BYTES
from iotdb_cluster.backup.repository.index import IndexObject, Inventory, object_key
from iotdb_cluster.backup.repository.objects import ObjectFolder
from iotdb_cluster.backup.repository.stores import FORMAT_FILE, OBJECT_NAME, RetryPolicy, is_shared, open_store
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.old_formats.full_copy import BACKUP_FILE
from iotdb_cluster.runtime.world import World

logger = logging.getLogger(__name__)

FORMAT = b"iotdb backup repository 1\n"
DIVIDED_FORMAT = b"iotdb backup repository 2\n"  # may have indexes with catalogs; releases before 0.9.0 refuse it
IDENTITY_FILE = "identity"  # a random number, by which a schedule recognizes its repository
CONTENTS_FILE = "contents"
SNAPSHOTS = "snapshots"
PENDING = "pending"  # snapshots that are being committed; they only protect their objects
GENERATIONS = "generations"  # the highest name is the current generation, which every prune advances
CORRUPT = "corrupt"  # the names of objects that failed a verification, and that backups must write again
SPARES = "spares"  # second copies of snapshots and of the objects of their metadata, under the same names
INCOMPLETE_COPY = "If this repository is a copy, it may be incomplete: copy it again first"
CACHE_ENTRY_BYTES = 400  # of memory, besides the content
_SNAPSHOT_ID = re.compile(r"[0-9]{8}T[0-9]{6}Z-[0-9a-f]{8}")


class BackupSnapshot(msgspec.Struct, frozen=True, omit_defaults=True):
    """The root of a snapshot. `meta` and the root of each group's index are compressed.

    `sequence` orders snapshots even if a clock is wrong. It is at least `taken_ms`, which orders those that were added
    to different copies of the repository. `last_loss` is the meta index of the cluster's last accepted data loss, after
    which log positions can repeat.

    The snapshot has no change that was made after `pinned_ms`. `sources` has the node whose files were copied, by
    group. Releases before 0.9.0 record neither. From cluster level 12, `inodes` identifies the data directories of each
    node, by its incarnation.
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
    pinned_ms: int = 0
    sources: dict[int, int] = {}
    inodes: dict[int, list[int]] = {}

    @property
    def root_objects(self) -> list[str]:
        return [name for file in (self.meta, *self.indexes) for name in file.parts]


class RepositoryContents(msgspec.Struct, frozen=True):
    """The snapshots that a repository had in a generation. It is read by name, so it reveals what a listing omits.

    `verified` has, by cluster, the last snapshot whose new objects a prune has read. Releases before 0.10.0 do not
    maintain this file, but their prunes advance the generation.
    """

    generation: int
    snapshots: list[str]
    verified: dict[str, str] = {}


class SnapshotNames(NamedTuple):
    """The ids of a repository's snapshots, by where they were found.

    Those of the contents are `recorded`, or else `outdated` if an earlier release may have pruned them since.
    """

    listed: set[str]
    spares: set[str]
    recorded: set[str]
    outdated: set[str]

    @property
    def all(self) -> set[str]:
        return self.listed | self.spares | self.recorded | self.outdated


class ObjectSet:
    """A set of object names that takes 8 bytes for each. False positives are negligible."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._keys = np.zeros(0, np.uint64)
        self.update(names)

    def update(self, names: Iterable[str]) -> None:
        self._keys = np.union1d(self._keys, np.fromiter(map(object_key, names), np.uint64))

    def __contains__(self, name: str) -> bool:
        key = np.uint64(object_key(name))
        return key in self._keys[self._keys.searchsorted(key) :][:1]


class ObjectListing:
    """The sizes of a repository's objects, which reveal damage without reading them. The constructor blocks."""

    def __init__(self, repository: Repository) -> None:
        self._corrupt = set(repository.store.names(CORRUPT))
        listed = ((object_key(name), size, is_archived) for name, size, is_archived in repository.objects.listing())
        rows = np.fromiter(listed, [("key", np.uint64), ("size", np.int64), ("is_archived", np.bool_)])
        rows = rows[np.lexsort((-rows["size"], rows["key"]))]  # of two copies, a search finds the longer one
        self._keys = rows["key"].copy()  # a search would copy a strided array each time
        self._sizes = rows["size"]
        self._is_corrupt = np.isin(self._keys, np.fromiter(map(object_key, self._corrupt), np.uint64))
        self.archived_count = int(rows["is_archived"].sum())

    def problem(self, file: ArchivedFile) -> str:
        """Return why a file cannot be intact: an object is missing or has another size. Otherwise return ""."""
        size = 0
        for name in file.parts:
            key = np.uint64(object_key(name))
            position = int(self._keys.searchsorted(key))
            if key not in self._keys[position : position + 1]:
                return f"object {name} is missing"
            size += self._sizes.item(position)
        return "" if size == file.size else f"object {' or '.join(file.parts)} is corrupt: it has the wrong size"

    def is_usable(self, file: ArchivedFile) -> bool:
        """Return whether a file has no visible problem, and none of its objects has failed a verification."""
        return not self.problem(file) and self._corrupt.isdisjoint(file.parts)

    def are_usable(self, files: Inventory) -> bool:
        """Return whether `is_usable` holds for all files of an inventory."""
        positions = self._keys.searchsorted(files.object_keys)
        if (positions == len(self._keys)).any() or (self._keys[positions] != files.object_keys).any():
            return False
        sizes = files.sum_by_file(self._sizes[positions])
        return np.array_equal(sizes, files.sizes) and not self._is_corrupt[positions].any()


class Repository:
    """An open repository. The constructor and all methods block, and raise CallerError, CorruptData or OSError.

    `is_new` is set if the constructor has created it. A salvage reads spares in place of damaged metadata.
    One that `is_expected` is not created, because it would land on the wrong disk while its volume is not mounted.
    """

    def __init__(
        self,
        world: World,
        location: str,
        retries: RetryPolicy,
        *,
        create: bool = False,
        is_salvage: bool = False,
        is_expected: bool = False,
    ) -> None:
        self.world = world
        self.location = location
        self.is_salvage = is_salvage
        self.is_new = False
        self.store = open_store(world, location, retries)
        self.objects = ObjectFolder(self.store, is_nested=not is_shared(location))

        try:
            marker = self._get_record("", FORMAT_FILE)
        except NotADirectoryError:
            text = f"{location} is not a directory: give --repository the directory that holds the backups"
            raise CallerError(Status.ILLEGAL_PARAMETER, text) from None
        if marker in (FORMAT, DIVIDED_FORMAT):
            return

        # Snapshots distinguish a repository that has lost its marker from a wrong location. A marker with other content
        # is never overwritten, because it may be that of a newer format.
        has_snapshots = any(self.store.names(SNAPSHOTS))
        if marker is None and is_expected and not has_snapshots:
            cause = "the bucket and its endpoint" if is_shared(location) else "that its volume is mounted on this node"
            raise CallerError(
                Status.ILLEGAL_PARAMETER,
                f"this cluster has used the backup repository {location} before, but it is not there: check {cause}. "
                "If it is lost, add --new-repository to create an empty one",
            )
        if marker is None and create:
            self.is_new = not has_snapshots
            self.store.put("", FORMAT_FILE, FORMAT)
        elif marker is None and not has_snapshots:
            text = f"{location} is not a backup repository on this node: it has no file '{FORMAT_FILE}'"
            if not is_shared(location):
                text += "; check that its volume is mounted"
            if self._get_record("", BACKUP_FILE) is not None:
                text = f"{location} is a full copy of an earlier release: use `restore DIRECTORY`, without --repository"
            raise CallerError(Status.ILLEGAL_PARAMETER, text)
        elif not is_salvage:
            raise CorruptData(
                f"{location}/{FORMAT_FILE} is missing or corrupt, or was written by a newer release: "
                "`restore --salvage` ignores this file, and `backup` writes it again if it is missing. "
                f"{INCOMPLETE_COPY}"
            )

    def allow_divided_indexes(self) -> None:
        """Make earlier releases refuse the repository."""
        if self._get_record("", FORMAT_FILE) in (FORMAT, None):
            self.store.put("", FORMAT_FILE, DIVIDED_FORMAT)

    def identity(self) -> str:
        """Return the value that tells this repository from others at the same path, or "" if it has none."""
        return (self._get_record("", IDENTITY_FILE) or b"").decode(errors="replace").strip()

    def ensure_identity(self) -> str:
        """Return the repository's identity, after giving it one if necessary."""
        if not self.identity():
            self.store.put("", IDENTITY_FILE, b"%032x\n" % self.world.random.getrandbits(128))
        if not (identity := self.identity()):
            raise OSError(f"{self.location} does not return a file that was just written: try again")
        return identity

    def contents(self) -> RepositoryContents | None:
        """Return the record of the snapshots, or None if it is missing or corrupt. The next backup writes it again."""
        body = checked_body(self._get_record("", CONTENTS_FILE) or b"")
        return None if body is None else msgspec.json.decode(body, type=RepositoryContents)

    def put_contents(self, contents: RepositoryContents) -> None:
        self.store.put("", CONTENTS_FILE, with_checksum(msgspec.json.encode(contents)))

    def record_snapshots(self, snapshot_ids: Iterable[str], generation: int) -> None:
        """Add snapshots to the contents. If two backups do so at once, the next one adds what is lost."""
        earlier = self.contents() or RepositoryContents(generation, [])
        recorded = earlier.snapshots if earlier.generation == generation else ()
        self.put_contents(RepositoryContents(generation, sorted({*recorded, *snapshot_ids}), earlier.verified))

    def for_salvage(self) -> Repository:
        salvage = copy.copy(self)
        salvage.is_salvage = True
        return salvage

    def _get_record(self, folder: str, name: str) -> bytes | None:
        """Return a small file, None if it is missing, or no bytes if it is on a bad sector."""
        try:
            return self.store.get(folder, name)
        except FileNotFoundError:
            return None
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return b""

    # --- objects ------------------------------------------------------------------------------------------------------

    def generation(self) -> int:
        contents = self.contents()
        return max(self._listed_generation(), contents.generation if contents else 0)

    def _listed_generation(self) -> int:
        return max(map(int, filter(str.isdecimal, self.store.names(GENERATIONS))), default=0)

    def advance_generation(self) -> int:
        """Start a new generation and return it. Unreferenced objects of earlier ones are never used again."""
        previous = self.generation()
        self.store.put(GENERATIONS, str(previous + 1), b"")
        self.store.delete(GENERATIONS, str(previous))
        return previous + 1

    def mark_corrupt(self, names: Iterable[str]) -> None:
        """Make the next backup that has the content of these objects write them again."""
        for name in names:
            if self.objects.sizes(name):
                self.store.put(CORRUPT, name, b"")

    def mark_corrupt_if_writable(self, names: Iterable[str]) -> None:
        try:
            self.mark_corrupt(names)
        except OSError as error:  # restores and verifications need only read access
            logger.warning("cannot mark the corrupt objects, so backups will not replace them: %s", error)

    def put_object(self, data: bytes, generation: int, candidates: Sequence[str]) -> tuple[str, int]:
        """Store data unless an intact object has it. Return the object's name and the number of bytes written.

        `candidates` must belong to a snapshot. No other object of an earlier generation is safe from a running prune.
        """
        digest = hashlib.sha256(data).hexdigest()
        name = next((name for name in candidates if name.startswith(digest)), f"{digest}-{generation}")
        sizes = self.objects.sizes(name)
        if set(sizes.values()) == {len(data)} and self.store.durable_size(CORRUPT, name) is None:
            return name, 0
        self.objects.put(name, data, sizes)
        if sizes:
            self.store.delete(CORRUPT, name)
        return name, len(data)

    def get_object(self, name: str) -> bytes:
        try:
            return _get_checked(name, self.objects.get, self.objects.paths_to_read(name))
        except CorruptData:
            if self.is_salvage:
                with suppress(CorruptData):  # the original's error is the one to report
                    return self._get_spare(name)
            raise

    def _get_spare(self, name: str) -> bytes:
        return _get_checked(name, partial(self.store.get, SPARES), [name])

    def put_compressed(self, data: bytes, generation: int, candidates: Sequence[str]) -> tuple[ArchivedFile, int]:
        """Store metadata of any size, with a spare. Return its file, and the bytes written without the spare."""
        data = zstandard.compress(data)
        pieces = [data[offset : offset + PIECE_BYTES] for offset in range(0, len(data), PIECE_BYTES)]
        names, sizes = zip(*(self.put_object(piece, generation, candidates) for piece in pieces), strict=True)
        for name, piece in zip(names, pieces, strict=True):
            self.store.put(SPARES, name, piece)
        return ArchivedFile(len(data), crc32c(data), names), sum(sizes)

    def get_compressed(self, file: ArchivedFile) -> bytes:
        return zstandard.decompress(b"".join(map(self.get_object, file.parts)))

    def index_object(self, file: ArchivedFile, cache: Cache[ArchivedFile, bytes] | None = None) -> IndexObject:
        """Read a part of an index. `cache` has those that were read before, compressed."""
        if (data := None if cache is None else cache.get(file)) is None:
            data = b"".join(map(self.get_object, file.parts))
            if cache is not None:
                cache.put(file, data, len(data) + CACHE_ENTRY_BYTES)
        return msgspec.msgpack.decode(zstandard.decompress(data), type=IndexObject)

    def walk_index(
        self,
        files: Iterable[ArchivedFile],
        on_corrupt: Callable[[ArchivedFile, CorruptData], None] | None = None,
        skipped: Container[ArchivedFile] = (),
        read: Callable[[ArchivedFile], IndexObject] | None = None,
    ) -> Iterator[tuple[ArchivedFile, IndexObject]]:
        """Yield these parts of indexes with their content, each followed by those below it, unless it is `skipped`.

        An unreadable part is passed to `on_corrupt`. Without that function, it raises CorruptData.
        `read` replaces `index_object`.
        """
        for file in files:
            if file in skipped:
                continue
            try:
                content = (read or self.index_object)(file)
            except CorruptData as error:
                if on_corrupt is None:
                    raise
                on_corrupt(file, error)
            else:
                yield file, content
                yield from self.walk_index(content.children, on_corrupt, skipped, read)

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def put_snapshot(self, folder: str, snapshot: BackupSnapshot) -> None:
        self.store.put(folder, snapshot.id, with_checksum(msgspec.json.encode(snapshot)))

    def get_snapshot(self, folder: str, name: str) -> BackupSnapshot | None:
        """Return a snapshot, or None if it is missing or corrupt."""
        return _parse_snapshot(name, self._get_record(folder, name))

    def listed_ids(self, folder: str) -> set[str]:
        return set(filter(_SNAPSHOT_ID.fullmatch, self.store.names(folder)))

    def snapshot_names(self) -> SnapshotNames:
        # The contents and a spare are written after their snapshot and lose it first, so they must be read first.
        contents = self.contents() or RepositoryContents(0, [])
        spares = self.listed_ids(SPARES)
        listed = self.listed_ids(SNAPSHOTS)
        recorded = set(filter(_SNAPSHOT_ID.fullmatch, contents.snapshots))
        if recorded - listed and contents.generation < self._listed_generation():
            return SnapshotNames(listed, spares, set(), recorded)
        return SnapshotNames(listed, spares, recorded, set())

    def snapshots(self, names: SnapshotNames | None = None) -> tuple[list[BackupSnapshot], list[str]]:
        """Return the readable snapshots, oldest first, and the ids of the corrupt or lost ones.

        Without a lock, one that a prune removes meanwhile counts as lost.
        """
        names = names or self.snapshot_names()
        snapshots, corrupt = [], []
        for name in sorted(names.all):
            data = self._get_record(SNAPSHOTS, name)
            if snapshot := _parse_snapshot(name, data):
                snapshots.append(snapshot)
                continue
            spare = self.get_snapshot(SPARES, name)
            if data is None and self._was_pruned(name, names, spare):
                continue
            if spare and self.is_salvage:
                snapshots.append(spare)
            else:
                corrupt.append(name)
        return sorted(snapshots, key=lambda snapshot: (snapshot.sequence, snapshot.taken_ms, snapshot.id)), corrupt

    def _was_pruned(self, name: str, names: SnapshotNames, spare: BackupSnapshot | None) -> bool:
        """Return whether a snapshot without a file is one of which a prune by an earlier release has left a trace."""
        if name in names.listed or name in names.recorded:
            return False
        if spare is None:
            return name not in names.spares
        return not self.objects.sizes(spare.meta.parts[0])  # release 0.4.0 deletes the objects, but not the spares

    def renew_spare(self, name: str) -> None:
        """Replace the spare of an intact object, if it is missing or corrupt."""
        try:
            self._get_spare(name)
        except CorruptData:
            self.store.put(SPARES, name, self.get_object(name))

    def renew_spares(self, snapshot: BackupSnapshot) -> None:
        """Replace the missing and corrupt spares of a snapshot and its root objects, which must be intact."""
        for name in snapshot.root_objects:
            self.renew_spare(name)
        if self.get_snapshot(SPARES, snapshot.id) != snapshot:
            self.put_snapshot(SPARES, snapshot)

    def unknown_snapshot(self, snapshot_id: str) -> CallerError:
        text = f"{self.location} has no snapshot {snapshot_id}: `iotdb nodetool backups` lists them"
        return CallerError(Status.ILLEGAL_PARAMETER, text)


def time_label(time_ms: int) -> str:
    """Return the beginning of the id of a snapshot that is taken at a Unix time. Labels sort as their times do."""
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y%m%dT%H%M%SZ}"


def _get_checked(name: str, get: Callable[[str], bytes], paths: Iterable[str]) -> bytes:
    """Return the first intact copy of an object among those at `paths`. Raises CorruptData if there is none."""
    if not OBJECT_NAME.fullmatch(name):
        raise CorruptData(f"{name!r} is not the name of an object")
    problem = "is missing"
    for path in paths:
        try:
            data = get(path)
        except FileNotFoundError:
            continue
        except OSError as error:
            if error.errno != errno.EIO:  # a bad sector concerns only this copy
                raise
            problem = f"is corrupt: {error}"
            continue
        if name.startswith(hashlib.sha256(data).hexdigest()):
            return data
        problem = "is corrupt: it does not match its checksum"
    raise CorruptData(f"object {name} {problem}")


def _parse_snapshot(name: str, data: bytes | None) -> BackupSnapshot | None:
    body = checked_body(data or b"")
    return None if body is None else msgspec.structs.replace(msgspec.json.decode(body, type=BackupSnapshot), id=name)
