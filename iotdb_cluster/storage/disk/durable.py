"""File operations whose results survive a power failure.

An OSError becomes a SystemFault that names the path, because the caller cannot recover from it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.runtime.world import File, FileSystem, make_durable_directories, replace_file

BUFFER_BYTES = 1 << 20  # bytes gathered before a write


@contextmanager
def disk_faults(path: str) -> Iterator[None]:
    """Turn OSError into SystemFault naming the path."""
    try:
        yield
    except OSError as error:
        raise SystemFault(f"{path}: {error}") from error


@contextmanager
def open_file(files: FileSystem, path: str) -> Iterator[File]:
    """Open an existing file for the duration of a `with` block, converting OSError to SystemFault."""
    with disk_faults(path), closing(files.open(path)) as file:
        yield file


def read_fault(path: str, error: OSError) -> SystemFault:
    """Return the error for a failed read of a file that a manifest lists. A missing one is corrupt, not unavailable."""
    is_missing = isinstance(error, FileNotFoundError | NotADirectoryError)
    return CorruptData(f"{path}: is missing") if is_missing else SystemFault(f"{path}: {error}")


@contextmanager
def open_listed_file(files: FileSystem, path: str) -> Iterator[File]:
    """Open a file that a manifest lists for the duration of a `with` block. Raises the errors of `read_fault`."""
    try:
        with closing(files.open(path)) as file:
            yield file
    except OSError as error:
        raise read_fault(path, error) from error


class SyncedWriter:
    """Writes a new file sequentially. `close_synced` makes its content durable, but not its directory entry."""

    def __init__(self, files: FileSystem, path: str) -> None:
        self.path = path
        self.position = 0
        self._pending: list[bytes | memoryview] = []
        self._pending_bytes = 0
        with disk_faults(path):
            self._file: File = files.open(path, create=True)
            try:
                self._file.truncate(0)
            except OSError:
                self._file.close()
                raise

    def append(self, data: bytes | memoryview) -> None:
        self._pending.append(data)
        self._pending_bytes += len(data)
        self.position += len(data)
        if self._pending_bytes >= BUFFER_BYTES:
            self._write()

    def _write(self) -> None:
        start = self.position - self._pending_bytes
        with disk_faults(self.path):
            self._file.write(start, b"".join(self._pending))
        self._pending = []
        self._pending_bytes = 0

    def close_synced(self) -> None:
        self._write()
        with disk_faults(self.path):
            self._file.sync()
            self._file.close()

    def abandon(self) -> None:
        """Close the file without writing buffered data or syncing."""
        with disk_faults(self.path):
            self._file.close()


def append_and_sync(file: File, path: str, offset: int, data: bytes) -> None:
    """Write bytes at `offset`, the end of an open file, and sync it."""
    with disk_faults(path):
        file.write(offset, data)
        file.sync()


def replace_atomically(files: FileSystem, path: str, temporary: str, data: bytes) -> None:
    """Replace a file atomically and durably. A power failure leaves either the old or the new content."""
    with disk_faults(path):
        replace_file(files, path, data, temporary)


def make_directory(files: FileSystem, path: str) -> None:
    """Create a directory and any missing parents durably."""
    with disk_faults(path):
        make_durable_directories(files, path)
