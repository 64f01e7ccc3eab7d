"""Remembers the numbers of points in a node's flushed shards, also across restarts. See docs/design/damage.md.

A count belongs to the exact files and tombstones from which it was computed, and is used only while the disk still has
these files. Losing any entry, or the whole cache, only costs another count.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import NamedTuple

import msgspec
import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.common.packing import ChecksumEnvelope
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.runtime.world import FileSystem, file_checksum, read_file, replace_file
from iotdb_cluster.storage import FileInfo, ShardId
from iotdb_cluster.storage.disk.durable import open_listed_file
from iotdb_cluster.storage.shards.shard import applicable_tombstones
from iotdb_cluster.storage.tombstones import Tombstone

logger = logging.getLogger(__name__)

FILE_NAME = "point-counts"
ENTRIES_MAX = 500_000  # of 32 bytes each; further shards are counted every time
VERIFIED_BYTES_PER_SHARD = 256 * 1024  # the checksum of a larger file would cost more than a count
_ENVELOPE = ChecksumEnvelope("the cache of point counts", b"COUNTS", 1)

# The columns of a database's entries, which are sorted by shard key. Instance ids are valid only in this process.
_KEY, _DIGEST, _COUNT, _INSTANCE = range(4)
_NO_ENTRIES: Int64Array = np.empty((0, 4), np.int64)


class ShardContent(NamedTuple):
    """Everything that determines the points of a shard which has nothing in memory, and its `Store.instance_id`."""

    shard: ShardId
    instance_id: int
    files: Sequence[FileInfo]
    tombstones: Sequence[Tombstone]

    def digest(self) -> int:
        """Return a 64-bit hash of the manifest entries, without their paths, and of the deletions of each."""
        files = [
            (
                info._replace(name="", path=""),
                [tombstone.to_json() for tombstone in applicable_tombstones(info, self.tombstones)],
            )
            for info in self.files
        ]
        return int.from_bytes(blake2b(msgspec.json.encode(files), digest_size=8).digest(), "little", signed=True)


class CountCache:
    """The last count of each shard, in a file of the node's system directory. Its methods block, except `shards`."""

    def __init__(self, files: FileSystem, directory: str) -> None:
        self.is_loaded = False
        self.has_unsaved_changes = False
        self._files = files
        self._path = f"{directory}/{FILE_NAME}"
        self._lock = threading.Lock()  # held for changes; an array is replaced, so readers need no lock
        self._entries: dict[int, Int64Array] = {}  # by database
        self._size = 0

    def shards(self) -> Iterator[ShardId]:
        """Yield the shards that have an entry. Changes during the iteration may or may not show."""
        for database_id in list(self._entries):
            for key in self._entries.get(database_id, _NO_ENTRIES)[:, _KEY]:
                yield ShardId(database_id, int(key))

    def find(self, contents: Collection[ShardContent]) -> dict[ShardId, int]:
        """Return the counts that are known for some shards, if their files are still those that were counted.

        Small and shared files are compared with their checksums. Others must have been counted since their shard was
        loaded, because reading their heads is the cheapest check, and yields the count anyway.
        """
        self.load()
        matches = [
            (content, entry)
            for content in contents
            if (entry := self._entry(content.shard)) is not None and entry[_DIGEST] == content.digest()
        ]
        infos = [info for content, _ in matches for info in content.files]
        users = Counter(info.path for info in infos)
        small = {info.path: info for info in infos if info.whole_bytes <= VERIFIED_BYTES_PER_SHARD * users[info.path]}
        is_intact = {path: self._is_intact(info) for path, info in interruptible(small.items())}
        return {
            content.shard: entry[_COUNT]
            for content, entry in matches
            if all(is_intact.get(info.path, entry[_INSTANCE] == content.instance_id) for info in content.files)
        }

    def _entry(self, shard: ShardId) -> list[int] | None:
        entries = self._entries.get(shard.database_id, _NO_ENTRIES)
        row = entries[:, _KEY].searchsorted(shard.shard_key)
        return entries[row].tolist() if row < len(entries) and entries.item(row, _KEY) == shard.shard_key else None

    def _is_intact(self, info: FileInfo) -> bool:
        try:
            with open_listed_file(self._files, info.path) as file:
                return file.size() == info.whole_bytes and file_checksum(file) == info.crc32c
        except SystemFault as error:  # the count that follows reports any damage
            logger.info("the points of a file are counted again: %s", error)
            return False

    def record(self, counts: Iterable[tuple[ShardContent, int]]) -> None:
        """Remember the counts of some shards, in place of their earlier ones."""
        self.load()
        by_database = defaultdict[int, dict[int, tuple[int, ...]]](dict)
        for content, count in counts:
            database_id, key = content.shard
            by_database[database_id][key] = key, content.digest(), count, content.instance_id
        with self._lock:
            for database_id, added in by_database.items():
                kept = self._without(database_id, list(added))
                room = ENTRIES_MAX - self._size + len(self._entries.get(database_id, ())) - len(kept)
                entries = np.concatenate((kept, np.array(list(added.values()), np.int64)[: max(0, room)]))
                self._replace(database_id, entries[entries[:, _KEY].argsort(kind="stable")])

    def forget(self, shards: Iterable[ShardId]) -> None:
        """Remove the entries of some shards."""
        by_database = defaultdict[int, list[int]](list)
        for database_id, key in shards:
            by_database[database_id].append(key)
        with self._lock:
            for database_id, keys in by_database.items():
                self._replace(database_id, self._without(database_id, keys))

    def _without(self, database_id: int, keys: list[int]) -> Int64Array:
        entries = self._entries.get(database_id, _NO_ENTRIES)
        return entries[~np.isin(entries[:, _KEY], keys)]

    def _replace(self, database_id: int, entries: Int64Array) -> None:
        earlier = self._entries.get(database_id, _NO_ENTRIES)
        self.has_unsaved_changes |= not np.array_equal(earlier[:, :_INSTANCE], entries[:, :_INSTANCE])
        self._size += len(entries) - len(earlier)
        if len(entries):
            self._entries[database_id] = entries
        else:
            self._entries.pop(database_id, None)

    def load(self) -> None:
        """Read the file, unless that has been done. If it is unreadable, the next `save` replaces it."""
        with self._lock:
            if self.is_loaded:
                return
            self.is_loaded = True
            try:
                self._entries = _decode(_ENVELOPE.open(read_file(self._files, self._path), self._path)[1])
            except FileNotFoundError:
                return
            except (OSError, CorruptData, ValueError, msgspec.DecodeError) as error:
                logger.warning("the points of all shards will be counted again: %s", error)
                self.has_unsaved_changes = True
            self._size = sum(map(len, self._entries.values()))

    def save(self) -> None:
        """Write the file. A failure, as on a full disk, is only logged, and the next change causes another attempt."""
        with self._lock:
            entries = dict(self._entries)
            self.has_unsaved_changes = False
        try:
            replace_file(self._files, self._path, _ENVELOPE.seal(_encode(entries)))
        except OSError as error:
            logger.warning("cannot store the counts of points, so a restart will repeat them: %s", error)


def _encode(entries: Mapping[int, Int64Array]) -> bytes:
    stored = {database_id: rows[:, :_INSTANCE].astype("<i8").tobytes() for database_id, rows in entries.items()}
    return msgspec.msgpack.encode(stored)


def _decode(data: memoryview) -> dict[int, Int64Array]:
    """Return stored entries. Their instance id is 0, which no shard has."""
    entries = {}
    for database_id, packed in msgspec.msgpack.decode(data, type=dict[int, bytes]).items():
        rows = np.frombuffer(packed, "<i8").reshape(-1, _INSTANCE)
        entries[database_id] = np.column_stack((rows, np.zeros(len(rows), np.int64)))
    return entries
