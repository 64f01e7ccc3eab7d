"""The staging directory that holds the shards of a slot move until the target group owns the slots.

It contains `note`, with the caller's metadata, and a directory for each shard, named as at the source. Once it is
complete it also contains `whole`, which lists the shards and the checksum of the source's manifests.
"""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Callable, Container, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import pack, unpack
from iotdb_cluster.runtime.world import FileSystem, file_checksum, read_file
from iotdb_cluster.storage.disk.durable import disk_faults, make_directory, open_file, replace_atomically
from iotdb_cluster.storage.disk.filenames import MANIFEST, MANIFEST_NEW, parse_shard_name
from iotdb_cluster.storage.disk.manifest import Manifest, manifest_bytes
from iotdb_cluster.storage.types import FileInfo, ShardId

NOTE = "note"
COMPLETE_MARKER = "whole"


class StagedShard(NamedTuple):
    """A moving shard's directory name, its final manifest at the source, and the epoch that its slot will get.

    The new manifest records `before_move`, by which backups recognize the shard.
    """

    name: str
    manifest: bytes
    epoch: int


def checksum_of(shards: Sequence[StagedShard]) -> int:
    """Return a 63-bit checksum of the shards' names, epochs and manifests that does not depend on their order."""
    digest = hashlib.sha256()
    for shard in sorted(shards):
        digest.update(f"{shard.name} {shard.epoch} {len(shard.manifest)}\n".encode())
        digest.update(shard.manifest)
    return int.from_bytes(digest.digest()[:8], "big") >> 1


class MoveStage:
    """The staged files of one slot move.

    Call the methods on a worker, one at a time. They raise SystemFault if the disk fails.
    """

    def __init__(self, files: FileSystem, directory: str) -> None:
        self.directory = directory
        self._files = files

    def begin(self, note: Any) -> None:
        """Create the staging directory with a JSON-serializable note. Keep any files, but mark it incomplete."""
        make_directory(self._files, self.directory)
        self._mark_incomplete()
        path = f"{self.directory}/{NOTE}"
        replace_atomically(self._files, path, f"{path}.new", pack(note))

    def _mark_incomplete(self) -> None:
        marker = f"{self.directory}/{COMPLETE_MARKER}"
        with disk_faults(marker):
            if self._files.exists(marker):
                self._files.remove(marker)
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

    def shard_directory(self, name: str) -> str:
        """Return the staging path of the shard whose directory is called `name` at the source."""
        return f"{self.directory}/{name}"

    def make_shard_directory(self, name: str) -> str:
        """Create a shard's staging directory and return its path. It becomes durable in `finish`.

        This marks the stage as incomplete, because files may change again.
        """
        self._mark_incomplete()
        path = self.shard_directory(name)
        with disk_faults(path):
            if not self._files.exists(path):
                self._files.make_directories(path)
        return path

    def has_file(self, name: str, file: FileInfo) -> bool:
        """Return whether a shard's file is already staged, with the same size and checksum as at the source.

        If so, its content is synced, but not its directory entry.
        """
        path = f"{self.shard_directory(name)}/{file.name}"
        with disk_faults(path):
            if not self._files.exists(path):
                return False
        with open_file(self._files, path) as staged:
            is_intact = staged.size() == file.bytes and file_checksum(staged) == file.crc32c
            if is_intact:
                staged.sync()
        return is_intact

    def prepare_finish(
        self, shards: Sequence[StagedShard], durable: Container[tuple[str, str]] = ()
    ) -> list[Callable[[], None]]:
        """Return a job for each shard that durably writes its final manifest. The jobs may run concurrently.

        Files that the manifests do not list are removed. `durable` has the (shard name, file name) of files whose
        content needs no sync. A job raises CorruptData if a file has the wrong size, and SystemFault if it is missing.
        """
        keep = {shard.name for shard in shards}
        self._mark_incomplete()
        with disk_faults(self.directory):
            for name in self._files.list(self.directory):
                if name not in keep and name != NOTE:
                    self._remove(f"{self.directory}/{name}")
        return [partial(self._finish_shard, shard, durable) for shard in shards]

    def finish(self, shards: Sequence[StagedShard]) -> int:
        """Durably mark the stage as complete, after all jobs of `prepare_finish`. Return the manifests' checksum."""
        checksum = checksum_of(shards)
        path = f"{self.directory}/{COMPLETE_MARKER}"
        head = {"checksum": checksum, "units": sorted({shard.name for shard in shards})}
        with disk_faults(self.directory):
            self._files.sync_directory(self.directory)
        replace_atomically(self._files, path, f"{path}.new", pack(head))
        return checksum

    def _finish_shard(self, shard: StagedShard, durable: Container[tuple[str, str]]) -> None:
        path = self.make_shard_directory(shard.name)
        if parse_shard_name(shard.name) is None:
            raise CorruptData(f"{path}: not the name of a shard")
        state = Manifest.read(path, shard.manifest)
        for info in state.files.values():
            with open_file(self._files, info.path) as file:
                info.check_size(file.size())
                if (shard.name, info.name) not in durable:
                    file.sync()
        # All of the shard's data was written in an earlier epoch.
        state = replace(state, opened=(shard.epoch, 0), flushed=(shard.epoch, 0), before_move=state.last_change)
        listed = {info.name for info in state.files.values()}
        with disk_faults(path):
            for name in self._files.list(path):
                if name not in listed:
                    self._remove(f"{path}/{name}")
        replace_atomically(self._files, f"{path}/{MANIFEST}", f"{path}/{MANIFEST_NEW}", manifest_bytes(state))

    def _remove(self, path: str) -> None:
        if parse_shard_name(posixpath.basename(path)) is not None:
            self._files.remove_tree(path)
        else:
            self._files.remove(path)

    def durable_checksum(self) -> int | None:
        """Return the checksum of a complete stage after making sure that it survives a power cut, or else None."""
        complete = self.completed()
        if complete is None:
            return None
        with disk_faults(self.directory):
            self._files.sync_directory(self.directory)  # its writer may have died right after renaming the marker
        return complete[0]

    def check_files(self) -> None:
        """Raise SystemFault if a complete stage has lost a manifest or a chunk file, or a part of one."""
        _, directories = self.completed() or (0, {})
        for directory in directories.values():
            with disk_faults(directory):
                manifest = read_file(self._files, f"{directory}/{MANIFEST}")
            for info in Manifest.read(directory, manifest).files.values():
                with open_file(self._files, info.path) as file:
                    info.check_size(file.size())

    def completed(self) -> tuple[int, dict[ShardId, str]] | None:
        """Return the checksum and the directory of each shard, or None if the stage is incomplete.

        This method may also be called on the event loop.
        """
        head = self._read(COMPLETE_MARKER)
        if head is None:
            return None
        directories: dict[ShardId, str] = {}
        for name in head["units"]:
            parsed = parse_shard_name(name)
            if parsed is not None:
                directories[parsed[0]] = f"{self.directory}/{name}"
        return int(head["checksum"]), directories

    def remove(self) -> None:
        """Delete the staging directory and its contents."""
        with disk_faults(self.directory):
            if self._files.exists(self.directory):
                self._files.remove_tree(self.directory)
