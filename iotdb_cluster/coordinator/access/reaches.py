"""The devices and series of one database that a grant lets its holder read, directly or through views."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product, takewhile
from typing import NamedTuple

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.auth.tag_conditions import for_user
from iotdb_cluster.auth.tag_grants import TagGrant
from iotdb_cluster.schema import split_path
from iotdb_cluster.schema.globs import ANY_DEPTH, Glob, is_glob_node
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.charts.definition import Chart
from iotdb_cluster.tables.layout import STORAGE_NODES, tag_node

_PLAIN_NODE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")  # is written in the same way in paths, charts and tags


@dataclass(frozen=True, slots=True)
class Reach:
    """The stored paths that have one of the `nodes` at each of some levels, and that match all `globs`.

    Unless it `is_exact`, it has more paths than can really be read.
    """

    nodes: Mapping[int, frozenset[str]] = field(default_factory=dict)
    globs: tuple[Glob, ...] = ()
    is_exact: bool = True

    @classmethod
    def of_pattern(cls, pattern: str) -> Reach:
        glob = Glob.parse(pattern)
        fixed = enumerate(takewhile(ANY_DEPTH.__ne__, glob.nodes))
        return cls({level: frozenset([node]) for level, node in fixed if not is_glob_node(node)}, (glob,))

    def has(self, path: Sequence[str]) -> bool:
        has_nodes = all(level < len(path) and path[level] in nodes for level, nodes in self.nodes.items())
        return has_nodes and all(glob.matches(path) for glob in self.globs)

    def includes(self, other: Reach) -> bool:
        """Return whether this evidently has every path of another."""
        has_nodes = all(level in other.nodes and other.nodes[level] <= nodes for level, nodes in self.nodes.items())
        return has_nodes and all(any(glob.includes(inner.nodes) for inner in other.globs) for glob in self.globs)


EVERYTHING = Reach()


def intersections(left: Iterable[Reach], right: Iterable[Reach]) -> list[Reach]:
    """Return the paths that are in any of `left`, and also in any of `right`."""
    common = []
    for one, other in product(left, right):
        nodes = {**one.nodes, **{level: own & one.nodes.get(level, own) for level, own in other.nodes.items()}}
        if all(nodes.values()):
            common.append(Reach(nodes, (*one.globs, *other.globs), one.is_exact and other.is_exact))
    return common


class TableNames(NamedTuple):
    """The names of a table and of its tags at some time."""

    table: ObjectName
    tags: tuple[str, ...]

    @classmethod
    def of(cls, table: Table) -> TableNames:
        return cls(ObjectName(table.database, table.name), tuple(tag.name for tag in table.tags))


class Exposure(NamedTuple):
    """A table or view that shows stored paths, those in any of `limits`.

    `levels` has, by the position of a tag, the level of the path that it shows, if that is known.
    """

    table: Table
    limits: Sequence[Reach]
    levels: Mapping[int, int]
    is_of_tree: bool = False

    @classmethod
    def of_stored(cls, table: Table) -> Exposure:
        return cls(table, [EVERYTHING], {position: STORAGE_NODES + position for position in range(len(table.tags))})

    @classmethod
    def of_tree_view(cls, table: Table, prefix: str) -> Exposure:
        depth = len(split_path(prefix))
        levels = {position: depth + position for position in range(len(table.tags))}
        return cls(table, [Reach.of_pattern(f"{prefix}.{ANY_DEPTH}")], levels, is_of_tree=True)

    def granted(self, grant: TagGrant, user: str, names: TableNames) -> list[Reach]:
        """Return what a grant lets a user read here, while the table has these names.

        A view over the tree shows only what its reader may read anyway. So does a saved query with a grant by tag.
        """
        is_limited_anyway = self.table.view is not None or (self.table.query is not None and grant.condition)
        return [] if is_limited_anyway else self.selected(grant, user, names)

    def selected(self, grant: TagGrant, user: str, names: TableNames) -> list[Reach]:
        """Return the paths that the scope and the condition of a grant select here."""
        if not grant.scope.covers(names.table):
            return []
        condition = for_user(grant.condition_in(self.table.id), user)
        if any(test.tag not in names.tags for test in condition):
            return []
        values = {names.tags.index(test.tag): test.values for test in condition}
        private = self.table.private_tags
        is_covered = grant.scope.table or private is None or values.keys() <= set(private)
        return self._with_values(values) if is_covered else []

    def charted(self, chart: Chart, names: TableNames) -> list[Reach]:
        """Return the paths that a chart selects here."""
        if chart.table is None or (chart.table.database, chart.table.table.lower()) != names.table:
            return []
        filters = {name: values for name, values in chart.filters().items() if name in names.tags and all(values)}
        return self._with_values({names.tags.index(name): list(map(str, values)) for name, values in filters.items()})

    def _with_values(self, values: Mapping[int, Sequence[str]]) -> list[Reach]:
        nodes = {
            self.levels[position]: frozenset(choices if self.is_of_tree else map(tag_node, choices))
            for position, choices in values.items()
            if position in self.levels and (not self.is_of_tree or all(map(_PLAIN_NODE.fullmatch, choices)))
        }
        return intersections(self.limits, [Reach(nodes, is_exact=len(nodes) == len(values))])


def charted_series(chart: Chart) -> Iterator[Reach]:
    """Yield at least the series of the tree that a chart selects."""
    for pattern in chart.patterns():
        nodes = enumerate(takewhile(_PLAIN_NODE.fullmatch, pattern.split(".")))
        yield Reach({level: frozenset([node]) for level, node in nodes})


def _copied_tags(view: Table, source: Table) -> dict[int, int]:
    """Return, by the position of a tag of a view, the position of the tag by which it selects the rows of a source."""
    if (derivation := view.derivation) is None:
        return {}
    if (private := view.private_tags) is not None:
        if derivation.alert:
            return {position: position for position in private}
        index = [link.table_id for link in derivation.sources].index(source.id)
        return {own: originals[index] for own, originals in derivation.copied_tags or () if own in private}
    positions = {tag.id: position for position, tag in enumerate(source.tags)}
    column_ids = {tag.name: tag.id for tag in source.tags} | dict(derivation.source_columns)
    copied = {own: positions.get(column_ids.get(tag.name, -1)) for own, tag in enumerate(view.tags)}
    return {own: other for own, other in copied.items() if other is not None}


def views_over(
    source: Exposure,
    views: Mapping[int, Sequence[Table]],
    owners_reach: Callable[[Table, Exposure], Sequence[Reach]],
    column_id: int | None = None,
) -> Iterator[Exposure]:
    """Yield the views that read a table or view directly, or with `column_id` one of its columns.

    `views` are listed by the ids of their sources. `owners_reach` returns what a view's owner may read in its source.
    """
    for view in views.get(source.table.id, ()):
        if column_id is not None and not view.reads_column(source.table.id, column_id):
            continue
        copied = _copied_tags(view, source.table)
        levels = {own: source.levels[other] for own, other in copied.items() if other in source.levels}
        yield Exposure(view, owners_reach(view, source), levels, source.is_of_tree)
