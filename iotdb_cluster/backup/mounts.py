"""Access to the directories of backups, which are often network mounts."""

from __future__ import annotations

import errno
from typing import Any, cast

from iotdb_cluster.runtime.world import FileSystem

_UNSUPPORTED = (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EBADF)


class _OptionalDirectorySync:
    def __init__(self, files: FileSystem) -> None:
        self._files = files

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)

    def sync_directory(self, path: str) -> None:
        try:
            self._files.sync_directory(path)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise


def backup_files(files: FileSystem) -> FileSystem:
    """Return `files` for use on a mount that may be unable to sync directories, as with some SMB clients.

    The durability of names is then up to the file server. Other errors of a sync are still raised.
    """
    return cast(FileSystem, _OptionalDirectorySync(files))
