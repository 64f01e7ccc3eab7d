"""Patterns of the tree dialect on a tree of series, against every path matched by a regular expression."""

from __future__ import annotations

import re
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.schema import NO_FILTER, AliasMatching, Glob, SchemaTree, SeriesFilter, SeriesSpec

NAMES = ["a", "ab", "b", "a b"]
PATHS = st.lists(st.sampled_from(NAMES), min_size=1, max_size=4).map(lambda nodes: ".".join(("root", "x", *nodes)))
NODES = ["a", "b", "x", "*", "**", "a*", "*b"]
PATTERNS = st.lists(st.sampled_from(NODES), max_size=5).map(lambda nodes: ".".join(("root", *nodes)))
CHOICES = st.sampled_from(
    [
        NO_FILTER,
        SeriesFilter(named="b."),
        SeriesFilter(tag=("k", "b")),
        SeriesFilter(type="TEXT"),
        SeriesFilter(readable=("root.x.a", "root.x.a.**", "root.x.*.b", "root.x.*.b.**")),
    ]
)


def fits(pattern: str, path: str) -> bool:
    """Return whether a path matches a pattern of the tree dialect, using a regular expression."""
    forms = {"**": r"[^.]+(?:\.[^.]+)*", "*": r"[^.]+"}
    nodes = [forms.get(node) or re.escape(node).replace(r"\*", "[^.]*") for node in pattern.split(".")]
    return re.fullmatch(r"\.".join(nodes), path) is not None


def passes_filter(choice: SeriesFilter, path: str) -> bool:
    name = path.rpartition(".")[2]
    readable = path.startswith("root.x.a.") or path == "root.x.a" or re.match(r"root\.x\.[^.]+\.b(\.|$)", path)
    return (
        choice.named in path
        and (choice.tag is None or name == "b")
        and (not choice.type or name == "a")
        and (choice.readable is None or bool(readable))
    )


def tree_of(paths: set[str]) -> SchemaTree:
    tree = SchemaTree("root.x")
    for path in paths:
        name = path.rpartition(".")[2]
        kind = DataType.TEXT if name == "a" else DataType.INT32
        tree.create_series(SeriesSpec.default(path, kind) if name != "b" else _tagged(path, name, kind))
    return tree


def _tagged(path: str, name: str, kind: DataType) -> SeriesSpec:
    plain = SeriesSpec.default(path, kind)
    return SeriesSpec(path, kind, plain.encoding, tags={"k": name})


@pytest.mark.slow
@settings(max_examples=300)
@given(st.sets(PATHS, max_size=12), PATTERNS, CHOICES)
def test_selected_series_and_their_counts_match_a_regex_model(
    paths: set[str], pattern: str, choice: SeriesFilter
) -> None:
    selection = tree_of(paths).selection(Glob.parse(pattern), choice)
    wanted = {path for path in paths if fits(pattern, path) and passes_filter(choice, path)}
    listed = [path for path, _, _ in selection.series()]
    assert set(listed) == wanted
    assert len(listed) == len(wanted) == selection.count()
    for level in range(6):
        prefixes = [path.split(".")[: level + 1] for path in wanted if len(path.split(".")) > level]
        assert selection.count_by_level(level) == Counter(map(".".join, prefixes))


@settings(max_examples=300)
@given(st.sets(PATHS, max_size=12), PATTERNS)
def test_selected_nodes_and_devices_match_a_regex_model(paths: set[str], pattern: str) -> None:
    selection = tree_of(paths).selection(Glob.parse(pattern))
    split = [path.split(".") for path in paths]
    nodes = {".".join(path[:length]) for path in split for length in range(3, len(path) + 1)}
    devices = {path.rpartition(".")[0] for path in paths}
    matching = {path for path in nodes if fits(pattern, path)}
    kinds = {path: "TIMESERIES" if path in paths else "DEVICE" if path in devices else "INTERNAL" for path in matching}
    assert selection.nodes() == sorted(kinds.items())
    assert [path for path, *_ in selection.devices()] == sorted(path for path in devices if fits(pattern, path))
    for level in range(6):
        prefixes = {".".join(path.split(".")[: level + 1]) for path in matching if len(path.split(".")) > level}
        assert selection.count_nodes(level) == len(prefixes)


def test_count_nodes_includes_only_readable_paths() -> None:
    tree = tree_of({"root.x.a.b", "root.x.b.b", "root.x.b.a.a"})
    selection = tree.selection(Glob.parse("root.**"), SeriesFilter(readable=("root.x.b.**",)))
    assert [selection.count_nodes(level) for level in range(6)] == [1, 1, 1, 2, 1, 0]


def test_alias_matches_only_a_literal_last_node_by_default() -> None:
    tree = SchemaTree("root.x")
    plain = SeriesSpec.default("root.x.d.s", DataType.INT32)
    tree.create_series(SeriesSpec(plain.path, plain.type, plain.encoding, alias="other"))
    for pattern, shown in (("root.x.d.other", "root.x.d.other"), ("root.**.s", "root.x.d.s")):
        (series,) = tree.select(Glob.parse(pattern))
        assert (series.path, f"{series.device}.{series.alias}" if series.by_alias else series.path) == (
            "root.x.d.s",
            shown,
        )
        assert tree.selection(Glob.parse(pattern)).count() == 1
    for pattern in ("root.x.*.othe*", "root.**.*r"):
        glob = Glob.parse(pattern)
        assert list(tree.select(glob)) == []
        assert [match.path for match in tree.select(glob, SeriesFilter(aliases=AliasMatching.ALL))] == ["root.x.d.s"]
    assert tree.selection(Glob.parse("root.**.other"), SeriesFilter(aliases=AliasMatching.NONE)).count() == 0
    assert tree.selection(Glob.parse("root.x.d.*"), SeriesFilter(aliases=AliasMatching.ALL)).count() == 1
