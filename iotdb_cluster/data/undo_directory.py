"""The directory in which a node keeps the copies of all its replicas; see docs/design/undo.md. Its methods block."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing

from iotdb_cluster.common.errors import SystemFault
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.data.undo_files import copy_name, needed_files, write_copy
from iotdb_cluster.data.undo_queue import QueuedCopy
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage import FileInfo
from iotdb_cluster.storage.disk.durable import disk_faults, make_directory, open_file

logger = logging.getLogger(__name__)

TEMPORARY = ".tmp"
PIECE_BYTES = MIB  # of a file that cannot be linked, or that moves to another node


def undo_of(name: str) -> int:
    """Return the id of the record to which a file belongs, or 0 for a foreign file."""
    prefix = name.partition(".")[0]
    return int(prefix) if prefix.isascii() and prefix.isdigit() else 0


class UndoDirectory:
    """Adds and removes copies. `has_room(size)` returns whether that many further bytes may be used."""

    def __init__(self, files: FileSystem, path: str, has_room: Callable[[int], bool]) -> None:
        self._files = files
        self._path = path
        self._has_room = has_room

    def load(self) -> dict[str, int]:
        """Remove what a crash has left incomplete, and return the size of each file. Raises SystemFault."""
        with disk_faults(self._path):
            names = sorted(filter(undo_of, self._files.list(self._path))) if self._files.exists(self._path) else []
        self.remove(name for name in names if name.endswith(TEMPORARY))
        return {name: self._size_of(name) for name in names if not name.endswith(TEMPORARY)}

    def _size_of(self, name: str) -> int:
        with open_file(self._files, f"{self._path}/{name}") as file:
            return file.size()

    def add(self, copies: Sequence[QueuedCopy], exists: Callable[[str], bool]) -> dict[str, int]:
        """Store copies durably, and return the sizes of the new files. A copy that fails is logged and left out.

        A copy gets its name only after the files that it refers to are durable.
        """
        sizes: dict[str, int] = {}
        written: dict[str, int] = {}
        try:
            make_directory(self._files, self._path)
            for key, old in copies:
                name = copy_name(key)
                try:
                    for info, link in needed_files(key.undo, old).items():
                        if not exists(link) and link not in sizes:
                            self._link(info, link)
                            sizes[link] = info.whole_bytes
                    written[name] = write_copy(self._files, f"{self._path}/{name}{TEMPORARY}", key.undo, old)
                except SystemFault as error:
                    logger.error("this node cannot keep the copy %s for UNDO: %s", name, error)
                    self.remove([name + TEMPORARY])
            with disk_faults(self._path):
                if sizes:
                    self._files.sync_directory(self._path)
                for name, size in written.items():
                    self._files.rename(f"{self._path}/{name}{TEMPORARY}", f"{self._path}/{name}")
                    sizes[name] = size
                self._files.sync_directory(self._path)
        except SystemFault as error:
            logger.error("this node cannot keep what a statement has removed for UNDO: %s", error)
            sizes |= {name + TEMPORARY: size for name, size in written.items() if name not in sizes}
        return sizes

    def _link(self, info: FileInfo, name: str) -> None:
        try:
            self._files.link(info.path, f"{self._path}/{name}")
        except OSError as error:
            if not self._has_room(info.whole_bytes):
                raise SystemFault(f"{info.path} cannot be linked ({error}), and a copy would not fit") from None
            try:
                with open_file(self._files, info.path) as file:
                    for offset in range(0, info.whole_bytes, PIECE_BYTES):
                        self.write_piece(name, offset, file.read(offset, PIECE_BYTES))
                self.publish(name)
            finally:
                self.remove([name + TEMPORARY])

    def read_piece(self, name: str, offset: int) -> bytes:
        with open_file(self._files, f"{self._path}/{name}") as file:
            return file.read(offset, PIECE_BYTES)

    def write_piece(self, name: str, offset: int, data: bytes | memoryview) -> None:
        """Write a part of a file, which keeps a temporary name until `publish`. Raises SystemFault."""
        if not offset:
            make_directory(self._files, self._path)
        path = f"{self._path}/{name}{TEMPORARY}"
        with disk_faults(path), closing(self._files.open(path, create=True)) as file:
            file.write(offset, data)

    def publish(self, name: str) -> None:
        path = f"{self._path}/{name}"
        with open_file(self._files, path + TEMPORARY) as file:
            file.sync()
        with disk_faults(path):
            self._files.rename(path + TEMPORARY, path)
            self._files.sync_directory(self._path)

    def remove(self, names: Iterable[str]) -> None:
        """Remove files that may exist. Those that a power cut brings back are removed again. Raises SystemFault."""
        for path in (f"{self._path}/{name}" for name in names):
            with disk_faults(path):
                if self._files.exists(path):
                    self._files.remove(path)
