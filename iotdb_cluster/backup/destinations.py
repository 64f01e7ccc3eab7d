"""Refuses to write a backup where it would be deleted or lost together with a node's data."""

from __future__ import annotations

import posixpath

from iotdb_cluster.backup.repository.stores import is_shared
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.runtime.local_paths import real_path
from iotdb_cluster.runtime.outside_calls import call_outside

# A directory that has all paths of one of these sets belongs to a node on this machine, of any cluster.
_SIGNATURES = (
    ("incarnation",),  # an entry of `data_dirs`
    ("identity", "end"),  # `wal_dir`
    ("lock", "starts"),  # `system_dir`
    ("data/incarnation", "system/lock"),  # the default parent of those three
    ("cluster.json", "node1"),  # the `--data` of `iotdb start`
)


async def check_destination(node: NodeContext, location: str) -> None:
    """Raise CallerError if a repository is inside a node's data directory."""
    if is_shared(location):
        return
    if directory := await blocking(node.world, call_outside, location, _data_directory_around, node, location):
        raise CallerError(
            Status.ILLEGAL_PARAMETER,
            f"{location} is inside the data directory {directory}, and would be deleted with it: "
            "use a directory outside of it, preferably on another disk, and move any earlier backups there",
        )


def _data_directory_around(node: NodeContext, location: str) -> str:
    files, settings = node.world.files, node.settings
    own = {real_path(files, path) for path in (settings.system_path, settings.wal_path, *settings.data_paths)}
    directory = real_path(files, location)
    while directory.strip("/"):
        if directory in own or any(all(files.exists(f"{directory}/{name}") for name in names) for names in _SIGNATURES):
            return directory
        directory = posixpath.dirname(directory)
    return ""
