"""Typed reads of the schema of one database. Each runs on a replica of the database's schema slot.

Class and field names are sent between nodes.
"""

# ruff: noqa: ARG002 - overriding methods keep the signatures of `SchemaRead`

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Sequence
from itertools import groupby, islice
from operator import itemgetter
from typing import Any, ClassVar, get_args

import msgspec

from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.query.devices.sets import SelectedSets, are_plain_paths, is_empty_subtree, select_sets
from iotdb_cluster.schema import (
    NO_FILTER,
    Glob,
    PathPattern,
    SchemaSelection,
    SchemaView,
    Series,
    SeriesDeclaration,
    SeriesFilter,
    covering_patterns,
    split_path,
)

type SeriesTable = tuple[list[str], list[int], list[Any]]

NODES_INLINE_MAX = 500  # tree nodes that one pattern may visit on the event loop, which takes about 3 ms
PATTERNS_INLINE_MAX = 200
PATHS_PER_STRING = 10_000  # splitting one string holds the GIL for a millisecond


class SchemaRead[R](msgspec.Struct, frozen=True, tag=True, omit_defaults=True):
    """A read of one database's schema, with a result of type `R`. Equal schema `version`s imply equal content."""

    decoded_inline_bytes: ClassVar[int] = 256 * KIB  # a longer result is decoded on a worker

    def run(self, tree: SchemaView, version: str) -> R:
        raise NotImplementedError

    def is_quick(self, tree: SchemaView, version: str) -> bool:
        """Return whether `run` may be called on the event loop."""
        return all(tree.is_quick(self.parse(pattern).enclosing_pattern, NODES_INLINE_MAX) for pattern in self.scope)

    @property
    def scope(self) -> Sequence[str]:
        """The patterns that select the databases to read."""
        return ("root.**",)

    def parse(self, pattern: str) -> Glob | PathPattern:
        return Glob.parse(pattern)

    def encode(self, result: R) -> bytes:
        return msgspec.json.encode(result)

    def decode(self, data: msgspec.Raw) -> R:
        """Decode a result from another node and check its type. Raises CorruptData."""
        (result_type,) = get_args(vars(type(self))["__orig_bases__"][0])
        return _decode(data, result_type)  # type: ignore[no-any-return]


def _decode[R](data: msgspec.Raw, result_type: type[R]) -> R:
    try:
        return msgspec.json.decode(data, type=result_type)
    except msgspec.MsgspecError as error:
        raise CorruptData(f"a schema response from another node is invalid: {error}") from None


class FindSeries(SchemaRead[list[list[Series]]], frozen=True):
    """Finds the series of each pattern, sorted by path. Without `exact`, the patterns are 0.12 prefixes."""

    patterns: tuple[str, ...]
    limit: int | None = None
    choice: SeriesFilter = NO_FILTER
    exact: bool = True
    decoded_inline_bytes: ClassVar[int] = 16 * KIB

    @property
    def scope(self) -> Sequence[str]:
        return self.patterns

    def parse(self, pattern: str) -> Glob | PathPattern:
        return Glob.parse(pattern) if self.exact else PathPattern.parse(pattern)

    @property
    def _is_lookup(self) -> bool:
        return (
            self.exact and are_plain_paths(self.patterns) and self.choice == SeriesFilter(readable=self.choice.readable)
        )

    def is_quick(self, tree: SchemaView, version: str) -> bool:
        return len(self.patterns) <= PATTERNS_INLINE_MAX and (self._is_lookup or super().is_quick(tree, version))

    def run(self, tree: SchemaView, version: str) -> list[list[Series]]:
        if not self.exact:
            return [tree.match(PathPattern.parse(pattern), limit=self.limit) for pattern in self.patterns]
        if not self._is_lookup or self.limit == 0:
            return [list(tree.select(Glob.parse(pattern), self.choice, self.limit)) for pattern in self.patterns]
        matches, choice = list[list[Series]](), self.choice
        for device, paths in groupby([path.rpartition(".") for path in self.patterns], itemgetter(0)):
            names = [name for _, _, name in paths]
            is_inside = f"{device}.".startswith(f"{tree.database}.")
            matches += [
                [series] if series and (choice.readable is None or choice.is_readable(split_path(series.path))) else []
                for series in (tree.resolve(device, names) if is_inside else [None] * len(names))
            ]
        return matches

    def encode(self, result: list[list[Series]]) -> bytes:
        return msgspec.json.encode([[series.to_json() for series in matches] for matches in result])

    def decode(self, data: msgspec.Raw) -> list[list[Series]]:
        return [list(map(Series.from_json, matches)) for matches in _decode(data, list[list[Any]])]


class FindSets(SchemaRead[SelectedSets], frozen=True):
    """Groups devices by the measurements that each group of globs matches. `decimals` is the default precision."""

    groups: tuple[tuple[str, ...], ...]
    choice: SeriesFilter
    decimals: int

    @property
    def scope(self) -> Sequence[str]:
        return [pattern for group in self.groups for pattern in group]

    def is_quick(self, tree: SchemaView, version: str) -> bool:
        patterns = self.scope
        return len(patterns) <= PATTERNS_INLINE_MAX and all(
            is_empty_subtree(tree, pattern) or tree.is_quick(Glob.parse(pattern).enclosing_pattern, NODES_INLINE_MAX)
            for pattern in patterns
            if "*" in pattern
        )

    def run(self, tree: SchemaView, version: str) -> SelectedSets:
        return select_sets(tree, self.groups, self.choice, self.decimals)


