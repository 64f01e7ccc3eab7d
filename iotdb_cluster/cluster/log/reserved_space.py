"""Reserves disk space for the next start, in a file in the log directory that is deleted if the disk is full.

A starting node must write its start number, its process id and the ends of its logs, even if another program has filled
the disk.
"""

from __future__ import annotations

import hashlib
import posixpath
from contextlib import closing
from typing import Final

from iotdb_cluster.runtime.world import FileSystem, disk_is_full

_NAME: Final = "room"
_PIECE_BYTES: Final = 1 << 16


def release_reserved_space(files: FileSystem, directory: str, size: int) -> None:
    """Delete the reserve file if fewer than `size` bytes are free. Raises OSError."""
    path = posixpath.join(directory, _NAME)
    if files.exists(path) and files.free_bytes(directory) < size:
        files.remove(path)


def reserve_space(files: FileSystem, directory: str, size: int) -> None:
    """Grow the reserve file to `size` bytes, using at most three quarters of the free space.

    Raises OSError, except for a full disk.
    """
    piece = hashlib.shake_128(_NAME.encode()).digest(_PIECE_BYTES)  # a file system would compress zeros
    with closing(files.open(posixpath.join(directory, _NAME), create=True)) as file:
        offset = file.size()
        end = min(size, offset + files.free_bytes(directory) * 3 // 4)
        try:
            while offset < end:
                file.write(offset, piece[: end - offset])
                offset += _PIECE_BYTES
            file.sync()
            files.sync_directory(directory)
        except OSError as error:
            if not disk_is_full(error):
                raise
