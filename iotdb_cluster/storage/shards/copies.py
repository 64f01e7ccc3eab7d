"""The two ends of copying a shard between nodes: its pinned files, and the opened copy."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from iotdb_cluster.storage.shards.shard import Shard
from iotdb_cluster.storage.types import FileInfo, Position


class PinnedShard(NamedTuple):
    """The flushed files of a shard, kept on disk until `release` so that they can be copied.

    A directory called `name` with these `files` and this `manifest` is the shard as of position `flushed`.
    """

    name: str
    flushed: Position
    manifest: bytes
    files: tuple[FileInfo, ...]
    release: Callable[[], None]


class RepairedShard(NamedTuple):
    """A fetched copy of a corrupt shard, with which `Store.finish_repair` replaces the `old` one."""

    shard: Shard
    old: Shard
