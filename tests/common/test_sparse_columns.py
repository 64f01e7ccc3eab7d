"""Sparse columns behave like lists with None for null."""

import random

import numpy as np
import pytest

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.sparse_columns import SparseColumn, compact, concat_optional, take_rows_of
from iotdb_cluster.common.value_types import DataType


def random_cells(rng: random.Random, kind: DataType, count: int) -> list:
    share = rng.choice([0, 0.03, 0.03, 0.1, 0.6, 1])
    values = (rng.randrange(1_000) if rng.random() < share else None for _ in range(count))
    return [b"%d" % value if value is not None and kind is DataType.TEXT else value for value in values]


@pytest.mark.parametrize("kind", [DataType.INT32, DataType.TEXT])
@pytest.mark.parametrize("seed", range(10))
def test_selected_rows_equal_those_of_a_list(kind: DataType, seed: int) -> None:
    rng = random.Random(seed)
    lists = [random_cells(rng, kind, 200) for _ in range(12)]
    columns = [compact(Column.of(kind, cells)) for cells in lists]
    assert SparseColumn in map(type, columns)
    distinct = np.array(rng.sample(range(200), 70))
    mask = np.isin(np.arange(200), distinct)
    slices = [slice(17, 90), slice(90, 17), slice(None, None, -1), slice(150, 3, -7), slice(-20, None)]
    for index in [*slices, distinct, np.sort(distinct), distinct[:0], mask]:
        rows = np.arange(200)[index].tolist()
        taken = take_rows_of([None, *columns], index)
        assert taken[0] is None
        for cells, column, selected in zip(lists, columns, taken[1:], strict=True):
            assert selected.tolist() == column[index].tolist() == [cells[row] for row in rows]
    for cells, column in zip(lists, columns, strict=True):
        assert column[np.array([5, 5, 2])].tolist() == [cells[5], cells[5], cells[2]]
        assert column.masked(mask).tolist() == [cell if mask[row] else None for row, cell in enumerate(cells)]
        assert column.value_count == len(column.present()[1]) == len(cells) - cells.count(None)


@pytest.mark.parametrize("kind", [DataType.INT32, DataType.TEXT])
@pytest.mark.parametrize("seed", range(20))
def test_concatenated_columns_equal_concatenated_lists(kind: DataType, seed: int) -> None:
    rng = random.Random(seed)
    lists = [random_cells(rng, kind, rng.choice([0, 3, 40, 300])) for _ in range(4)] + [[None] * rng.choice([1, 5_000])]
    rng.shuffle(lists)
    parts = [(len(cells), compact(Column.of(kind, cells)) if any(cells) or not cells else None) for cells in lists]
    expected = [
        cell if column is not None else None for (_, column), cells in zip(parts, lists, strict=True) for cell in cells
    ]
    joined = concat_optional(parts)
    assert ([None] * len(expected) if joined is None else joined.tolist()) == expected


@pytest.mark.parametrize("values", [30, 3_000, 20_000])
def test_shuffled_rows_of_long_columns_equal_those_of_full_ones(values: int) -> None:
    rng, count = np.random.default_rng(values), 200_000
    rows = [np.sort(rng.choice(count, values, replace=False)) for _ in range(14)]
    columns = [SparseColumn(DataType.DOUBLE, count, present, rng.random(values)) for present in rows]
    index = rng.permutation(9_000) + 50_000
    for column, taken in zip(columns, take_rows_of(columns, index), strict=True):
        assert taken.tolist() == column.dense()[index].tolist()


def test_memory_of_concatenated_columns_follows_their_values() -> None:
    short = Column(DataType.DOUBLE, np.ones(10))
    joined = concat_optional([(10**9, None), (10, short), (10**9, None)])
    assert (len(joined), joined.nbytes) == (2 * 10**9 + 10, 160)
