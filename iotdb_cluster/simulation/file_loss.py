"""Deletes, truncates or puts back an older version of one file or directory of a stopped node."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from enum import StrEnum
from typing import NamedTuple

from iotdb_cluster.simulation.disk_images import DiskImage

LOST_END_BYTES = 40  # more than the record that closes a manifest, so that the last change is lost too


class Damage(StrEnum):
    """What happens to a file or directory. Only files can be truncated."""

    DELETED = "deleted"
    OUTDATED = "outdated"
    EMPTIED = "emptied"
    HALVED = "halved"
    SHORTENED = "shortened"


class FileLoss(NamedTuple):
    """An accident to one file or directory."""

    path: str
    damage: Damage

    def applied_to(self, current: DiskImage, older: DiskImage) -> DiskImage:
        """Return the files that remain after the accident. An outdated file or directory is taken from `older`."""
        others = {path: data for path, data in current.items() if not _is_within(path, self.path)}
        if self.damage is Damage.DELETED:
            return others
        if self.damage is Damage.OUTDATED:
            return others | _part(older, self.path)
        size = len(current[self.path])
        sizes = {Damage.EMPTIED: 0, Damage.HALVED: size // 2, Damage.SHORTENED: max(0, size - LOST_END_BYTES)}
        return others | {self.path: current[self.path][: sizes[self.damage]]}


def possible_losses(current: DiskImage, older: DiskImage, root: str) -> Iterator[FileLoss]:
    """Yield each accident that would change a file or directory below `root`."""
    for path in sorted({parent for file in current for parent in _ancestors(file, root)}):
        yield FileLoss(path, Damage.DELETED)
        if _part(older, path) not in ({}, _part(current, path)):
            yield FileLoss(path, Damage.OUTDATED)
        if current.get(path):
            yield from (FileLoss(path, damage) for damage in (Damage.EMPTIED, Damage.HALVED, Damage.SHORTENED))


def _ancestors(path: str, root: str) -> Iterator[str]:
    """Yield a path and its parent directories, as far as they are below `root`."""
    while path.startswith(f"{root}/"):
        yield path
        path = posixpath.dirname(path)


def _is_within(path: str, directory: str) -> bool:
    return path == directory or path.startswith(f"{directory}/")


def _part(image: DiskImage, directory: str) -> DiskImage:
    return {path: data for path, data in image.items() if _is_within(path, directory)}
