"""Serves questions about the schema: each storage group's are answered by the leader of its schema slot."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any
from weakref import ref

import msgspec

from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader
from iotdb_cluster.cluster.serving.tables import TABLE_QUESTIONS, is_quick_for_table
from iotdb_cluster.cluster.transport import Deadline, packed
from iotdb_cluster.cluster.transport.messages import SCHEMA, SchemaAnswer, SchemaQuestion
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.packing import Buffer
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.query.device_sets import pattern_groups, select_sets
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import Facts, Glob, Memo, PathPattern, SchemaTree, SchemaView, Selection, covering_patterns

NODES_INLINE_MAX = 500  # visited on the loop, which takes about 3 ms; longer walks go to a worker
PATTERNS_INLINE_MAX = 100
PATHS_PER_STRING = 10_000  # of "selected series table": splitting one holds the GIL for a millisecond
SETS = "selected sets"
SETS_CACHE_BYTES = 32 << 20  # of encoded responses to "selected sets", ...
SETS_CACHE_ENTRIES = 256  # ... and their number


class SchemaServing:
    """Answers `SCHEMA`. Long searches run on a worker, over a snapshot of the schema."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._sets = Cache[Hashable, tuple[ref[SchemaView], msgspec.Raw]](
            "selected_sets", entries_max=SETS_CACHE_ENTRIES, bytes_max=SETS_CACHE_BYTES
        )
        node.calls.serve(SCHEMA, self.answer)

    async def answer(self, asked: SchemaQuestion, deadline: Deadline) -> list[SchemaAnswer] | Buffer:
        node = self._node
        if asked.question not in _QUESTIONS and asked.question != SETS and asked.question not in TABLE_QUESTIONS:
            raise CallerError(
                Status.UNSUPPORTED_OPERATION,
                f"node {node.id} does not support the request {asked.question!r}: finish the upgrade of all nodes",
            )
        await barrier_at_leader(node.driver, asked.group, asked.consistency, deadline, node.settings.read_lag_max)
        data = node.machines[asked.group].data
        generation = node.driver.groups[asked.group].generation
        items = [_Item.of(data, generation, *item) for item in asked.storage_groups]
        quick = all(item.is_quick(asked) for item in items)
        if asked.question == SETS:
            return await self._select_sets(items, asked, quick)
        if quick:
            return _answered(items, asked)
        items = [replace(item, tree=item.snapshot()) for item in items]
        return await node.world.workers.run(lambda: packed(_answered(items, asked)), pool=Pool.LONG)

    async def _select_sets(self, items: Sequence[_Item], asked: SchemaQuestion, quick: bool) -> list[SchemaAnswer]:
        """Match groups of patterns. Large responses are cached, encoded, until their schema changes."""
        groups, decimals = pattern_groups(asked.patterns), self._node.settings.float_precision

        def encoded(tree: SchemaView) -> msgspec.Raw:
            return msgspec.Raw(msgspec.json.encode(select_sets(tree, groups, asked.choice, decimals)))

        if quick:
            return [item.response(encoded(item.tree)) for item in items]
        views, request = [item.snapshot() for item in items], (tuple(asked.patterns), asked.choice, decimals)
        values = [self._cached((view.storage_group, request), view) for view in views]
        if missing := [index for index, value in enumerate(values) if value is None]:
            computed = await self._node.world.workers.run(lambda: [encoded(views[i]) for i in missing], pool=Pool.LONG)
            for index, value in zip(missing, computed, strict=True):
                values[index] = value
                self._sets.put((views[index].storage_group, request), (ref(views[index]), value), len(value))
        return [item.response(value) for item, value in zip(items, values, strict=True)]

    def _cached(self, key: Hashable, view: SchemaView) -> msgspec.Raw | None:
        cached = self._sets.get(key)
        return cached[1] if cached is not None and cached[0]() is view else None


@dataclass(frozen=True, slots=True)
class _Item:
    """One storage group of a question."""

    tree: SchemaView
    epoch: int
    partitions: list[int]
    shards: ShardMap | None = None
    version: str = "empty"  # the same only for the same content, on any replica and after moves

    @classmethod
    def of(cls, data: DataGroup, generation: int, identifier: int, path: str, slot: int, epoch: int) -> _Item:
        known = data.schema(identifier, slot, epoch)
        if known is None:
            return cls(SchemaTree(path), 0, [])
        version = f"{epoch}.{generation}.{known.changed}"
        return cls(known.tree, known.epoch, known.partitions(), known.sharding.shard_map(), version)

    def response(self, value: Any) -> SchemaAnswer:
        return SchemaAnswer(self.epoch, self.partitions, value, self.shards)

    def snapshot(self) -> SchemaView:
        return self.tree.snapshot() if isinstance(self.tree, SchemaTree) else self.tree

    def is_quick(self, asked: SchemaQuestion) -> bool:
        if asked.question in TABLE_QUESTIONS:
            return is_quick_for_table(self.tree, self.version, asked)
        if asked.question == "is tag":
            return True
        patterns = list(filter(None, asked.patterns)) or [asked.pattern]
        if len(patterns) > PATTERNS_INLINE_MAX:
            return False
        if asked.question in SELECTED or asked.question == SETS:
            return all(self.tree.is_quick(Glob.parse(text).reach, NODES_INLINE_MAX) for text in patterns)
        return all(self.tree.is_quick(PathPattern.parse(text), NODES_INLINE_MAX) for text in patterns)


