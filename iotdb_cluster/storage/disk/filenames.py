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

from iotdb_cluster.storage.types import ShardId

GENERATION_SHIFT = 32
ABSENT = "absent"
KEEP_OUTDATED = "keep-outdated"  # created by an operator; see docs/recovery.md
MANIFEST_CORRUPT = "manifest.damaged"
MANIFEST = "manifest"
MANIFEST_COPY = "manifest.copy"
MANIFEST_NEW = "manifest.new"
SHARED = "shared"
_CHUNK = re.compile(r"([0-9]{6,})\.chunk")
_SHARD = re.compile(r"([0-9]+)\.(-?[0-9]+)\.([0-9]+)")


def chunk_name(number: int) -> str:
    return f"{number:06d}.chunk"


def shared_path(shard_directory: str, number: int) -> str:
    """Return the path of a shared chunk file, given the directory of any shard in the same store."""
    return f"{posixpath.dirname(shard_directory)}/{SHARED}/{chunk_name(number)}"


def parse_chunk_name(name: str) -> int | None:
    """Return the number in a chunk file's name, or None for any other name."""
    match = _CHUNK.fullmatch(name)
    return int(match[1]) if match else None


def shard_name(shard: ShardId, number: int) -> str:
    return f"{shard.database_id}.{shard.shard_key}.{number}"


def parse_shard_name(name: str) -> tuple[ShardId, int] | None:
    """Parse the name of a shard's directory into (shard id, number). Return None for any other name."""
    match = _SHARD.fullmatch(name)
    return (ShardId(int(match[1]), int(match[2])), int(match[3])) if match else None


def directory_number(directory: str) -> int:
    """Return the number in the name of a shard's directory. If a shard has two, the higher one is current."""
    parsed = parse_shard_name(posixpath.basename(directory))
    return 0 if parsed is None else parsed[1]
