"""The staging directory that holds the shards of a slot move until the target group owns the slots.

It contains `note`, with the caller's metadata, and a directory for each shard, named as at the source. Once it is
complete it also contains `whole`, which lists the shards and the checksum of the source's manifests.
"""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Container, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import pack, unpack
from iotdb_cluster.runtime.world import FileSystem, file_checksum, read_file
from iotdb_cluster.storage.durable import disk_faults, make_directory, open_file, replace_atomically
from iotdb_cluster.storage.filenames import MANIFEST, MANIFEST_NEW, parse_unit_name
from iotdb_cluster.storage.manifest import Manifest, manifest_bytes
from iotdb_cluster.storage.types import FileInfo, UnitId

NOTE = "note"
WHOLE = "whole"


class StagedUnit(NamedTuple):
    """A moving shard's directory name, its final manifest at the source, and the epoch that its slot will get."""

    name: str
    manifest: bytes
    epoch: int


def checksum_of(units: Sequence[StagedUnit]) -> int:
    """Return a 63-bit checksum of the shards' names, epochs and manifests that does not depend on their order."""
    found = hashlib.sha256()
    for unit in sorted(units):
        found.update(f"{unit.name} {unit.epoch} {len(unit.manifest)}\n".encode())
        found.update(unit.manifest)
    return int.from_bytes(found.digest()[:8], "big") >> 1


class Stage:
    """The staged files of one slot move.

    Call the methods on a worker, one at a time. They raise SystemFault if the disk fails.
    """

    def __init__(self, files: FileSystem, directory: str) -> None:
        self.directory = directory
        self._files = files

    def begin(self, note: Any) -> None:
        """Create the staging directory with a JSON-serializable note. Keep any files, but mark it incomplete."""
        make_directory(self._files, self.directory)
        self._unmark()
        path = f"{self.directory}/{NOTE}"
        replace_atomically(self._files, path, f"{path}.new", pack(note))

    def _unmark(self) -> None:
        whole = f"{self.directory}/{WHOLE}"
        with disk_faults(whole):
            if self._files.exists(whole):
                self._files.remove(whole)
                self._files.sync_directory(self.directory)

    def note(self) -> Any:
        """Return the note passed to `begin`, or None if it was never written."""
        return self._read(NOTE)

    def _read(self, name: str) -> Any:
        """Return the decoded content of a metadata file in the staging directory, or None if it is missing."""
        path = f"{self.directory}/{name}"
        with disk_faults(path):
            data = read_file(self._files, path) if self._files.exists(path) else None
        try:
            return None if data is None else unpack(data)[0]
        except ValueError as error:
            raise CorruptData(f"{path}: {error}") from None

    def unit_directory(self, name: str) -> str:
        """Return the staging path of the shard whose directory is called `name` at the source."""
        return f"{self.directory}/{name}"

    def make_unit(self, name: str) -> str:
        """Create a shard's staging directory and return its path. It becomes durable in `finish`.

        This marks the stage as incomplete, because files may change again.
        """
        self._unmark()
        path = self.unit_directory(name)
        with disk_faults(path):
            if not self._files.exists(path):
                self._files.make_directories(path)
        return path

    def holds(self, name: str, file: FileInfo) -> bool:
        """Return whether a shard's file is already staged, with the same size and checksum as at the source.

        If so, its content is synced, but not its directory entry.
        """
        path = f"{self.unit_directory(name)}/{file.name}"
        with disk_faults(path):
            if not self._files.exists(path):
                return False
        with open_file(self._files, path) as found:
            whole = found.size() == file.bytes and file_checksum(found) == file.crc32c
            if whole:
                found.sync()
        return whole

    def finish(self, units: Sequence[StagedUnit], durable: Container[tuple[str, str]] = ()) -> int:
        """Write the final manifests, durably mark the stage as complete, and return the manifests' checksum.

        Files that the manifests do not list are removed. `durable` has the (shard name, file name) of files whose
        content needs no sync. Raises CorruptData if a file has the wrong size, and SystemFault if it is missing.
        """
        checksum = checksum_of(units)
        keep = {unit.name for unit in units}
        self._unmark()
        with disk_faults(self.directory):
            for name in self._files.list(self.directory):
                if name not in keep and name != NOTE:
                    self._remove(f"{self.directory}/{name}")
        for unit in units:
            self._finish_unit(unit, durable)
        path = f"{self.directory}/{WHOLE}"
        head = {"checksum": checksum, "units": sorted(keep)}
        with disk_faults(self.directory):
            self._files.sync_directory(self.directory)
        replace_atomically(self._files, path, f"{path}.new", pack(head))
        return checksum

    def _finish_unit(self, unit: StagedUnit, durable: Container[tuple[str, str]]) -> None:
        path = self.make_unit(unit.name)
        if parse_unit_name(unit.name) is None:
            raise CorruptData(f"{path}: not the name of a shard")
        state = Manifest.read(path, unit.manifest)
        for info in state.files.values():
            with open_file(self._files, info.path) as file:
                info.check_size(file.size())
                if (unit.name, info.name) not in durable:
                    file.sync()
        # All of the shard's data was written in an earlier epoch.
        state = replace(state, opened=(unit.epoch, 0), flushed=(unit.epoch, 0))
        named = {info.name for info in state.files.values()}
        with disk_faults(path):
            for name in self._files.list(path):
                if name not in named:
                    self._remove(f"{path}/{name}")
        replace_atomically(self._files, f"{path}/{MANIFEST}", f"{path}/{MANIFEST_NEW}", manifest_bytes(state))

    def _remove(self, path: str) -> None:
        if parse_unit_name(posixpath.basename(path)) is not None:
            self._files.remove_tree(path)
        else:
            self._files.remove(path)

    def whole(self) -> tuple[int, dict[UnitId, str]] | None:
        """Return the checksum and the directory of each shard, or None if the stage is incomplete.

        This method may also be called on the event loop.
        """
        head = self._read(WHOLE)
        if head is None:
            return None
        found: dict[UnitId, str] = {}
        for name in head["units"]:
            parsed = parse_unit_name(name)
            if parsed is not None:
                found[parsed[0]] = f"{self.directory}/{name}"
        return int(head["checksum"]), found

    def remove(self) -> None:
        """Delete the staging directory and its contents."""
        with disk_faults(self.directory):
            if self._files.exists(self.directory):
                self._files.remove_tree(self.directory)
