"""The staging directory that holds a replica's restored shards until its log installs them.

A shard's directory gets its final name only when it is complete and durable, and never changes afterwards.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.disk.durable import disk_faults, make_directory, replace_atomically
from iotdb_cluster.storage.disk.filenames import MANIFEST, MANIFEST_NEW

_COMPLETE_NAME = re.compile(r"([0-9]+)\.(-?[0-9]+)\.([0-9]+)\.([0-9]+)\.([0-9]+)")


class RestoredCopy(NamedTuple):
    """Identifies the files that a restore offers for a shard under one epoch of its slot. `token` is random."""

    database_id: int
    shard_key: int
    slot: int
    epoch: int
    token: int

    @property
    def name(self) -> str:
        return ".".join(map(str, self))


class RestoreStage:
    """The restored shards of one replica that are not installed yet. Methods block, and raise SystemFault."""

    def __init__(self, files: FileSystem, directory: str) -> None:
        self.directory = directory
        self._files = files

    def find(self, copy: RestoredCopy) -> str | None:
        """Return the directory of a complete copy, or None. May also be called on the event loop."""
        path = f"{self.directory}/{copy.name}"
        with disk_faults(path):
            return path if self._files.exists(path) else None

    def begin(self, name: str) -> str:
        """Create a directory for incoming files, and return its path."""
        make_directory(self._files, f"{self.directory}/{name}")
        return f"{self.directory}/{name}"

    def finish(self, incoming: str, copy: RestoredCopy, manifest: bytes) -> None:
        """Make a directory with verified and synced files a complete copy. That becomes durable with `sync`."""
        replace_atomically(self._files, f"{incoming}/{MANIFEST}", f"{incoming}/{MANIFEST_NEW}", manifest)
        with disk_faults(incoming):
            self._files.rename(incoming, f"{self.directory}/{copy.name}")

    def sync(self) -> None:
        with disk_faults(self.directory):
            self._files.sync_directory(self.directory)

    def contents(self) -> dict[str, RestoredCopy | None]:
        """Return the name of each directory with its copy, or with None if it is incomplete."""
        with disk_faults(self.directory):
            names = self._files.list(self.directory) if self._files.exists(self.directory) else []
        matches = {name: _COMPLETE_NAME.fullmatch(name) for name in names}
        return {name: RestoredCopy(*map(int, match.groups())) if match else None for name, match in matches.items()}

    def remove(self, name: str) -> None:
        path = f"{self.directory}/{name}"
        with disk_faults(path):
            if self._files.exists(path):
                self._files.remove_tree(path)
