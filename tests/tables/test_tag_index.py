"""Searches by tag find the devices of a model, with and without the index, at a cost that the fleet does not change."""

import random
import re
from collections.abc import Iterable, Sequence
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.common.cache import cache_statistics, clear_caches
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.schema import PathPattern, SchemaTree, SchemaView, SeriesSpec, device_index, tag_index, view
from iotdb_cluster.schema.series_declaration import declaration_of
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.granted_devices import GrantedDevices
from iotdb_cluster.tables.layout import ROW_MARKER, attribute_key, device_of_tags, tag_node
from iotdb_cluster.tables.scans.devices import find_devices
from iotdb_cluster.tables.writes.deletes import device_pattern

TAGS = [TableColumn(name, ClientType.STRING, Category.TAG, number) for number, name in enumerate(("site", "k", "unit"))]
NOTE = TableColumn("note", ClientType.STRING, Category.ATTRIBUTE, 3)
TABLE = Table("plant", "m", (*TAGS, NOTE), id=7)
MEASUREMENTS = {ROW_MARKER: declaration_of(SeriesSpec.default("root.db.d.r", DataType.BOOLEAN))}
VALUES = ["a", "a-1", "ab", "a.b", "", "n", "ü%41", "v"]
Tags = tuple[str | None, ...]


def path_of(tags: Tags) -> str:
    return device_of_tags(TABLE.storage_path, [None if value is None else value.encode() for value in tags])


def paths_with(tree: SchemaView, wanted: dict[int, list[str]], after: str = "") -> list[str]:
    nodes = {position: list(map(tag_node, values)) for position, values in wanted.items()}
    tree.prepare_search([tree.database], nodes)
    return [path for _, page in tree.search_devices([tree.database], nodes, after) for path in page.paths]


def matching(model: Iterable[Tags], wanted: dict[int, list[str]]) -> list[Tags]:
    return [tags for tags in model if all(tags[position] in values for position, values in wanted.items())]


@pytest.mark.parametrize("seed", range(12))
def test_searches_agree_with_a_model_while_devices_come_and_go(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device_index, "PAGE_DEVICES_MAX", 16)
    monkeypatch.setattr(device_index, "PUT_DEVICES_MAX", 1)
    monkeypatch.setattr(device_index, "UNPACKED_PAGES_MAX", seed % 2 * 1_000)
    monkeypatch.setattr(tag_index, "BUCKETS", (5, 4_096)[seed % 3 > 0])
    monkeypatch.setattr(tag_index, "BUCKET_CHARS_MAX", (200, 10_000)[seed % 4 > 0])
    monkeypatch.setattr(view, "UNINDEXED_DEVICES_MAX", 0)
    monkeypatch.setattr(view, "DEVICES_PER_LOOKUP", 1)
    monkeypatch.setattr(view, "LOOKUPS_PER_PAGE", 3)
    monkeypatch.setattr(view, "FEW_LINES_MAX", seed)
    rng, tree = random.Random(seed), SchemaTree(TABLE.storage_path)
    notes: dict[Tags, str | None] = {}
    snapshots = []

    def draw(count: int) -> list[Tags]:
        return [tuple(rng.choices([*VALUES, None], k=3)) for _ in range(count)]

    with patch.object(tag_index.TagIndex, "search", autospec=True, side_effect=tag_index.TagIndex.search) as searches:
        for step in range(120):
            *added, single = draw(6)
            tree.ensure_set(MEASUREMENTS, map(path_of, added))
            tree.ensure_series([SeriesSpec.default(f"{path_of(single)}.{ROW_MARKER}", DataType.BOOLEAN)])
            tree.put_attributes(ROW_MARKER, {path_of(single): ((attribute_key(NOTE), str(step)),)})
            notes = dict.fromkeys(added) | notes | {single: str(step)}
            first, second = rng.choices(list(notes), k=2)
            tree.remove_devices([path_of(first)], with_labels=True)
            tree.delete(device_pattern(path_of(second)))
            notes = {tags: note for tags, note in notes.items() if tags not in (first, second)}
            if step % 50 == 49:
                clear_caches()
            wanted = {at: rng.sample(VALUES, rng.randint(1, 3)) for at in rng.sample(range(3), rng.randint(1, 2))}
            expected = {path_of(tags): [*tags, notes[tags]] for tags in matching(notes, wanted)}
            by_name = {TAGS[position].name: values for position, values in wanted.items()}
            assert find_devices(tree, TABLE, by_name, TABLE.columns, len(expected)) == expected
            assert not expected or find_devices(tree, TABLE, by_name, (), len(expected) - 1) is None
            unindexed = SchemaTree.load(tree.dump()).snapshot()
            after = path_of(draw(1)[0])
            later = sorted(path for path in expected if path > after)
            assert paths_with(tree, wanted, after) == paths_with(unindexed, wanted, after) == later
            snapshots.append((tree.snapshot(), wanted, sorted(expected)))
        assert searches.call_count > 20
    for snapshot, wanted, paths in snapshots:
        assert paths_with(snapshot, wanted) == paths


