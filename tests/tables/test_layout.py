"""Tests the encoding of tags as device paths, and the path patterns that a DELETE produces."""

import random
from itertools import product

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.schema import check_series_path
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables import layout
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.layout import SplitPaths, devices_of_tags, tag_node
from iotdb_cluster.tables.parsing.parser import parse_condition
from iotdb_cluster.tables.writes.deletes import deleted_ranges

VALUES = st.none() | st.sampled_from(["", "a", "b", "n", "*", "time", "a.b", "%41", '"', "\n\0"]) | st.text(max_size=4)


def paths_of(rows: list[tuple[str | None, ...]]) -> list[str]:
    devices = devices_of_tags("root.$1", [Column.of(DataType.TEXT, tag) for tag in zip(*rows, strict=True)], len(rows))
    return list(devices.of_rows(len(rows)))


@given(st.lists(st.tuples(VALUES, VALUES, VALUES), min_size=1, max_size=8))
def test_tags_round_trip_through_device_path(rows: list[tuple[str | None, ...]]) -> None:
    paths = paths_of(rows)
    for row, path in zip(rows, paths, strict=True):
        length = max((position + 1 for position, value in enumerate(row) if value is not None), default=0)
        assert check_series_path(f"{path}.r") == ("root", "$1", *map(tag_node, row[:length]), "r")
    decoded = zip(*(SplitPaths(paths).tag(position).tolist() for position in range(3)), strict=True)
    assert [tuple(value if value is None else value.decode() for value in row) for row in decoded] == rows


@pytest.mark.parametrize("hashes_collide", [False, True])
@pytest.mark.parametrize("seed", range(6))
def test_recurring_tags_get_the_device_of_each_row(
    seed: int, hashes_collide: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if hashes_collide:
        monkeypatch.setattr(layout, "HASH_FACTOR", np.uint64(0))
    rng = random.Random(seed)
    values = [None, "", "\0", "a", "a\0", "a.b", "12345678", "123456789", "12345678é", "x" * 16 + "1", "x" * 16 + "2"]
    values += [f"m{number}" for number in range(rng.choice([0, 30, 3_000]))]
    rows = [(rng.choice(values), rng.choice(values[:2])) for _ in range(layout.HASHED_ROWS_MIN + 9)]
    first, last = (Column.of(DataType.TEXT, tag)[3:] for tag in zip(*rows, strict=True))
    devices = devices_of_tags("root.$1", [first, None, last], len(first))
    encoded = [[value if value is None else value.encode() for value in (a, None, b)] for a, b in rows[3:]]
    expected = [layout.device_of_tags("root.$1", tags) for tags in encoded]
    assert list(devices.of_rows(len(first))) == expected
    assert list(devices.names) == list(dict.fromkeys(expected))


def test_tag_path_encoding_is_stable() -> None:
    assert paths_of([("a.é", None, "", None)]) == ["root.$1.va%2E%C3%A9.n.v"]


def test_delete_patterns_match_the_selected_devices() -> None:
    table = Table("d", "t", tuple(TableColumn(name, ClientType.STRING, Category.TAG) for name in "abc"), 1)
    rows = list(product([None, "x", "*"], repeat=3))
    for wanted in product([..., None, "x", "*"], repeat=3):
        tests = {name: value for name, value in zip("abc", wanted, strict=True) if value is not ...}
        text = " AND ".join(
            f"{name} IS NULL" if value is None else f"{name} = '{value}'" for name, value in tests.items()
        )
        condition = parse_condition(text, ParseContext()) if text else None
        (patterns,) = deleted_ranges(table, condition, ParseContext()).values()
        for row, path in zip(rows, paths_of(rows), strict=True):
            matched = any(pattern.matches([*path.split("."), "f1"]) for pattern in patterns)
            assert matched == all(row["abc".index(name)] == value for name, value in tests.items()), (text, row)