class HasTag(SchemaRead[bool], frozen=True):
    """Tests whether any series has a tag with this key."""

    key: str

    def is_quick(self, tree: SchemaView, version: str) -> bool:
        return True

    def run(self, tree: SchemaView, version: str) -> bool:
        return tree.has_tag(self.key)


# --- by one glob ------------------------------------------------------------------------------------------------------


class _GlobRead[R](SchemaRead[R], frozen=True):
    pattern: str
    choice: SeriesFilter

    @property
    def scope(self) -> Sequence[str]:
        return (self.pattern,)

    def selection(self, tree: SchemaView) -> SchemaSelection:
        return tree.selection(Glob.parse(self.pattern), self.choice)


class MergeableRead[R](_GlobRead[R], frozen=True):
    """A read whose results for several databases, or for disjoint globs, can be merged into one."""

    def merge(self, results: Sequence[R]) -> R:
        raise NotImplementedError


class ListSeries(_GlobRead[SeriesTable], frozen=True):
    """Lists the matching series compactly.

    The result is (strings with one path per line, the index of each series' declaration, the distinct declarations).
    """

    limit: int | None = None

    def run(self, tree: SchemaView, version: str) -> SeriesTable:
        declarations: Memo[SeriesDeclaration, int] = Memo(lambda _: len(declarations))
        series, pages, numbers = self.selection(tree).series(self.limit), list[str](), list[int]()
        while page := list(islice(series, PATHS_PER_STRING)):
            pages.append("\n".join([path for path, _, _ in page]))
            numbers += [declarations[facts] for _, facts, _ in page]
        return pages, numbers, [facts.to_series("").to_json() for facts in declarations]


class ListDevices(_GlobRead[list[tuple[str, bool, str | None]]], frozen=True):
    """Lists the matching devices as (path, whether it is aligned, its template)."""

    limit: int | None = None

    def run(self, tree: SchemaView, version: str) -> list[tuple[str, bool, str | None]]:
        return self.selection(tree).devices(self.limit)


class ListNodes(MergeableRead[list[tuple[str, str]]], frozen=True):
    """Lists the matching nodes below the database as (path, node type)."""

    limit: int | None = None

    def run(self, tree: SchemaView, version: str) -> list[tuple[str, str]]:
        return self.selection(tree).nodes(self.limit)

    def merge(self, results: Sequence[list[tuple[str, str]]]) -> list[tuple[str, str]]:
        return list(islice(heapq.merge(*results), self.limit))


class CoveringPatterns(_GlobRead[list[tuple[str, ...]]], frozen=True):
    """Finds fixed-length patterns, as tuples of nodes, that together match exactly the chosen series."""

    def run(self, tree: SchemaView, version: str) -> list[tuple[str, ...]]:
        return covering_patterns(tree, Glob.parse(self.pattern), self.choice)


class SeriesCount(MergeableRead[int], frozen=True):
    """Counts the matching series."""

    def run(self, tree: SchemaView, version: str) -> int:
        return self.selection(tree).count()

    def merge(self, results: Sequence[int]) -> int:
        return sum(results)


class SeriesCountByLevel(MergeableRead[dict[str, int]], frozen=True):
    """Counts the matching series by their ancestor at `level`."""

    level: int

    def run(self, tree: SchemaView, version: str) -> dict[str, int]:
        return self.selection(tree).count_by_level(self.level)

    def merge(self, results: Sequence[dict[str, int]]) -> dict[str, int]:
        totals: Counter[str] = Counter()
        for counts in results:
            totals.update(counts)
        return {path: totals[path] for path in sorted(totals)}


class DeviceCount(MergeableRead[int], frozen=True):
    """Counts the matching devices."""

    def run(self, tree: SchemaView, version: str) -> int:
        return self.selection(tree).count_devices()

    def merge(self, results: Sequence[int]) -> int:
        return sum(results)


class NodeCount(_GlobRead[int], frozen=True):
    """Counts the nodes at `level` that match or have a matching descendant."""

    level: int

    def run(self, tree: SchemaView, version: str) -> int:
        return self.selection(tree).count_nodes(self.level)


# --- by one 0.12 prefix -----------------------------------------------------------------------------------------------


class PrefixAliases(SchemaRead[list[str]], frozen=True):
    """Lists the real paths of the series that match a prefix by their alias.

    No glob can find them, because in 0.12 an inner node hides an alias of the same name.
    """

    pattern: str

    @property
    def scope(self) -> Sequence[str]:
        return (self.pattern,)

    def parse(self, pattern: str) -> PathPattern:
        return PathPattern.parse(pattern)

    def run(self, tree: SchemaView, version: str) -> list[str]:
        return tree.paths_matched_by_alias(self.parse(self.pattern))


type TreeSchemaRead = (
    FindSeries
    | FindSets
    | HasTag
    | ListSeries
    | ListDevices
    | ListNodes
    | CoveringPatterns
    | SeriesCount
    | SeriesCountByLevel
    | DeviceCount
    | NodeCount
    | PrefixAliases
)