def fleet(count: int) -> SchemaTree:
    tree = SchemaTree(TABLE.storage_path)
    tree.ensure_set(MEASUREMENTS, [path_of((f"s{n % 50}", f"k{n // 20}", f"u{n}")) for n in range(count)])
    return tree


def units(tree: SchemaTree, granted: GrantedDevices | None = None, **tags: Sequence[str]) -> Any:
    devices = find_devices(tree, TABLE, tags, TAGS[2:], 100, granted)
    return devices and sorted(unit for (unit,) in devices.values())


def test_a_search_reads_no_page_once_the_index_is_built_and_deletes_release_it() -> None:
    clear_caches()
    tree = fleet(12_000)
    assert units(tree, unit=["u17"]) is None
    for _ in range(20):
        units(tree, k=["k3"])
        units(tree, unit=["u17"])
    assert 12_000 * 2 * 10 < cache_statistics()["tag_indexes"].bytes < 12_000 * 2 * 40
    with patch.object(device_index.DeviceIndex, "scan", side_effect=AssertionError):
        tree.ensure_set(MEASUREMENTS, [path_of(("s0", "k3", "new"))])
        assert units(tree, unit=["u17", "new", "none"]) == ["new", "u17"]
        assert units(tree, k=["k3"]) == ["new", *(f"u{number}" for number in range(60, 80))]
        granted = GrantedDevices(frozenset(frozenset({(2, frozenset([unit]))}) for unit in ("u5", "u61")))
        assert (units(tree, granted), units(tree, granted, k=["k3"])) == (["u5", "u61"], ["u61"])
    tree.remove_devices(tree.all_devices().paths[:4_000], with_labels=True)
    assert cache_statistics()["tag_indexes"].bytes == 0


@pytest.mark.parametrize("other", [None, "root.$7.*.vab.*", "root.$7.va*.*", "root.$7.va.r", "root.db.va.*"])
def test_a_tombstone_of_named_devices_covers_what_its_regular_expression_matches(other: str | None) -> None:
    values = [*VALUES, "a b#+", "=@,:/_", "\\|)", None]
    paths = sorted({path_of((site, k)) for site in values for k in values})
    patterns = [*map(device_pattern, paths[::3]), *([PathPattern.parse(other, below=False)] if other else [])]
    tombstone = Tombstone((1, 1), regex := "|".join(pattern.regex() for pattern in patterns), 0, 1)
    assert tombstone.devices == ([] if other else paths[::3])
    expected = [re.fullmatch(regex, f"{path}.r") is not None for path in paths]
    assert [tombstone.covers(f"{path}.r") for path in paths] == tombstone.covers_each(paths, "r").tolist() == expected


def test_grants_on_different_tags_limit_a_search() -> None:
    granted = GrantedDevices(frozenset(frozenset({(at, frozenset([text]))}) for at, text in ((0, "s1"), (2, "u7"))))
    assert units(fleet(60), granted) == ["u1", "u51", "u7"]