def _answered(items: Sequence[_Item], asked: SchemaQuestion) -> list[SchemaAnswer]:
    return [item.response(_value(item, asked)) for item in items]


def _value(item: _Item, asked: SchemaQuestion) -> Any:
    if asked.question in TABLE_QUESTIONS:
        return TABLE_QUESTIONS[asked.question](item.tree, item.version, asked)
    return _QUESTIONS[asked.question](item.tree, asked)


# --- the questions ----------------------------------------------------------------------------------------------------


def _series(tree: SchemaView, asked: SchemaQuestion) -> list[Any]:
    """The series that match each pattern."""
    limit = asked.limit
    return [
        [series.to_json() for series in tree.match(PathPattern.parse(text), limit=limit)] for text in asked.patterns
    ]


def _selected(tree: SchemaView, asked: SchemaQuestion) -> list[Any]:
    """As `_series`, by patterns of the tree dialect."""
    globs = [Glob.parse(text) for text in asked.patterns]
    return [[series.to_json() for series in tree.select(glob, asked.choice, asked.limit)] for glob in globs]


def _selection(tree: SchemaView, asked: SchemaQuestion) -> Selection:
    return tree.selection(Glob.parse(asked.pattern), asked.choice)


def _series_table(tree: SchemaView, asked: SchemaQuestion) -> tuple[list[str], list[int], list[Any]]:
    """Return (strings with one path per line, the number of each series' declaration, the distinct declarations)."""
    declarations: Memo[Facts, int] = Memo(lambda _: len(declarations))
    series, pages = _selection(tree, asked).series(asked.limit), []
    numbers: list[int] = []
    while page := list(islice(series, PATHS_PER_STRING)):
        pages.append("\n".join([path for path, _, _ in page]))
        numbers += [declarations[facts] for _, facts, _ in page]
    return pages, numbers, [facts.series("").to_json() for facts in declarations]


def _selected_devices(tree: SchemaView, asked: SchemaQuestion) -> list[tuple[str, bool, str | None]]:
    return _selection(tree, asked).devices(asked.limit)


def _devices(tree: SchemaView, asked: SchemaQuestion) -> list[str]:
    return tree.devices(PathPattern.parse(asked.pattern), limit=asked.limit)


def _children(tree: SchemaView, asked: SchemaQuestion) -> list[str]:
    return tree.child_paths(PathPattern.parse(asked.pattern))


def _count(tree: SchemaView, asked: SchemaQuestion) -> list[int]:
    """[number of matching series, number of existing nodes before the first wildcard]."""
    pattern = PathPattern.parse(asked.pattern, prefix_stars=False)
    return [tree.count(pattern), tree.reach(pattern.literal_prefix)]


def _count_by_level(tree: SchemaView, asked: SchemaQuestion) -> dict[str, int]:
    return tree.count_by_level(PathPattern.parse(asked.pattern, prefix_stars=False), asked.level)


def _nodes(tree: SchemaView, asked: SchemaQuestion) -> list[Any]:
    """[paths of the nodes at the level, number of existing nodes before the first wildcard]."""
    pattern = PathPattern.parse(asked.pattern)
    return [tree.nodes_at_level(pattern, asked.level), tree.reach(pattern.literal_prefix)]


def _is_tag(tree: SchemaView, asked: SchemaQuestion) -> bool:
    return tree.has_tag(asked.key)


def _everything(tree: SchemaView, asked: SchemaQuestion) -> list[Any]:
    del asked
    return [series.to_json() for series in tree.iterate(PathPattern.parse("root"))]


_QUESTIONS: dict[str, Callable[[SchemaView, SchemaQuestion], Any]] = {
    "series": _series,
    "aliased series": lambda tree, asked: tree.aliased(PathPattern.parse(asked.pattern)),
    "selected series": _selected,
    "selected series table": _series_table,
    "selected patterns": lambda tree, asked: covering_patterns(tree, Glob.parse(asked.pattern), asked.choice),
    "selected count": lambda tree, asked: _selection(tree, asked).count(),
    "selected count by level": lambda tree, asked: _selection(tree, asked).count_by_level(asked.level),
    "selected devices": _selected_devices,
    "selected devices' count": lambda tree, asked: _selection(tree, asked).count_devices(),
    "selected nodes": lambda tree, asked: _selection(tree, asked).nodes(asked.limit),
    "selected nodes' count": lambda tree, asked: _selection(tree, asked).count_nodes(asked.level),
    "devices": _devices,
    "children": _children,
    "count": _count,
    "count by level": _count_by_level,
    "nodes": _nodes,
    "is tag": _is_tag,
    "everything": _everything,
}
SELECTED = frozenset(name for name in _QUESTIONS if name.startswith("selected"))  # by patterns of the tree dialect
