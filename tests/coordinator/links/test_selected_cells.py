"""Scopes and slices have the cells that a delete selects at the edge, as found by trying each path and time."""

import random
from contextlib import nullcontext
from itertools import product

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.links.connection import SliceTooLarge
from iotdb_cluster.coordinator.links.selected_cells import SelectionSet, device_slices, hashes_of_rows
from iotdb_cluster.data.link_selections import CellSelection, deleted_series, removed_cells
from iotdb_cluster.links.messages import (
    Scope,
)
from iotdb_cluster.links.pages import RowDecoder
from iotdb_cluster.links.rows import LinkRows, TableMapping
from iotdb_cluster.links.slices import Slice
from iotdb_cluster.schema import PathPattern
from iotdb_cluster.tables.catalog import Category, Table, TableColumn, TreeSource
from iotdb_cluster.tables.layout import device_of_tags, measurement_name
from iotdb_cluster.tables.rows import stored_shape
from tests.coordinator.links.memory_nodes import covers
from tests.support.link_rows import mapping_of, model_of_rows

TAGS = "hall", "meter"
FIELDS = "kw", "kv"
TIMES = range(-2, 4)
TREES = None, TreeSource("root.g"), TreeSource("root.g", restrict=True)


def table_of(view: TreeSource | None) -> Table:
    columns = [("time", ClientType.TIMESTAMP, Category.TIME)]
    columns += [(name, ClientType.STRING, Category.TAG) for name in TAGS]
    columns += [(name, ClientType.INT32, Category.FIELD) for name in FIELDS]
    numbered = tuple(TableColumn(*item, index, source=view and item[0]) for index, item in enumerate(columns))
    return Table("plant", "m", numbered, 1, view=view, next_column_id=len(columns))


def stored_path(table: Table, tags: tuple) -> str:
    return device_of_tags(table.storage_path, [tag and tag.encode() for tag in tags])


def paths_of(table: Table) -> dict[tuple, str]:
    """Return the path of each device by its tags."""
    devices = list(product(["a", "ab", "b"], repeat=2))
    if table.view is None:
        return {tags: stored_path(table, tags) for tags in [*devices, ("a", None)]}
    devices += [] if table.view.restrict else [("a", None), ("b", None), (None, None)]
    return {tags: ".".join(filter(None, ["root.g", *tags])) for tags in devices}


def random_delete(rng: random.Random, table: Table) -> tuple[CellSelection, set[tuple]]:
    """Return a selection, and the tags, time and field of each of its cells."""
    paths = paths_of(table)
    if rng.random() < 0.4:
        foreign = [paths["a", "a"] + ".va", *(["root.other.a.a", "root.g.a"] if table.view else [])]
        rows = rng.sample(list(product([*paths.values(), *foreign], TIMES)), 4)
        tablet = Tablet(Devices([path for path, _ in rows]), stored_shape([]), np.array([time for _, time in rows]), [])
        (selection,) = removed_cells([tablet], deletes=True)
        return selection, {cell for cell in product(paths, TIMES, FIELDS) if (paths[cell[0]], cell[1]) in rows}
    series = {field.name: measurement_name(field) for field in table.fields}
    last = rng.choice(["*", "*", "f99", *series.values()])
    if table.view is None:
        paths["a", None] += ".n"  # a wildcard includes null
        levels = rng.choice(["va", "*"]), *rng.choice(["va", "vb", "*", "*", "n", "*.va"]).split(".")
        nodes = *table.storage_path.split("."), *levels, last
    else:
        levels = rng.choices(["a", "b", "*", "a*"], k=rng.choice([0, 1, 2, 2, 2, 3]))
        nodes = "root", rng.choice("ggg*x"), *levels, *rng.choice([(), (last,), (last,), ("k*",), ("kw*",)])
    pattern = PathPattern(nodes, below=rng.random() < 0.5)
    low, high = sorted(rng.choices(TIMES, k=2))
    cells = product(paths, range(low, high + 1), FIELDS)
    selected = {cell for cell in cells if pattern.matches([*paths[cell[0]].split("."), series[cell[2]]])}
    if nodes[-2] == "n":  # stored paths omit a final null
        pattern = PathPattern((*nodes[:-2], last), below=False)
    return deleted_series([pattern], low, high), selected


def cells_in(scope: Scope, mapping: TableMapping) -> set[tuple]:
    cells = set()
    for item, tags in product(scope.ranges, paths_of(mapping.table)):
        by_name = dict(zip(TAGS, tags, strict=True))
        has_prefixes = all(by_name[name] and by_name[name].startswith(prefix) for name, prefix in item.prefixes)
        if has_prefixes and tuple(map(by_name.get, item.tags)) in item.values:
            times = [time for time in TIMES if item.low <= time * mapping.time_factor <= item.high]
            cells.update(product([tags], times, item.columns or FIELDS))
    for item in scope.rows:
        for tags, time in model_of_rows(mapping, RowDecoder().decode(mapping, item.page)):
            cells.update(product([tuple(map(dict(tags).get, TAGS))], [time / mapping.time_factor], FIELDS))
    return cells


@pytest.mark.parametrize("factor", [1, 1_000])
@pytest.mark.parametrize("view", TREES)
def test_scopes_and_slices_have_exactly_the_selected_cells(view: TreeSource | None, factor: int) -> None:
    rng = random.Random(factor)
    mapping = mapping_of(table := table_of(view), factor=factor)
    names = [stored_path(table, tags) for tags in paths_of(table)]
    hashes = dict(
        zip(paths_of(table), hashes_of_rows(mapping, LinkRows(names, np.ones(len(names)))).tolist(), strict=True)
    )

    def cells_of(*pieces: Slice) -> set[tuple]:
        devices = ((tags, piece) for tags in hashes for piece in pieces if hashes[tags] % piece.parts == piece.part)
        rows = ((tags, time) for tags, piece in devices for time in TIMES if covers(piece.times, time * factor))
        return {(*row, field) for row in rows for field in FIELDS}

    for _ in range(50):
        deletes = dict(random_delete(rng, table) for _ in range(rng.randint(1, 3)))
        expected = set().union(*deletes.values())
        selections = SelectionSet(list(deletes))
        low, high = sorted(factor * time for time in rng.choices(TIMES, k=2))
        piece = Slice(low, high, *rng.choice([(0, 1), (0, 2), (1, 2)]))
        assert expected & cells_of(piece) <= cells_in(selections.scope(mapping, piece, 10_000), mapping) <= expected
        assert all(covers(selections.cells(mapping).times, time * factor) for _, time, _ in expected)
        if (slices := device_slices(selections.cells(mapping), low, high)) is not None:
            assert expected & cells_of(Slice(low, high)) <= cells_of(*slices)


@pytest.mark.parametrize("rows", [1, 2, 300])
def test_a_slice_is_too_large_if_its_listed_rows_exceed_the_limit_and_can_be_divided(rows: int) -> None:
    mapping = mapping_of(table := table_of(None))
    devices = Devices([stored_path(table, ("a", "b"))] * rows)
    tablet = Tablet(devices, stored_shape([]), np.arange(rows), [])
    selections = SelectionSet(list(removed_cells([tablet], deletes=True)))
    piece = Slice(0, rows - 1)
    with pytest.raises(SliceTooLarge) if rows > 1 else nullcontext():
        selections.scope(mapping, piece, 10)
    (listed,) = selections.scope(mapping, piece, 10_000).rows
    assert RowDecoder().decode(mapping, listed.page).times.tolist() == list(range(rows))
