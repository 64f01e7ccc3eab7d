"""Checks that the parts of a device directory agree with each other."""

from __future__ import annotations

from hashlib import sha256
from itertools import pairwise

import numpy as np

from iotdb_cluster.storage.chunk.directory import DeviceDirectory, GroupDevices
from iotdb_cluster.storage.chunk.index import FileIndex


def check_directory(directory: DeviceDirectory, file_index: FileIndex) -> None:
    """Decode every block of a directory. Raises CorruptData if a lookup could give a wrong result."""
    index, reader, names = directory.index, directory.reader, directory.names
    if file_index.directory_index is not None:
        offset, length, crc = file_index.directory
        names_bytes = sum(index.names.table[:2])  # the table of the names follows them
        data = reader.pages.read(offset, length, crc, "the device directory")
        if sha256(data[:names_bytes]).digest() != index.names.digest:
            raise reader.corruption("has names that do not match their digest")
    is_sorted = all(earlier < later for earlier, later in pairwise(names.names))
    if not is_sorted or any(names.find(name) != number for number, name in enumerate(names.names)):
        raise reader.corruption("has names that are out of order")
    keys = []
    for number, entries in enumerate(index.groups):
        group = GroupDevices(names, entries, directory)
        is_ascending = (np.diff(group.devices) > 0).all() and (np.diff(group.starts) > 0).all()
        if not is_ascending or (group.devices[0], group.devices[-1]) != group.device_bounds:
            raise reader.corruption(f"has devices or rows of group {number} that are out of order")
        keys.append(group.devices * len(index.groups) + number)
    by_device = np.sort(np.concatenate(keys))
    if len(np.unique(by_device // len(index.groups))) != len(names):
        raise reader.corruption("lists a device that no group has")
    stored = index.by_device.part(reader, 0, index.by_device.length)
    if len(stored) and not np.array_equal(stored, by_device):
        raise reader.corruption("assigns devices to the wrong groups")
