"""The shared files of a store, and the manifest of the shards that have nothing else on disk.

A sparse shard needs no directory, because the shared manifest has its state. With its first own file it gets a
directory and a manifest, which takes precedence from then on.
"""

from __future__ import annotations

import logging
import math
import struct
import threading
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.disk.durable import disk_faults, make_directory, open_listed_file
from iotdb_cluster.storage.disk.filenames import (
    MANIFEST,
    MANIFEST_COPY,
    MANIFEST_CORRUPT,
    SHARED,
    chunk_name,
    parse_chunk_name,
)
from iotdb_cluster.storage.disk.manifest import ManifestState
from iotdb_cluster.storage.disk.mirrored_records import MirroredRecordFile
from iotdb_cluster.storage.shared.parts import FilePart, SharedFile
from iotdb_cluster.storage.types import NO_POSITION, FileInfo, ShardId

logger = logging.getLogger(__name__)

VERSION = 1
HEADER = struct.pack("<8sHxx", b"ITSHARED", VERSION)


class SharedFiles:
    """Manages a store's shared chunk files and their manifest. May be used from any thread.

    A caller of `publish` must hold `publishing`, and acquire it before any shard's lock.
    """

    def __init__(self, files: FileSystem, store: str, cache: FileCache) -> None:
        self.directory = f"{store}/{SHARED}"
        self.publishing = threading.Lock()
        self.corruption = ""  # why the manifest cannot be read; shards without a directory are unknown then
        self.states: dict[str, ManifestState] = {}  # by the names of the shards' directories, which need not exist
        self._recorded: set[str] = set()  # shards that may have a state, even an outdated one, in the manifest on disk
        self._files = files
        self._cache = cache
        self._has_directory = False  # whether this process has made the directory durable
        paths = f"{self.directory}/{MANIFEST}", f"{self.directory}/{MANIFEST_COPY}"
        self._records = MirroredRecordFile(files, paths, HEADER)
        self._lock = threading.Lock()  # guards the following attributes
        self._shared: dict[int, SharedFile] = {}
        self._next_number = 1
        self._shrunk: dict[SharedFile, None] = {}  # files in use that have lost a part

    @classmethod
    def open(cls, files: FileSystem, store: str, cache: FileCache) -> SharedFiles:
        """Load the shared manifest of a store. If it is unreadable, record the reason in `corruption`.

        Raises SystemFault if the directory cannot be read.
        """
        shared = cls(files, store, cache)
        with disk_faults(shared.directory):
            if not files.exists(shared.directory):
                return shared
            numbers = [parse_chunk_name(name) or 0 for name in files.list(shared.directory)]
            has_manifest = bool(shared._records.existing())
        shared._next_number = max(numbers, default=0) + 1
        if has_manifest:
            try:
                shared._records.load(shared._apply)
            except SystemFault as error:
                shared.corruption = str(error)
                shared.states.clear()
            else:
                shared._repair()
        return shared

    def _repair(self) -> None:
        """Rewrite both copies of the manifest if one is unusable, before the other can become corrupt too."""
        if self._records.needs_rewrite:
            try:
                self.publish({})
            except SystemFault as error:
                logger.warning("there is only one intact manifest until the next flush: %s", error)

    def quarantine_manifest(self) -> None:
        """Rename the corrupt manifest so that a new one can be started."""
        with disk_faults(self.directory):
            first, *others = self._records.existing()
            for path in others:
                self._files.remove(path)
            self._files.rename(first, f"{self.directory}/{MANIFEST_CORRUPT}")
            self._files.sync_directory(self.directory)
        self.corruption = ""

    def _apply(self, record: dict[str, Any]) -> None:
        for name, change in record["units"].items():
            if change is None:
                self.states.pop(name, None)
                self._recorded.discard(name)
            else:
                state = ManifestState()
                state.apply(change, f"{self.directory[: -len(SHARED)]}{name}")
                self.states[name] = state
                self._recorded.add(name)

    # --- the manifest -------------------------------------------------------------------------------------------------

    def publish(self, changes: Mapping[str, ManifestState | None]) -> None:
        """Durably record new shard states; None removes a shard. After a SystemFault the old states still apply."""
        self._recorded.update(changes)  # first, because a write that fails may still reach the disk
        if self._records.needs_rewrite:
            states = {**self.states, **changes}
            make_directory(self._files, self.directory)
            kept = {name: state for name, state in states.items() if state is not None}
            self._records.rewrite(_encode_record("state", kept))
            self._recorded = set(kept)
        else:
            self._records.append(_encode_record("edit", changes))
        for name, state in changes.items():
            if state is None:
                self.states.pop(name, None)
                self._recorded.discard(name)
            else:
                self.states[name] = state

    def verify_manifest(self) -> int:
        """Check both copies of the manifest on disk, and return their size. Raises CorruptData or SystemFault."""
        with self.publishing:
            return self._records.verify()

    def rewrite_manifest(self) -> None:
        """Write both copies of the manifest again, from memory. Raises SystemFault."""
        with self.publishing:
            self._records.close()
            self.publish({})

    def supersede(self, name: str) -> None:
        """Ignore a shard's entry in the shared manifest from now on, because it has its own manifest."""
        self.states.pop(name, None)

    def has_entry(self, name: str) -> bool:
        """Return whether the shared manifest on disk may list a shard, so that removing it needs a write."""
        return name in self._recorded

    def forget(self, names: Iterable[str]) -> None:
        """Durably remove shards from the shared manifest.

        Call this before deleting their own manifests, or the outdated shared entries would take effect again.
        """
        with self.publishing:
            removed = self._recorded.intersection(names)
            if removed:
                self.publish(dict.fromkeys(removed))

    # --- the files ----------------------------------------------------------------------------------------------------

    def new_file(self) -> tuple[int, str]:
        """Allocate the number and path of a new shared file, and make sure that its directory exists."""
        if not self._has_directory:
            make_directory(self._files, self.directory)
            self._has_directory = True
        with self._lock:
            number, self._next_number = self._next_number, self._next_number + 1
        return number, f"{self.directory}/{chunk_name(number)}"

    def open_part(self, shard_id: ShardId, info: FileInfo) -> FilePart:
        """Open a shard's part of a shared file. Raises SystemFault if the file is missing or has the wrong size."""
        number, size = info.part_of or (0, 0)
        with self._lock:
            shared = self._shared.get(number)
            if shared is None:
                whole = FileInfo(
                    chunk_name(number), info.path, size, info.crc32c, NO_POSITION, NO_POSITION, NO_POSITION, 0, 0
                )
                with open_listed_file(self._files, info.path) as file:
                    whole.check_size(file.size())
                shared = self._shared[number] = SharedFile(ChunkFile(self._files, whole, self._cache))
            elif shared.file.info.bytes != size:
                raise CorruptData(f"{info.path}: two manifests disagree on its size")
            shared.users += 1
            shared.shards.append(shard_id)
            shared.live_bytes += info.bytes
        return FilePart(shared, info)

    def release_part(self, part: FilePart) -> list[str]:
        """Release a part of a shared file. Return the paths to delete: the file's if this was its last part."""
        with self._lock:
            part.shared.live_bytes -= part.info.bytes
            self._shrunk[part.shared] = None
            part.shared.users -= 1
            if part.shared.users:
                return []
            number, _ = part.info.part_of or (0, 0)
            del self._shared[number]
            self._shrunk.pop(part.shared, None)
        part.shared.file.close()
        return [part.shared.file.info.path]

    def take_stranded(self) -> list[ShardId]:
        """Return the shards that may have a part in a file that has lost another part since the last call."""
        with self._lock:
            shrunk, self._shrunk = self._shrunk, {}
            return [shard_id for file in shrunk for shard_id in file.shards]

    def hasten_rewrites(self) -> None:
        """Let compaction rewrite each of the present files as soon as it has a dead part."""
        with self._lock:
            for shared in self._shared.values():
                shared.rewrite_from_ms = -math.inf

    def unused_files(self) -> list[str]:
        """Return the paths of the files that no shard uses. Call this at startup, once all shards are open."""
        with disk_faults(self.directory):
            names = self._files.list(self.directory) if self._files.exists(self.directory) else []
        return [
            f"{self.directory}/{name}"
            for name in names
            if name not in (MANIFEST, MANIFEST_COPY) and parse_chunk_name(name) not in self._shared
        ]

    def close(self) -> None:
        self._records.close()
        with self._lock:
            for shared in self._shared.values():
                shared.file.close()


def _encode_record(kind: str, shards: Mapping[str, ManifestState | None]) -> bytes:
    """Serialize a record of the shared manifest, shard by shard so that other threads can run in between."""
    entries = (
        b'"%b":%b' % (name.encode(), b"null" if state is None else msgspec.json.encode(state.to_json()))
        for name, state in shards.items()
    )
    return b'{"kind":"%b","units":{%b}}' % (kind.encode(), b",".join(entries))
