"""Shared measurement sets, `select_sets` and the compact checkpoint, compared with a dict of series."""

from __future__ import annotations

import json
import random

import pytest
import zstandard

from iotdb_cluster.common.packing import unpack
from iotdb_cluster.common.value_types import DataType, Encoding
from iotdb_cluster.schema import Glob, PathPattern, SchemaTree, SeriesChange, SeriesFilter, SeriesSpec, declaration_of
from tests.schema.test_selection import fits

DOUBLE = declaration_of(SeriesSpec.default("", DataType.DOUBLE))
PATTERNS = ["root.f.**", "root.f.*.*", "root.f.**.a", "root.**.b.**", "root.f.a*.*.*b", "root.f.a.b"]


@pytest.mark.parametrize("seed", range(20))
def test_select_sets_groups_the_matching_series(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.schema.device_index.PAGE_DEVICES_MAX", 4)
    monkeypatch.setattr("iotdb_cluster.schema.view.CACHED_DEVICES_MIN", 0)
    rng, tree, model = random.Random(seed), SchemaTree("root.f"), set[str]()
    nodes = ["a", "a-b", "ab", "b"]
    for step in range(25):
        devices = [".".join(["root.f", *rng.choices(nodes, k=rng.randrange(4))]) for _ in range(4)]
        names = rng.sample(nodes, 2)
        tree.ensure_set(dict.fromkeys(names, DOUBLE), devices)
        model |= {f"{device}.{name}" for device in devices for name in names}
        tree.alter(rng.choice(sorted(model)), SeriesChange.upsert(tags={"step": str(step)}))
        deleted = f"root.f.*.{rng.choice(nodes)}"
        tree.delete(PathPattern.parse(deleted, below=False))
        model = {path for path in model if not fits(deleted, path)}
        pattern, readable = rng.choice(PATTERNS), rng.choice([None, ("root.f.a.**", "root.f.*.*.b")])
        by_device: dict[str, list[str]] = {}
        for path in sorted(model):
            if fits(pattern, path) and (readable is None or any(fits(grant, path) for grant in readable)):
                by_device.setdefault(path.rpartition(".")[0], []).append(path.rpartition(".")[2])
        expected: dict[tuple[object, ...], list[str]] = {}
        for device, own in sorted(by_device.items()):
            expected.setdefault(tuple((name, DOUBLE) for name in own), []).append(device)
        selected = tree.select_sets(Glob.parse(pattern), SeriesFilter(readable=readable))
        assert selected == [(members, measurements) for measurements, members in expected.items()]
        assert len(tree) == len(model)


def test_identical_devices_share_one_measurement_set_and_a_small_checkpoint() -> None:
    tree = SchemaTree("root.f")
    measurements = {f"s{number}": DOUBLE for number in range(10)}
    tree.ensure_set(measurements, [f"root.f.d{number}" for number in range(3_000)])
    for name in measurements:
        tree.create_series(SeriesSpec.default(f"root.f.single.{name}", DataType.DOUBLE))
    assert tree.shared_sets == 1
    assert len(tree.dump()) < 3 * 3_000
    assert SchemaTree.load(tree.dump()).dump() == tree.dump()


def test_adding_a_series_to_a_wide_device_does_not_copy_its_measurements() -> None:
    tree = SchemaTree("root.f")
    tree.ensure_set({f"s{number}": DOUBLE for number in range(1_000)}, ["root.f.d"])
    measurements = tree.measurements("root.f.d")
    tree.create_series(SeriesSpec.default("root.f.d.added", DataType.DOUBLE))
    assert tree.measurements("root.f.d") is measurements


def test_compact_schema_checkpoint_has_a_stable_encoding() -> None:
    tree = SchemaTree("root.f")
    tree.create_series(SeriesSpec("root.f.b.s", DataType.INT32, Encoding.RLE, alias="x", tags={"k": "v"}))
    tree.create_series(SeriesSpec("root.f.a.s", DataType.TEXT, Encoding.PLAIN))
    data = tree.dump()
    head, frames = unpack(data[9:])
    assert (data[:5], json.dumps(head)) == (b"TREE\x02", '{"storage_group": "root.f"}')
    assert [zstandard.decompress(frame) for frame in frames] == [
        b"root.f.a\nroot.f.b",
        b'[["s",5,0,1,null,[]]]\n[["s",1,2,1,"x",[]]]',
        b"\0\1\0\0\0\0\0\0",
        b'[]\n[[[["k","v"]],[],["s"]]]',
        b"\0\1\0\0\0\0\0\0",
    ]
