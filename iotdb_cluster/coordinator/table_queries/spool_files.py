"""Temporary files for rows that wait to be stored, and the node's limits on their size."""

from __future__ import annotations

import threading
from itertools import count

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.runtime.world import File, Pool

SPOOL_PREFIX = "row-spool-"
SPOOL_KEY = "max_spool_size_mb"
NODE_SPOOLS = 4  # all spools of a node together may be this many times the limit of one


def _no_space(reason: str) -> CallerError:
    return CallerError(Status.WRITE_PROCESS_REJECT, f"{reason}. No row was stored")


class SpoolDirectory:
    """Creates the temporary files in the node's system directory, and accounts for their size. It is thread-safe."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._lock = threading.Lock()
        self._numbers = count(1)
        self.used_bytes = 0

    def create(self) -> File:
        """Return an empty file without a name, which the system frees when it is closed or the process ends."""
        files, directory = self._node.world.files, self._node.settings.system_path
        with self._lock:
            if (number := next(self._numbers)) == 1:  # a crash between the next two calls leaves an empty file
                for name in files.list(directory):
                    if name.startswith(SPOOL_PREFIX):
                        files.remove(f"{directory}/{name}")
        file = files.open(path := f"{directory}/{SPOOL_PREFIX}{number}", create=True)
        try:
            files.remove(path)
        except OSError:
            file.close()
            raise
        return file

    def reserve(self, size: int) -> None:
        """Account for more bytes. Raises CallerError at the node's limit, or if the disk is too full."""
        settings = self._node.settings
        free_bytes = self._node.world.files.free_bytes(settings.system_path) - size
        with self._lock:
            used_bytes = self.used_bytes + size
            if used_bytes > NODE_SPOOLS * settings.spool_bytes_max:
                limit = f"{NODE_SPOOLS * settings.spool_bytes_max // MIB} MiB"
                raise _no_space(
                    f"the uncommitted rows on this node would take more than {limit} of disk space: try again when "
                    f"other loads have ended, or raise {SPOOL_KEY}"
                )
            if free_bytes - settings.disk_free_min_bytes < used_bytes:  # storing the rows needs space too
                raise _no_space(
                    "the node's disk has too little free space for the uncommitted rows: free some, or load the rows "
                    "in smaller parts"
                )
            self.used_bytes = used_bytes

    def release(self, size: int) -> None:
        with self._lock:
            self.used_bytes -= size

    def close_later(self, file: SpoolFile) -> None:
        """Close a file on a worker, because freeing its blocks can take seconds."""
        if file.is_open:
            self._node.tasks.start(self._node.world.workers.run(file.close, pool=Pool.SHORT), "spools")


class SpoolFile:
    """A temporary file that is created by its first `append`. Its methods block, and raise CallerError."""

    def __init__(self, directory: SpoolDirectory) -> None:
        self._directory = directory
        self._file: File | None = None
        self._reserved_bytes = 0
        self.end = 0  # where the next data goes; lowering it discards data

    @property
    def is_open(self) -> bool:
        return self._file is not None

    def append(self, data: bytes) -> int:
        """Write data at the end, and return its offset."""
        offset = self.end
        try:
            if self._file is None:
                self._file = self._directory.create()
            if (growth := offset + len(data) - self._reserved_bytes) > 0:
                self._directory.reserve(growth)
                self._reserved_bytes += growth
            self._file.write(offset, data)
        except OSError as error:
            raise _no_space(f"the node cannot write a temporary file ({error.strerror}): check its disk") from None
        self.end += len(data)
        return offset

    def read(self, offset: int, length: int) -> bytes:
        try:
            return b"" if self._file is None else self._file.read(offset, length)
        except OSError as error:
            text = f"the node cannot read a temporary file ({error.strerror}): check its disk"
            raise CallerError(Status.WRITE_PROCESS_REJECT, text) from None

    def close(self) -> None:
        file, self._file = self._file, None
        try:
            if file is not None:
                file.close()
        finally:
            self._directory.release(self._reserved_bytes)
            self._reserved_bytes = self.end = 0
