"""Deletes, truncates or puts back an older version of one file or directory of a stopped node."""

from __future__ import annotations

import posixpath
import random
from collections.abc import Iterator
from enum import StrEnum
from typing import NamedTuple

from iotdb_cluster.simulation.disk_images import DiskImage

LOST_END_BYTES = 40  # more than the record that closes a manifest, so that the last change is lost too
# Chunk files are the most numerous, but their loss is the easiest to notice. A lost checkpoint ends a node's run.
LOSS_WEIGHTS = {"manifest": 12, "directory": 8, "chunk file": 4, "checkpoint": 1}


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


def draw_loss(rng: random.Random, current: DiskImage, older: DiskImage, root: str) -> FileLoss | None:
    """Return a random accident to a file or directory of the data groups in `root`, or None if they have no files."""
    by_kind: dict[str, list[FileLoss]] = {}
    for loss in possible_losses(current, older, root):
        if "/group-" in loss.path:
            by_kind.setdefault(_kind(loss.path, current), []).append(loss)
    if not by_kind:
        return None
    (kind,) = rng.choices(list(by_kind), [LOSS_WEIGHTS[kind] for kind in by_kind])
    return rng.choice(by_kind[kind])


def _kind(path: str, current: DiskImage) -> str:
    if "/units" not in path:
        return "checkpoint"
    if path not in current:
        return "directory"
    return "chunk file" if path.endswith(".chunk") else "manifest"


def _ancestors(path: str, root: str) -> Iterator[str]:
    """Yield a path and its parent directories, as far as they are below `root`."""
    while path.startswith(f"{root}/"):
        yield path
        path = posixpath.dirname(path)


def _is_within(path: str, directory: str) -> bool:
    return path == directory or path.startswith(f"{directory}/")


def _part(image: DiskImage, directory: str) -> DiskImage:
    return {path: data for path, data in image.items() if _is_within(path, directory)}
