"""Creates files that give no wider access to their content than its source does."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

OWNER_ONLY = 0o600
_SHARED = 0o066  # reading and writing by the group and by others
_ACCESS_LIST = "system.posix_acl_access"


def open_private(path: str | Path, flags: int) -> int:
    """Open a file without following a link, and create it for its owner only. This is an `opener` for `open`."""
    return os.open(path, flags | os.O_NOFOLLOW, OWNER_ONLY)


def open_derived(path: Path, source: Path | None, *, append: bool = False) -> int:
    """Return a descriptor for writing a file with content of `source`, which is None for a pipe. Raises OSError.

    The file gets the source's mode if that means the same for both, and is otherwise for its owner only.
    """
    if not append:
        path.unlink(missing_ok=True)  # someone may have opened the old file while its mode allowed that
    descriptor = open_private(path, os.O_WRONLY | os.O_CREAT | (os.O_APPEND if append else os.O_EXCL))
    try:
        shared = source.stat().st_mode & _SHARED if source is not None and _has_same_readers(path, source) else 0
        status = os.fstat(descriptor)
        is_own = status.st_uid == os.geteuid()
        if append and not is_own and (source is None or status.st_uid != source.stat().st_uid):
            raise PermissionError(errno.EACCES, "the file belongs to another user: remove it", str(path))
        if is_own and status.st_mode & _SHARED != shared:  # with FAT or SMB, the mount may set the owner and the mode
            os.fchmod(descriptor, OWNER_ONLY | shared)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def make_private(path: Path) -> None:
    """Create a file for its owner only, or restrict an existing one. Raises OSError. A device stays as it is."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, OWNER_ONLY)
    try:
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            os.fchmod(descriptor, OWNER_ONLY)
    finally:
        os.close(descriptor)


def _has_same_readers(path: Path, source: Path) -> bool:
    """Return whether equal modes would admit the same users: the folder and the group also decide that."""
    return (
        source.exists()
        and source.resolve().parent == path.resolve().parent
        and source.stat().st_gid == path.stat().st_gid
        and not (_has_access_list(source) or _has_access_list(path))
    )


def _has_access_list(path: Path) -> bool:
    try:
        return _ACCESS_LIST in os.listxattr(path)
    except OSError as error:
        return error.errno != errno.ENOTSUP
