"""Translates a glob and a series filter into the 0.12 patterns that log entries can hold."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from iotdb_cluster.common.cache import Memo
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema.device_patterns import glob_nodes, split_series_pattern
from iotdb_cluster.schema.globs import ANY, ANY_DEPTH, Glob, is_glob_node
from iotdb_cluster.schema.paths import join_path, split_path
from iotdb_cluster.schema.series_filter import SeriesFilter
from iotdb_cluster.schema.view import SchemaView


def covering_patterns(view: SchemaView, glob: Glob, series_filter: SeriesFilter) -> list[tuple[str, ...]]:
    """Return a few fixed-length patterns, as tuples of nodes, that together match exactly the selected series.

    A series that is created later matches one of them only if it matches the glob, but it may not pass the filter. The
    filter may restrict types, templates and aliases.
    """
    sets = view.selection(glob, SeriesFilter(aliases=series_filter.aliases)).sets()
    excluded = _with_ancestors(
        device
        for devices, items in sets
        if not all(series_filter.accepts_declaration(f) for _, f in items)
        for device in devices
    )
    names, last = split_series_pattern(glob_nodes(glob))[1], ANY if glob.nodes[-1] == ANY_DEPTH else glob.nodes[-1]
    forms = Memo(partial(_device_form, glob.nodes))
    patterns: set[tuple[str, ...]] = set()
    for devices, items in sets:
        chosen = [name for name, declaration in items if series_filter.accepts_declaration(declaration)]
        by_name = list(filter(names.matches, chosen))  # the others match by their alias
        for device in interruptible(devices if chosen else ()):
            nodes = split_path(device)
            if device in excluded:
                patterns.update((*nodes, name) for name in chosen)
                continue
            literal, form = forms[len(nodes)]
            while join_path(nodes[:literal]) in excluded:
                literal += 1
            ends = [last] if by_name and _is_v012_compatible(last) else by_name
            patterns.update((*nodes[:literal], *form[literal:], end) for end in ends)
            if len(by_name) < len(chosen):
                patterns.update((*nodes, name) for name in chosen if name not in by_name)
    # Real paths go first: a pattern also removes a series by its alias, but does not match its points.
    return sorted(patterns, key=lambda nodes: (any(map(is_glob_node, nodes)), nodes))


def _is_v012_compatible(node: str) -> bool:
    """Return whether a node of a glob has the same meaning in a 0.12 pattern."""
    return not is_glob_node(node) or "*" not in node[:-1]


def _device_form(nodes: Sequence[str], length: int) -> tuple[int, tuple[str, ...]]:
    """Expand a glob into a pattern for devices whose paths have `length` nodes.

    Returns how many leading nodes must be replaced by the device's own, and the nodes of the pattern.
    """
    if nodes.count(ANY_DEPTH) == 1:
        index = nodes.index(ANY_DEPTH)
        nodes = (*nodes[:index], *[ANY] * (length + 2 - len(nodes)), *nodes[index + 1 :])
    form = (*[ANY_DEPTH] * (length + 1 - len(nodes)), *nodes[:-1])  # aligned at the end if `**` remains
    ambiguous = [index + 1 for index, node in enumerate(form) if not _is_v012_compatible(node)]
    return length if nodes[-1] == ANY_DEPTH else max(ambiguous, default=1), form


def _with_ancestors(devices: Iterable[str]) -> set[str]:
    paths: set[str] = set()
    for device in interruptible(devices):
        for path in _ancestors(device):
            if path in paths:
                break
            paths.add(path)
    return paths


def _ancestors(path: str) -> Iterator[str]:
    nodes = split_path(path)
    return (join_path(nodes[:length]) for length in range(len(nodes), 0, -1))
