"""Flips bits in stored files: anywhere in data files, and in the log only where it cannot look like a torn write."""

from __future__ import annotations

import random
import struct
from collections.abc import Iterator
from typing import Final

from iotdb_cluster.simulation.disk import SimulatedDisk
from iotdb_cluster.simulation.pages import PAGE_BYTES

LOG: Final = "/data/wal"
BATCH_MAGIC: Final = b"ICLB"
LATER_BATCHES_MIN: Final = 3  # this many later batches prove that an earlier one was synced
_SEQUENCE = struct.Struct(">Q")
_SEQUENCE_OFFSET: Final = 16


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
