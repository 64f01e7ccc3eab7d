"""Damages the files of a simulated node: flips bits, or deletes, truncates or puts back a file or directory."""

from __future__ import annotations

import posixpath
import random
import struct
from collections.abc import Iterator
from enum import StrEnum
from typing import Final, NamedTuple

from iotdb_cluster.runtime.world import make_durable_directories, replace_file
from tests.simulator.disk import SimulatedDisk
from tests.simulator.pages import PAGE_BYTES

type DiskImage = dict[str, bytes]  # the contents of files by path

LOG: Final = "/data/wal"
BATCH_MAGIC: Final = b"ICLB"
LATER_BATCHES_MIN: Final = 3  # this many later batches prove that an earlier one was synced
_SEQUENCE = struct.Struct(">Q")
_SEQUENCE_OFFSET: Final = 16

LOST_END_BYTES = 40  # more than the record that closes a manifest, so that the last change is lost too
# Chunk files are the most numerous, but their loss is the easiest to notice. A lost checkpoint ends a node's run.
LOSS_WEIGHTS = {"manifest": 12, "directory": 8, "chunk file": 4, "checkpoint": 1}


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


def flip_random_bit(disk: SimulatedDisk, rng: random.Random) -> str:
    """Flip one random stored bit. Return a description of its location, or "" if there is none to flip."""
    ranges = [(path, 0, size) for path, size in disk.files("/data") if size and not path.startswith(LOG)]
    ranges += _synced_log_pages(disk)
    if not ranges:
        return ""
    path, low, high = rng.choice(ranges)
    offset = rng.randrange(low, high)
    disk.flip(path, offset, rng.randrange(8))
    return f"{path} at {offset}"


def _synced_log_pages(disk: SimulatedDisk) -> list[tuple[str, int, int]]:
    """Return (path, start, end) of the first page of each log batch that is certain to have been synced."""
    batches = list(log_batches(disk))
    newest = max((sequence for _, _, sequence in batches), default=0)
    return [
        (path, offset, offset + PAGE_BYTES)
        for path, offset, sequence in batches
        if sequence <= newest - LATER_BATCHES_MIN
    ]


def log_batches(disk: SimulatedDisk) -> Iterator[tuple[str, int, int]]:
    """Yield (path, offset, sequence number) of each batch in the log."""
    for path, size in disk.files(LOG):
        if path.endswith(".log"):
            for offset in range(PAGE_BYTES, size, PAGE_BYTES):
                head = disk.peek(path, offset, _SEQUENCE_OFFSET + _SEQUENCE.size)
                if head.startswith(BATCH_MAGIC):
                    yield path, offset, _SEQUENCE.unpack_from(head, _SEQUENCE_OFFSET)[0]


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
