"""The names of the files and directories of a store.

A shard's directory is `<database id>.<shard key>.<number>`. The number increases when a dropped shard is opened again,
so that old files which readers still hold are never mistaken for new ones. The directory contains `manifest`,
`manifest.new` during a rewrite, chunk files `NNNNNN.chunk` and, if the shard is corrupt, `absent` with the reason.

For a bucket above 0, the bits of the number from `GENERATION_SHIFT` on are the generation of the partition.

The `shared` directory has the chunk files that several shards share, and two copies (`manifest`, `manifest.copy`) of
the manifest of the shards without a directory. If neither could be read, one is kept as `manifest.damaged`.
"""

from __future__ import annotations

import posixpath
import re

from iotdb_cluster.storage.types import UnitId

GENERATION_SHIFT = 32
ABSENT = "absent"
DAMAGED = "manifest.damaged"
MANIFEST = "manifest"
MANIFEST_COPY = "manifest.copy"
MANIFEST_NEW = "manifest.new"
SHARED = "shared"
_CHUNK = re.compile(r"([0-9]{6,})\.chunk")
_UNIT = re.compile(r"([0-9]+)\.(-?[0-9]+)\.([0-9]+)")


def chunk_name(number: int) -> str:
    return f"{number:06d}.chunk"


def shared_path(unit_directory: str, number: int) -> str:
    """Return the path of a shared chunk file, given the directory of any shard in the same store."""
    return f"{posixpath.dirname(unit_directory)}/{SHARED}/{chunk_name(number)}"


def parse_chunk_name(name: str) -> int | None:
    """Return the number in a chunk file's name, or None for any other name."""
    match = _CHUNK.fullmatch(name)
    return int(match[1]) if match else None


def unit_name(unit: UnitId, number: int) -> str:
    return f"{unit.storage_group_id}.{unit.partition}.{number}"


def parse_unit_name(name: str) -> tuple[UnitId, int] | None:
    """Parse the name of a shard's directory into (shard id, number). Return None for any other name."""
    match = _UNIT.fullmatch(name)
    return (UnitId(int(match[1]), int(match[2])), int(match[3])) if match else None


def number_of(directory: str) -> int:
    """Return the number in the name of a shard's directory. If a shard has two, the higher one is current."""
    parsed = parse_unit_name(posixpath.basename(directory))
    return 0 if parsed is None else parsed[1]
