"""Copies the files of a simulated disk, and puts such copies back, as an operator or a VM snapshot does."""

from __future__ import annotations

import posixpath
from typing import TypeAlias

from iotdb_cluster.runtime.world import make_durable_directories, replace_file
from iotdb_cluster.simulation.disk import SimulatedDisk

DiskImage: TypeAlias = dict[str, bytes]  # the contents of files by path


def take_image(disk: SimulatedDisk, directory: str = "/data") -> DiskImage:
    """Return the files below a directory as they are at this instant."""
    return {path: disk.peek(path, 0, size) for path, size in disk.files(directory)}


def put_back(disk: SimulatedDisk, image: DiskImage, directory: str = "/data") -> None:
    """Durably replace a directory of a stopped node with the image's files below it. An empty image wipes it."""
    disk.power_on()
    if disk.exists(directory):
        disk.remove_tree(directory)
        disk.sync_directory(posixpath.dirname(directory))
    for path, content in image.items():
        if path.startswith(f"{directory}/"):
            make_durable_directories(disk, posixpath.dirname(path))
            replace_file(disk, path, content, f"{path}.restoring")
