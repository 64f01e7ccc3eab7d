"""Temporary files for large responses, within a share of the free disk space."""

from __future__ import annotations

import errno
import math
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Callable
from typing import IO

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.limits import WEB_SPOOL_BYTES_MAX, WEB_SPOOL_FILES_MAX

CLIENT_SHARE = 3 / 4  # the fraction of the bytes and files that one client may use
SCARCE_S = 10  # for this long after a refusal, stalled responses lose their files


class SpoolSpace:
    """Lets the files of a port use half of the space above the disk reserve. Any thread may call it."""

    def __init__(self, settings: Callable[[], Settings]) -> None:
        self._settings = settings
        self.directory = settings().system_path
        self._lock = threading.RLock()
        self._sizes: dict[SpoolFile, int] = {}
        self._refused_s = -math.inf

    @property
    def used_bytes(self) -> int:
        with self._lock:
            return sum(self._sizes.values())

    @property
    def is_scarce(self) -> bool:
        return time.monotonic() - self._refused_s < SCARCE_S

    def reserve(self, file: SpoolFile, size: int) -> None:
        """Let a file grow to `size` bytes, or raise OSError."""
        spare = shutil.disk_usage(self.directory).free - self._settings().disk_free_min_bytes
        with self._lock:
            capacity = min((spare + self.used_bytes) // 2, WEB_SPOOL_BYTES_MAX)
            sizes = self._sizes | {file: size}
            of_client = [used for other, used in sizes.items() if other.client == file.client]
            for files, share in ((list(sizes.values()), 1), (of_client, CLIENT_SHARE)):
                if sum(files) > share * capacity or len(files) > share * WEB_SPOOL_FILES_MAX:
                    self._refused_s = time.monotonic()
                    raise OSError(errno.EDQUOT, "responses have used their share above disk_free_min_bytes")
            self._sizes = sizes

    def release(self, file: SpoolFile) -> None:
        with self._lock:
            self._sizes.pop(file, None)


class SpoolFile:
    """An append-only file without a name, so a crash leaves nothing behind. Its methods block."""

    def __init__(self, space: SpoolSpace, client: str) -> None:
        self.client = client
        self._space = space
        self._lock = threading.Lock()  # a cancelled request closes the file while a worker may be using it
        self._file: IO[bytes] | None = None
        self._size = 0
        self._is_closed = False

    def append(self, data: bytes) -> int:
        """Write the data and return its position. After an OSError, earlier data can still be read."""
        with self._lock:
            if self._is_closed:
                raise OSError(errno.EBADF, "the response has ended")
            position = self._size
            self._space.reserve(self, position + len(data))
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0, dir=self._space.directory)  # noqa: SIM115
            if os.pwrite(self._file.fileno(), data, position) < len(data):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self._size += len(data)
            return position

    def read(self, position: int, size: int) -> bytes:
        with self._lock:
            data = b"" if self._file is None else os.pread(self._file.fileno(), size, position)
        if len(data) < size:
            raise OSError(errno.EIO, "the temporary file of a response is truncated")
        return data

    def close(self) -> None:
        with self._lock:
            file, self._file, self._is_closed = self._file, None, True
            self._space.release(self)
            if file is not None:
                file.close()
