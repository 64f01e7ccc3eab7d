"""Snapshots do not change with the tree, and searches by tag stay right."""

from __future__ import annotations

import random

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import DataType, Encoding
from iotdb_cluster.schema import Glob, PathPattern, SchemaTree, SeriesChange, SeriesFilter, SeriesSpec

NAMES = ["a", "b", "a-b", "c"]


def change(rng: random.Random, tree: SchemaTree) -> None:
    path = ".".join(["root.sg", *(rng.choice(NAMES) for _ in range(rng.randint(1, 4)))])
    step = rng.random()
    try:
        if step < 0.6:
            tags = {key: rng.choice("xy") for key in rng.sample(["k", "l"], rng.randrange(3))}
            alias = f"alias{rng.randrange(30)}" if rng.random() < 0.3 else None
            tree.create_series(SeriesSpec(path, DataType.INT32, Encoding.PLAIN, alias=alias, tags=tags))
        elif step < 0.8:
            tree.alter(path, SeriesChange.upsert(alias=f"alias{rng.randrange(30)}", tags={"k": rng.choice("xyz")}))
        elif step < 0.97:
            tree.delete(PathPattern.parse(path, below=False))
        else:
            tree.delete(PathPattern.parse(path))
    except CallerError:
        pass


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_schema_snapshots_keep_their_content_when_the_tree_changes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.schema.device_index.PAGE_DEVICES_MAX", 4)
    rng = random.Random(seed)
    tree = SchemaTree("root.sg")
    snapshots = []
    for _ in range(8):
        for _ in range(rng.choice([0, 1, 10, 80])):
            change(rng, tree)
        snapshots.append((tree.dump(), len(tree), tree.has_tag("l"), tree.snapshot()))
    tree.delete(PathPattern.parse("root"))
    assert (len(tree), tree.shared_sets, tree.has_tag("k")) == (0, 0, False)
    for data, size, tagged, snapshot in snapshots:
        assert (snapshot.dump(), len(snapshot), snapshot.has_tag("l")) == (data, size, tagged)
        assert SchemaTree.load(snapshot.dump()).dump() == data


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_search_by_tag_matches_a_full_tree_scan(seed: int) -> None:
    rng = random.Random(seed)
    tree = SchemaTree("root.sg")
    everything = PathPattern.parse("root.sg")
    for _ in range(120):
        change(rng, tree)
        key, value = rng.choice("klm"), rng.choice("xyz")
        pattern = rng.choice([everything, PathPattern.parse("root.sg.a"), PathPattern.parse("root.sg.*.b")])
        walked = [series.path for series in tree.match(pattern) if series.tags.get(key) == value]
        globs = Glob(pattern.nodes), Glob((*pattern.nodes, "**"))
        assert (
            sorted(series.path for glob in globs for series in tree.select(glob, SeriesFilter((key, value)))) == walked
        )
        assert tree.has_tag(key) == any(key in series.tags for series in tree.match(everything))
