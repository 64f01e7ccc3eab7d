"""Serves questions about the schema: each storage group's are answered by the leader of its schema slot."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader
from iotdb_cluster.cluster.transport import Deadline, packed
from iotdb_cluster.cluster.transport.messages import SCHEMA, SchemaAnswer, SchemaQuestion
from iotdb_cluster.data import DataGroup
from iotdb_cluster.errors import CallerError, Status
from iotdb_cluster.packing import Buffer
from iotdb_cluster.schema import Glob, PathPattern, SchemaTree, Selection
from iotdb_cluster.world import Pool

NODES_INLINE_MAX = 500  # visited on the loop, which takes about 3 ms; longer walks go to a worker
PATTERNS_INLINE_MAX = 100
WALKS_MAX = 5  # attempts on a worker, before a tree that keeps changing is walked on the loop


class SchemaServing:
    """Answers `SCHEMA`.

    Long walks run on a worker, without a lock. If a tree has changed meanwhile the walk is repeated, finally on the
    loop, where nothing can change it.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.calls.serve(SCHEMA, self.answer)

    async def answer(self, asked: SchemaQuestion, deadline: Deadline) -> list[SchemaAnswer] | Buffer:
        node = self._node
        if asked.question not in _QUESTIONS:
            raise CallerError(
                Status.UNSUPPORTED_OPERATION,
                f"node {node.id} does not know the request {asked.question!r}: finish the upgrade of all nodes",
            )
        await barrier_at_leader(node.driver, asked.group, asked.consistency, deadline, node.settings.read_lag_max)
        data = node.machines[asked.group].data
        items = [_Item.of(data, *item) for item in asked.storage_groups]
        if all(item.is_quick(asked) for item in items):
            return _answered(items, asked)
        for _ in range(WALKS_MAX):
            versions = [item.tree.version for item in items]
            try:
                found = await node.world.workers.run(lambda: packed(_answered(items, asked)), pool=Pool.LONG)
            except Exception:  # a concurrent change may cause any error; without one it is a real failure
                if versions == [item.tree.version for item in items]:
                    raise
                continue
            if versions == [item.tree.version for item in items]:
                return found
        return _answered(items, asked)


@dataclass(frozen=True, slots=True)
class _Item:
    """One storage group of a question."""

    tree: SchemaTree
    epoch: int
    partitions: list[int]

    @classmethod
    def of(cls, data: DataGroup, identifier: int, path: str, slot: int, epoch: int) -> _Item:
        known = data.schema(identifier, slot, epoch)
        if known is None:
            return cls(SchemaTree(path), 0, [])
        return cls(known.tree, known.epoch, sorted(known.directory))

    def is_quick(self, asked: SchemaQuestion) -> bool:
        if asked.question == "is tag":
            return True
        patterns = asked.patterns or [asked.pattern]
        if len(patterns) > PATTERNS_INLINE_MAX:
            return False
        if asked.question in SELECTED:
            return all(self.tree.is_quick(Glob.parse(text).reach, NODES_INLINE_MAX) for text in patterns)
        return all(self.tree.is_quick(PathPattern.parse(text), NODES_INLINE_MAX) for text in patterns)


def _answered(items: Sequence[_Item], asked: SchemaQuestion) -> list[SchemaAnswer]:
    question = _QUESTIONS[asked.question]
    return [SchemaAnswer(item.epoch, item.partitions, question(item.tree, asked)) for item in items]


# --- the questions ----------------------------------------------------------------------------------------------------


def _series(tree: SchemaTree, asked: SchemaQuestion) -> list[Any]:
    """The series that match each pattern."""
    limit = asked.limit
    return [
        [series.to_json() for series in tree.match(PathPattern.parse(text), limit=limit)] for text in asked.patterns
    ]


def _selected(tree: SchemaTree, asked: SchemaQuestion) -> list[Any]:
    """As `_series`, by patterns of the tree dialect."""
    globs = [Glob.parse(text) for text in asked.patterns]
    return [[series.to_json() for series in tree.select(glob, asked.choice, asked.limit)] for glob in globs]


def _selection(tree: SchemaTree, asked: SchemaQuestion) -> Selection:
    return tree.selection(Glob.parse(asked.pattern), asked.choice)


def _selected_devices(tree: SchemaTree, asked: SchemaQuestion) -> list[tuple[str, bool, str | None]]:
    return _selection(tree, asked).devices(asked.limit)


def _devices(tree: SchemaTree, asked: SchemaQuestion) -> list[str]:
    return tree.devices(PathPattern.parse(asked.pattern), limit=asked.limit)


def _children(tree: SchemaTree, asked: SchemaQuestion) -> list[str]:
    return tree.child_paths(PathPattern.parse(asked.pattern))


def _count(tree: SchemaTree, asked: SchemaQuestion) -> list[int]:
    """[number of matching series, number of existing nodes before the first wildcard]."""
    pattern = PathPattern.parse(asked.pattern, prefix_stars=False)
    return [tree.count(pattern), tree.reach(pattern.literal_prefix)]


def _count_by_level(tree: SchemaTree, asked: SchemaQuestion) -> dict[str, int]:
    return tree.count_by_level(PathPattern.parse(asked.pattern, prefix_stars=False), asked.level)


def _nodes(tree: SchemaTree, asked: SchemaQuestion) -> list[Any]:
    """[paths of the nodes at the level, number of existing nodes before the first wildcard]."""
    pattern = PathPattern.parse(asked.pattern)
    return [tree.nodes_at_level(pattern, asked.level), tree.reach(pattern.literal_prefix)]


def _is_tag(tree: SchemaTree, asked: SchemaQuestion) -> bool:
    return tree.has_tag(asked.key)


def _everything(tree: SchemaTree, asked: SchemaQuestion) -> list[Any]:
    del asked
    return [series.to_json() for series in tree.iterate(PathPattern.parse("root"))]


_QUESTIONS: dict[str, Callable[[SchemaTree, SchemaQuestion], Any]] = {
    "series": _series,
    "selected series": _selected,
    "selected count": lambda tree, asked: _selection(tree, asked).count(),
    "selected count by level": lambda tree, asked: _selection(tree, asked).count_by_level(asked.level),
    "selected devices": _selected_devices,
    "selected devices' count": lambda tree, asked: len(_selected_devices(tree, asked)),
    "selected nodes": lambda tree, asked: _selection(tree, asked).nodes(),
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
