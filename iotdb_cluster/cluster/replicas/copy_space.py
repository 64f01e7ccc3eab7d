"""Keeps the copies of files that a node receives out of its disk reserve; see docs/design/copies.md."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from typing import Any, cast

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.errors import NoRoom
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.common.wording import format_size
from iotdb_cluster.runtime.outside_calls import call_outside
from iotdb_cluster.runtime.world import File, FileSystem

BLOCK_BYTES = 4 * KIB  # file systems allocate whole blocks, which matters for many small files


def _allocated_bytes(size: int) -> int:
    return -(-size // BLOCK_BYTES) * BLOCK_BYTES


class CopySpace:
    """The disk space that a node's running copies have claimed and not yet written."""

    def __init__(self, node: int, files: FileSystem, settings: Settings) -> None:
        self._node = node
        self._files = files
        self._settings = settings
        self._claims: set[SpaceClaim] = set()
        self._claims_lock = threading.Lock()
        self._grant_lock = threading.Lock()  # held during disk calls, so the event loop never takes it

    def claim(self, directory: str = "") -> SpaceClaim:
        """Return an empty claim on the disk of a directory, by default the data directory. The caller must close it."""
        claim = SpaceClaim(self, directory or self._settings.data_paths[0])
        with self._claims_lock:
            self._claims.add(claim)
        return claim

    def claiming_files(self) -> FileSystem:
        """Return a file system whose writes claim their own space or raise NoRoom, for files of unknown size."""
        return cast(FileSystem, _ClaimingFiles(self._files, self))

    def forget(self, claim: SpaceClaim) -> None:
        with self._claims_lock:
            self._claims.discard(claim)

    def room_bytes(self, directory: str = "") -> int:
        """Return the free space above the reserve, including what is claimed. Blocks, and raises OSError."""
        free_bytes = self._files.free_bytes(directory or self._settings.data_paths[0])
        return max(0, free_bytes - self._settings.disk_free_min_bytes)

    def grant(self, claim: SpaceClaim, size: int) -> None:
        """Set a claim to `size` bytes if they fit beside the other claims, or raise NoRoom. Blocks."""
        device = call_outside(claim.directory, self._files.device, claim.directory)
        if device not in map(self._files.device, (self._settings.data_paths[0], self._settings.wal_path)):
            return  # a separate disk for backups has no reserve
        with self._grant_lock:
            claim.device = device
            claim.release()
            with self._claims_lock:
                claimed_bytes = sum(other.unwritten_bytes for other in self._claims if other.device == device)
            self.check(claim.directory, size, claimed_bytes)
            claim.unwritten_bytes = size

    def check(self, directory: str, size: int, claimed_bytes: int = 0) -> None:
        """Raise NoRoom unless `size` bytes fit above the reserve and `claimed_bytes`. Blocks."""
        if size and size + claimed_bytes > (room_bytes := self.room_bytes(directory)):
            others = f", and other copies need {format_size(claimed_bytes)}" if claimed_bytes else ""
            raise NoRoom(
                f"node {self._node} has no room for {format_size(size)} in {directory}: "
                f"{format_size(room_bytes)} are free above the disk reserve{others}"
            )


class SpaceClaim:
    """The disk space of one copy. Call `require` first, and then `check` before each write and `consume` after it."""

    def __init__(self, space: CopySpace, directory: str) -> None:
        self._space = space
        self._lock = threading.Lock()
        self.directory = directory
        self.device: int | None = None  # None unless the directory is known to be on a disk with a reserve
        self.unwritten_bytes = 0

    def require(self, sizes: Iterable[int]) -> None:
        """Claim the space for files of these sizes. Blocks, and raises NoRoom or OSError."""
        self._space.grant(self, sum(map(_allocated_bytes, sizes)))

    def check(self, size: int) -> None:
        """Raise NoRoom if a write would use the reserve, because inserts or other programs took the space. Blocks."""
        if self.device is not None:
            self._space.check(self.directory, _allocated_bytes(size))

    def consume(self, size: int) -> None:
        """Record that `size` bytes were written, which the disk's free space now reflects."""
        with self._lock:
            self.unwritten_bytes = max(0, self.unwritten_bytes - size)

    def release(self) -> None:
        """Leave the unwritten space to other copies, until the next `require`."""
        with self._lock:
            self.unwritten_bytes = 0

    def close(self) -> None:
        self._space.forget(self)


@dataclass(frozen=True)
class _ClaimingFiles:
    _files: FileSystem
    _space: CopySpace

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)

    def open(self, path: str, *, create: bool = False) -> File:
        file = self._files.open(path, create=create)
        return cast(File, _ClaimingFile(file, self._space)) if create else file


@dataclass(frozen=True)
class _ClaimingFile:
    _file: File
    _space: CopySpace

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def write(self, offset: int, data: bytes | memoryview) -> None:
        with closing(self._space.claim()) as claim:
            claim.require([len(data)])
            self._file.write(offset, data)
