"""Room for the next start: a file in the log directory that is given up where the disk is full.

A start has to store its number, the process's identifier and ends of logs, while somebody else may have every block.
"""

from __future__ import annotations

import hashlib
import posixpath
from contextlib import closing
from typing import Final

from iotdb_cluster.runtime.world import FileSystem, disk_is_full

_NAME: Final = "room"
_PIECE_BYTES: Final = 1 << 16


def give_up_room(files: FileSystem, directory: str, size: int) -> None:
    """Delete the file where fewer than `size` bytes are free. Raises OSError."""
    path = posixpath.join(directory, _NAME)
    if files.exists(path) and files.free_bytes(directory) < size:
        files.remove(path)


def keep_room(files: FileSystem, directory: str, size: int) -> None:
    """Let the file have so many bytes, or most of what is left; a full disk is no failure. Raises OSError."""
    piece = hashlib.shake_128(_NAME.encode()).digest(_PIECE_BYTES)  # a file system would compress zeros
    with closing(files.open(posixpath.join(directory, _NAME), create=True)) as file:
        at = file.size()
        end = min(size, at + files.free_bytes(directory) * 3 // 4)
        try:
            while at < end:
                file.write(at, piece[: end - at])
                at += _PIECE_BYTES
            file.sync()
            files.sync_directory(directory)
        except OSError as error:
            if not disk_is_full(error):
                raise
