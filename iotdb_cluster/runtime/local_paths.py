"""What only a real file system knows about a path. A simulated one has neither symbolic links nor inodes."""

from __future__ import annotations

import os
import posixpath

from iotdb_cluster.runtime.world import FileSystem, RealFileSystem


def real_path(files: FileSystem, path: str) -> str:
    """Return a path without symbolic links and `..`. It need not exist. Blocks."""
    return os.path.realpath(path) if isinstance(files, RealFileSystem) else posixpath.normpath(path)


def inode_of(files: FileSystem, path: str) -> int:
    """Return a number that a file keeps when it is renamed, but not when it is copied. Blocks, and raises OSError."""
    return os.stat(path).st_ino if isinstance(files, RealFileSystem) else 0
