"""Patterns for deletes, and deletes in steps, compared with matching every path."""

import random

import pytest

from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.schema import (
    AliasMatching,
    Glob,
    PathPattern,
    SchemaTree,
    SeriesFilter,
    SeriesSpec,
    covering_patterns,
    device_index,
    split_path,
    template_declarations,
    view,
)

NODES = ["a", "ab", "b", '"a.b"']
EVERY_SERIES = PathPattern.parse("root")


def random_path(rng: random.Random) -> str:
    return ".".join(["root.db", *rng.choices(NODES, k=rng.randint(1, 4))])


def random_tree(rng: random.Random) -> SchemaTree:
    tree = SchemaTree("root.db")
    for _ in range(rng.choice([0, 1, 5])):
        tree.ensure_set(template_declarations("t", False, [("a", "INT32", "PLAIN", "SNAPPY")]), [random_path(rng)])
    tree.ensure_series([SeriesSpec.default(random_path(rng), DataType.INT32) for _ in range(60)])
    return tree


@pytest.mark.parametrize("seed", range(20))
def test_delete_patterns_match_the_selected_series_and_never_exceed_the_glob(seed: int) -> None:
    rng = random.Random(seed)
    tree = random_tree(rng)
    existing = tree.match(EVERY_SERIES)
    for _ in range(20):
        glob = Glob(("root", *rng.choices([*NODES, "db", "*", "*", "**", "**", "**", "a*", "*b"], k=rng.randint(1, 4))))
        template = rng.choice([None, "", "t"])
        choice = SeriesFilter(template=template, aliases=AliasMatching.ALL)
        patterns = [PathPattern(nodes, below=False) for nodes in covering_patterns(tree, glob, choice)]
        for series in existing:
            nodes = split_path(series.path)
            is_chosen = glob.matches(nodes) and template in (None, dict(series.hidden).get("$template", ""))
            assert any(pattern.matches(nodes) for pattern in patterns) == is_chosen, (glob, template, series)
        for nodes in [split_path(random_path(rng)) for _ in range(20)]:
            assert glob.matches(nodes) or not any(pattern.matches(nodes) for pattern in patterns), (glob, nodes)
        assert not any(tree.has_rejected(pattern, choice) for pattern in patterns)


def test_delete_needs_one_pattern_per_subtree_without_templates() -> None:
    tree = SchemaTree("root.db")
    tree.ensure_set(template_declarations("t", False, [("s", "INT32", "PLAIN", "SNAPPY")]), ["root.db.m0.d0"])
    tree.ensure_series([SeriesSpec.default(f"root.db.m{n % 2 + 1}.d{n}.s", DataType.INT32) for n in range(50)])
    patterns = covering_patterns(tree, Glob.parse("root.**.s"), SeriesFilter(template=""))
    assert [".".join(nodes) for nodes in patterns] == ["root.db.m1.*.s", "root.db.m2.*.s"]


@pytest.mark.parametrize("seed", range(10))
def test_deleting_in_steps_removes_the_matching_series(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device_index, "PAGE_DEVICES_MAX", 2)
    monkeypatch.setattr(device_index, "PUT_DEVICES_MAX", 1)
    monkeypatch.setattr(view, "PAGE_DEVICES_MAX", 2)
    rng = random.Random(seed)
    tree = random_tree(rng)
    patterns = [PathPattern.parse(text) for text in ("root.db.*.a", f"root.db.{rng.choice(NODES)}")]
    kept = [s for s in tree.match(EVERY_SERIES) if not any(p.matches(split_path(s.path)) for p in patterns)]
    low: str | None = ""
    steps = 0
    while low is not None:
        high = tree.step_end(patterns, low)
        for pattern in patterns:
            tree.delete(pattern, (low, high))
        low, steps = high, steps + 1
    assert (tree.match(EVERY_SERIES), len(tree)) == (kept, len(kept))
    assert steps > 1
