"""The schema reads that release 0.4.0 sends for SHOW and COUNT in the 0.12 dialect.

This release only serves them. It sends the glob reads of `query.metadata.schema_reads`, which 0.4.0 serves too, so
this module can be deleted when rolling upgrades from 0.4.0 end.
"""

# ruff: noqa: ARG002 - overriding methods keep the signatures of `SchemaRead`

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Sequence
from itertools import islice
from typing import ClassVar, TypeAlias, TypeVar

from iotdb_cluster.query.metadata.schema_reads import SchemaRead
from iotdb_cluster.schema import AliasMatching, Glob, PathPattern, SchemaSelection, SchemaView, SeriesFilter
from iotdb_cluster.schema.globs import glob_at_level, prefix_globs
from iotdb_cluster.schema.paths import join_path, split_path

R = TypeVar("R")
_NO_ALIASES = SeriesFilter(aliases=AliasMatching.NONE)


class _PrefixRead(SchemaRead[R], frozen=True):
    pattern: str
    prefix_stars: ClassVar[bool] = True

    @property
    def scope(self) -> Sequence[str]:
        return (self.pattern,)

    def parse(self, pattern: str) -> PathPattern:
        return PathPattern.parse(pattern, prefix_stars=self.prefix_stars)

    @property
    def prefix(self) -> PathPattern:
        return self.parse(self.pattern)

    def selections(self, tree: SchemaView) -> list[SchemaSelection]:
        return [tree.selection(Glob.parse(glob), _NO_ALIASES) for glob in prefix_globs(self.prefix)]

    def aliased(self, tree: SchemaView) -> list[str]:
        """Return the real paths of the series that match by their alias."""
        prefix = self.prefix
        return [] if prefix.is_wildcard(prefix.nodes[-1]) else tree.paths_matched_by_alias(prefix)

    def nodes_at(self, tree: SchemaView, level: int) -> list[str]:
        """Return the matching nodes of a level. Those of the database's own path count even if it has no series."""
        database = split_path(tree.database)
        glob = glob_at_level(self.prefix, level)
        if glob is None or not self.prefix.touches(database):
            return []
        if level < len(database):
            return [join_path(database[: level + 1])]
        return [path for path, _ in tree.selection(Glob.parse(glob), _NO_ALIASES).nodes()]

    def existing_depth(self, tree: SchemaView) -> int:
        """Return how many of the pattern's nodes before its first wildcard exist in the schema."""
        nodes = self.prefix.literal_prefix
        database = split_path(tree.database)
        for length, name in enumerate(nodes):
            if length < len(database):
                exists = name == database[length]
            else:
                parent = join_path(nodes[:length])
                path = f"{parent}.{name}"
                is_series = name in tree.measurements(parent).items
                exists = is_series or bool(tree.measurements(path).items) or tree.has_devices_below(path)
            if not exists:
                return length
        return len(nodes)


class PrefixDevices(_PrefixRead[list[str]], frozen=True):
    """Lists the devices at or below a prefix."""

    limit: int | None = None

    def run(self, tree: SchemaView, version: str) -> list[str]:
        devices = heapq.merge(*(selection.devices(self.limit) for selection in self.selections(tree)))
        return [path for path, _, _ in islice(devices, self.limit)]


class PrefixChildren(_PrefixRead[list[str]], frozen=True):
    """Lists the paths of the children of the nodes that a prefix matches."""

    def run(self, tree: SchemaView, version: str) -> list[str]:
        return self.nodes_at(tree, len(self.prefix.nodes))


class PrefixNodes(_PrefixRead[tuple[list[str], int]], frozen=True):
    """Lists the nodes at a level under a prefix. The result is (paths, how many nodes of the prefix exist)."""

    level: int

    def run(self, tree: SchemaView, version: str) -> tuple[list[str], int]:
        return self.nodes_at(tree, self.level), self.existing_depth(tree)


class PrefixCount(_PrefixRead[tuple[int, int]], frozen=True):
    """Counts the series under a prefix. The result is (count, how many nodes of the prefix exist)."""

    prefix_stars: ClassVar[bool] = False

    def run(self, tree: SchemaView, version: str) -> tuple[int, int]:
        count = sum(selection.count() for selection in self.selections(tree))
        return count + len(self.aliased(tree)), self.existing_depth(tree)


class PrefixCountByLevel(_PrefixRead[dict[str, int]], frozen=True):
    """Counts the series under a prefix by their ancestor at `level`."""

    level: int
    prefix_stars: ClassVar[bool] = False

    def run(self, tree: SchemaView, version: str) -> dict[str, int]:
        paths = map(split_path, self.aliased(tree))
        counts = Counter(join_path(nodes[: self.level + 1]) for nodes in paths if len(nodes) > self.level)
        for selection in self.selections(tree):
            counts.update(selection.count_by_level(self.level))
        return dict(sorted(counts.items()))


PrefixSchemaRead: TypeAlias = PrefixDevices | PrefixChildren | PrefixNodes | PrefixCount | PrefixCountByLevel
