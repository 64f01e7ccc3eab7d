"""A schema whose paths are packed behaves like a dictionary of its devices, and takes less memory."""

import random
import tracemalloc

import pytest

from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.schema import Glob, PathPattern, SchemaTree, SeriesSpec, checkpoint, device_index
from iotdb_cluster.schema.series_declaration import declaration_of

MEASUREMENTS = {"s": declaration_of(SeriesSpec.default("root.db.d.s", DataType.INT32))}
NODES = ["a", "a-b", "ab", "b", "ü", "中", "c", "d"]


def paths_of(tree, prefix="root.db", after="") -> list[str]:
    return [path for page in tree.pages_below(prefix, after) for path in page.paths]


@pytest.mark.parametrize("seed", range(10))
def test_a_packed_index_has_the_devices_of_a_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device_index, "PAGE_DEVICES_MAX", 6)
    monkeypatch.setattr(device_index, "PUT_DEVICES_MAX", 1)
    monkeypatch.setattr(device_index, "UNPACKED_PAGES_MAX", seed % 3)
    monkeypatch.setattr(checkpoint, "DECODED_BYTES_PER_STEP", 40)
    rng, tree, model, snapshots = random.Random(seed), SchemaTree("root.db"), set[str](), []

    def draw() -> str:
        return ".".join(["root.db", *rng.choices(NODES, k=rng.randint(1, 3))])

    for step in range(60):
        added, removed, prefix = [draw() for _ in range(12)], [draw() for _ in range(12)], draw()
        tree.ensure_set(MEASUREMENTS, added)
        tree.remove_devices(removed, with_labels=True)
        model = model.union(added).difference(removed)
        if step % 10 == 5:
            tree.delete(PathPattern.parse(prefix))
            model = {path for path in model if not f"{path}.".startswith(f"{prefix}.")}
        if step % 10 == 9:
            tree = SchemaTree.load(tree.dump())
        snapshots.append((tree.snapshot(), sorted(model)))
        after, nodes = draw(), rng.sample(NODES, 2)
        below = sorted(path for path in model if f"{path}.".startswith(f"{prefix}.") and path > after)
        assert paths_of(tree, prefix, after) == below
        searched = [path for _, page in tree.search_devices(["root.db"], {1: nodes}) for path in page.paths]
        assert searched == sorted(path for path in model if set(path.split(".")[3:4]) & set(nodes))
        assert [bool(tree.measurements(path).items) for path in added] == [path in model for path in added]
        matched = [device for devices, _ in tree.select_sets(Glob.parse("root.db.*.a*.s")) for device in devices]
        assert matched == sorted(path for path in model if path.count(".") == 3 and path.split(".")[3][0] == "a")
    for snapshot, expected in snapshots:
        assert paths_of(snapshot) == snapshot.all_devices().paths == expected


def test_packing_saves_memory_and_does_not_change_the_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    count, tree = 40_000, SchemaTree("root.db")
    tree.ensure_set(MEASUREMENTS, (f"root.db.v{number % 200}.trip{number}" for number in range(count)))
    data = tree.dump()
    monkeypatch.setattr(device_index, "UNPACKED_PAGES_MAX", 0)
    tracemalloc.start()
    try:
        packed = SchemaTree.load(data)
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held < 55 * count
    assert packed.dump() == data
