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
from typing import Any, NotRequired, TypedDict

import msgspec

from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.pool import FilePool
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
from iotdb_cluster.storage.disk.record_file import checkpoint_file_bytes
from iotdb_cluster.storage.shared.parts import FilePart, SharedFile
from iotdb_cluster.storage.shared.states import REMOVED, Entries, SharedStates, encode_state
from iotdb_cluster.storage.types import FileInfo, ShardId

logger = logging.getLogger(__name__)

VERSION = 1
HEADER = struct.pack("<8sHxx", b"ITSHARED", VERSION)


class _Record(TypedDict):
    kind: str
    units: NotRequired[msgspec.Raw]  # left encoded, because the objects of all shards would take much memory


_decode_record = msgspec.json.Decoder(_Record).decode


def _state_record(members: Iterable[bytes]) -> bytes:
    return b'{"kind":"state","units":{%b}}' % b",".join(members)


class SharedManifestWriter:
    """Builds the shared manifest of a copy of a store, which spares its small shards a directory each."""

    def __init__(self) -> None:
        self._members: list[bytes] = []

    def take(self, name: str, state: ManifestState) -> bool:
        """Add a shard if all its files are shared, and return whether it was added."""
        if not state.has_only_parts:
            return False
        self._members.append(b'"%b":%b' % (name.encode(), bytes(encode_state(state))))
        return True

    def content(self) -> bytes:
        """Return the bytes of the file, or none if no shard was added."""
        return checkpoint_file_bytes(HEADER, _state_record(self._members)) if self._members else b""


class SharedFiles:
    """Manages a store's shared chunk files and their manifest. May be used from any thread.

    A caller of `publish` must hold `publishing`, and acquire it before any shard's lock.
    """

    def __init__(self, files: FileSystem, store: str, cache: FileCache) -> None:
        self.directory = f"{store}/{SHARED}"
        self.publishing = threading.Lock()
        self.corruption = ""  # why the manifest cannot be read; shards without a directory are unknown then
        self.states = SharedStates(store)
        self.pool = FilePool(files, cache)
        # Other shards that may have a state in the manifest on disk: those that got their own manifest since the last
        # rewrite began, and, guarded by `publishing`, earlier ones and those of failed changes.
        self._superseded: set[str] = set()
        self._in_doubt: set[str] = set()
        self._files = files
        self._has_directory = False  # whether this process has made the directory durable
        paths = f"{self.directory}/{MANIFEST}", f"{self.directory}/{MANIFEST_COPY}"
        self._records = MirroredRecordFile(files, paths, HEADER)
        self._lock = threading.Lock()  # guards `_superseded` and the following attributes
        self._shared: dict[int, SharedFile] = {}
        self._next_number = 1
        self._shrunk: dict[SharedFile, None] = {}  # files in use that have lost a part

    def load(self) -> None:
        """Read the shared manifest. If it is unreadable, record the reason in `corruption`.

        Raises SystemFault if the directory cannot be read.
        """
        with disk_faults(self.directory):
            if not self._files.exists(self.directory):
                return
            numbers = [parse_chunk_name(name) or 0 for name in self._files.list(self.directory)]
            has_manifest = bool(self._records.existing())
        self._next_number = max(numbers, default=0) + 1
        if has_manifest:
            try:
                self._records.load(self._apply, _decode_record)
            except SystemFault as error:
                self.corruption = str(error)
                self.states.clear()
            else:
                self._repair()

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
        self.states.update(msgspec.json.decode(record["units"], type=Entries))

    # --- the manifest -------------------------------------------------------------------------------------------------

    def publish(self, changes: Mapping[str, ManifestState | None]) -> None:
        """Durably record new shard states; None removes a shard. After a SystemFault the old states still apply."""
        self._record({name: encode_state(state) for name, state in changes.items()})

    def _record(self, changes: Entries) -> None:
        self._in_doubt.update(changes)  # first, because a write that fails may still reach the disk
        if self._records.needs_rewrite:
            with self._lock:
                self._in_doubt |= self._superseded
                self._superseded = set()
            make_directory(self._files, self.directory)
            self._records.rewrite(_state_record(self.states.members_with(changes)))
            self.states.update(changes)
            self._in_doubt = set()
        else:
            self._records.append(b'{"kind":"edit","units":%b}' % msgspec.json.encode(changes))
            self.states.update(changes)
            self._in_doubt.difference_update(changes)
        with self._lock:
            self._superseded.difference_update(changes)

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
        with self._lock:  # so that a rewrite either omits the entry or finds it noted
            if name in self.states:
                self._superseded.add(name)
                self.states.update({name: REMOVED})

    def has_entry(self, name: str) -> bool:
        """Return whether the shared manifest on disk may list a shard, so that removing it needs a write."""
        with self._lock:
            return name in self._superseded or name in self._in_doubt or name in self.states

    def forget(self, names: Iterable[str]) -> None:
        """Durably remove shards from the shared manifest.

        Call this before deleting their own manifests, or the outdated shared entries would take effect again.
        """
        with self.publishing:
            if removed := dict.fromkeys(filter(self.has_entry, names), REMOVED):
                self._record(removed)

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
                with open_listed_file(self._files, info.path) as file:
                    info.whole_file().check_size(file.size())
                shared = self._shared[number] = SharedFile(size)
            elif shared.size != size:
                raise CorruptData(f"{info.path}: two manifests disagree on its size")
            shared.add_part(shard_id, info)
        return FilePart(shared, self.pool.acquire(info), info)

    def close_part(self, part: FilePart) -> None:
        """Give up the object of a part. Its shard uses the file until `release_part`."""
        self.pool.release(part.info.path)

    def reopen_part(self, info: FileInfo) -> FilePart:
        """Return a new object for a part that was closed, but not released."""
        number, _ = info.part_of or (0, 0)
        return FilePart(self._shared[number], self.pool.acquire(info), info)

    def release_part(self, info: FileInfo) -> list[str]:
        """Release a closed part of a shared file. Return the paths to delete: the file's if this was its last part."""
        number, _ = info.part_of or (0, 0)
        with self._lock:
            shared = self._shared[number]
            shared.live_bytes -= info.bytes
            self._shrunk[shared] = None
            shared.users -= 1
            if shared.users:
                return []
            del self._shared[number]
            del self._shrunk[shared]
        self.pool.forget(info.path)
        return [info.path]

    def take_shrunk(self) -> list[SharedFile]:
        """Return the files in use that have lost a part since the last call."""
        with self._lock:
            shrunk, self._shrunk = self._shrunk, {}
        return list(shrunk)

    def hasten_rewrites(self) -> None:
        """Let compaction rewrite each of the present files as soon as it has a dead part."""
        with self._lock:
            for shared in self._shared.values():
                shared.rewrite_from_ms = -math.inf
                if shared.has_dead_parts:  # its shards may be packed since the start
                    self._shrunk[shared] = None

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
        self.pool.close()
