"""Moves the devices of a chunk file to another database, by replacing the end of the file, which has their names."""

from __future__ import annotations

from collections.abc import Hashable

import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.errors import CorruptData, check
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.runtime.world import File, FileSystem
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.directory import DeviceDirectory, GroupDevices, encode_directory
from iotdb_cluster.storage.chunk.file_names import encode_names
from iotdb_cluster.storage.chunk.index import encode_file_end
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.disk.durable import open_file
from iotdb_cluster.storage.types import FileInfo


class DeviceRenamer:
    """Replaces the path of a database in files of the latest version. The order of devices and all pages stay."""

    def __init__(self, files: FileSystem, old_path: str, new_path: str) -> None:
        self._files = files
        self._old_path = old_path
        self._new_path = new_path
        self._last_names: tuple[Hashable, tuple[bytes, bytes]] = (None, (b"", b""))  # most files have the same

    def can_rename(self, file: ChunkFile) -> bool:
        return self._old_path == self._new_path or not file.is_outdated()

    def rename(self, file: ChunkFile) -> FileInfo:
        """Change a file in place, without a sync, and return its new manifest entry. Its reader becomes invalid.

        Raises CorruptData if the file does not match its old checksum, because the new one would hide that.
        """
        info, index = file.info, file.index
        if self._old_path == self._new_path:
            return info
        check(self.can_rename(file), "%s has an earlier version", info.path)
        directory, description = self._directory(file)
        kept_bytes = index.directory[0]
        with open_file(self._files, info.path) as opened:
            kept_crc = _checksum(opened, 0, kept_bytes, 0)
            if _checksum(opened, kept_bytes, info.bytes, kept_crc) != info.crc32c:
                raise CorruptData(f"{info.path}: does not match its checksum")
            records = index.multi_device_groups
            parts = [
                layout.INDEX.pack(0, 0, 0),  # no row groups
                layout.DIRECTORY.pack(len(records), kept_bytes, len(directory), crc32c(directory)),
                *(layout.MULTI_DEVICE_RECORD.pack(*record) for record in records),
                description,
            ]
            end = directory + encode_file_end(b"".join(parts), kept_bytes + len(directory), index.version)
            opened.truncate(kept_bytes)
            opened.write(kept_bytes, end)
        return info._replace(bytes=kept_bytes + len(end), crc32c=crc32c(end, kept_crc))

    def _renamed(self, name: str) -> str:
        if not name.startswith(self._old_path):
            raise CorruptData(f"a file of {self._old_path} has the device {name}")
        return self._new_path + name[len(self._old_path) :]

    def _directory(self, file: ChunkFile) -> tuple[bytes, bytes]:
        """Return the new device directory, and the part of the index that describes its blocks."""
        directory = file.directory()
        groups = [GroupDevices(directory.names, entries, directory) for entries in directory.index.groups]
        devices = np.concatenate([group.devices for group in groups])
        counts = np.concatenate([np.diff(group.starts) for group in groups])
        names = self._encoded_names(directory)
        return encode_directory(names, devices, counts, [group.device_count for group in groups])

    def _encoded_names(self, directory: DeviceDirectory) -> tuple[bytes, bytes]:
        key = directory.index.names.digest
        last_key, encoded = self._last_names
        if key != last_key:
            encoded = encode_names(list(map(self._renamed, directory.names.names)))
            self._last_names = key, encoded
        return encoded


def _checksum(file: File, begin: int, end: int, crc: int) -> int:
    """Continue a CRC32C over a range of a file."""
    for offset in interruptible(range(begin, end, MIB)):
        crc = crc32c(file.read(offset, min(MIB, end - offset)), crc)
    return crc
