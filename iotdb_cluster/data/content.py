"""Digests of content that do not depend on how it is spread over groups, so that two clusters can be compared."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from iotdb_cluster.common.packing import pack
from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.digests import WholePinnedState
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.schema import PathPattern, SchemaTree
from iotdb_cluster.storage import ShardReader, digest_of

_EMPTY = hashlib.sha256().hexdigest()


@dataclass(frozen=True, slots=True)
class ContentHashes:
    """Digests of schemas by database id, and of points by (database id, time partition).

    `shards` has (database id, key) of the shards with a bucket above 0, if these were left out of `partitions`.
    """

    schemas: dict[int, str] = field(default_factory=dict)
    partitions: dict[tuple[int, int], str] = field(default_factory=dict)
    shards: list[tuple[int, int]] = field(default_factory=list)

    def add_schema(self, database_id: int, tree: SchemaTree) -> None:
        self.schemas[database_id] = _schema_digest(tree)

    def add_partition(
        self, key: tuple[int, int], readers: Sequence[ShardReader], without: Collection[tuple[str, str, DataType]] = ()
    ) -> None:
        """Hash the shards of a partition, in order of time, unless they have only points of the series in `without`."""
        if any(series not in without for reader in readers for series in reader.series()):
            self.partitions[key] = f"{digest_of(readers, without):016x}"

    def to_json(self) -> list[Any]:
        partitions = [[*key, digest] for key, digest in sorted(self.partitions.items())]
        return [sorted(self.schemas.items()), partitions, *([self.shards] if self.shards else [])]

    @classmethod
    def from_json(cls, value: list[Any]) -> ContentHashes:
        schemas, partitions, *shards = value
        digests = {(database_id, partition): digest for database_id, partition, digest in partitions}
        return cls(
            dict(map(tuple, schemas)),
            digests,
            [(database_id, key) for shard_list in shards for database_id, key in shard_list],
        )


class PinnedContent(WholePinnedState):
    """A group's schemas and shards, pinned for computing content digests."""

    def __init__(self, group: DataGroup) -> None:
        """Pin the group's current content. Raises CorruptData if a shard is corrupt."""
        super().__init__(group.store, group.shards(), group.trees())

    def digests(self) -> ContentHashes:
        """Compute the group's digests. Shards above bucket 0 are only listed, as their partitions span groups."""
        content = ContentHashes()
        for database_id, tree in self.trees.items():
            content.add_schema(database_id, SchemaTree.load(tree.dump()))
        for shard, reader in self.all_readers():
            if key_bucket(shard[1]):
                content.shards.append(shard)
            else:
                content.add_partition(shard, [reader])
        return content


def _schema_digest(tree: SchemaTree) -> str:
    """Hash every series with its declared properties, independently of the order of creation."""
    hasher = hashlib.sha256()
    for series in tree.iterate(PathPattern.parse(tree.database)):
        hasher.update(pack(series.to_json()))
    return hasher.hexdigest()


def merged_digests(contents: Iterable[ContentHashes], paths: Mapping[int, str]) -> dict[str, str]:
    """Combine the digests of several groups into one per database path, omitting ids that are not in `paths`.

    An empty schema counts as none, so it makes no difference whether the database ever had series.
    """
    lines: dict[str, list[str]] = {path: [] for path in paths.values()}
    for content in contents:
        for database_id, digest in content.schemas.items():
            if database_id in paths and digest != _EMPTY:
                lines[paths[database_id]].append(f"schema {digest}")
        for (database_id, partition), digest in content.partitions.items():
            if database_id in paths:
                lines[paths[database_id]].append(f"{partition} {digest}")
    return {
        path: hashlib.sha256("\n".join(sorted(database_lines)).encode()).hexdigest()
        for path, database_lines in sorted(lines.items())
    }
