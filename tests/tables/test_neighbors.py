"""Neighbor columns equal those of plain loops, however a device's rows are divided into runs."""

import math
import random
from itertools import pairwise

import numpy as np
import pyarrow as pa
import pytest

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.scans.fragments import NeighborColumn, Neighbors
from iotdb_cluster.tables.scans.neighbors import find_edges, with_neighbors

VALUES = (None, None, None, 0.5, -2.0, 3.0, 7.25, 100.0, math.inf, math.nan)


def random_case(seed):
    rng = random.Random(seed)
    count = rng.randint(1, 60)
    table = {name: rng.choices(VALUES[rng.choice((0, 3)) :], k=count) for name in "ab"}
    columns = []
    for index in range(rng.randint(1, 3)):
        function = rng.choice(("shift", "count", "sum", "min", "max"))
        first = rng.randint(-7, 3)
        last = first if function == "shift" else first + rng.randint(0, 8)
        among = rng.choice(("", "a", "b"))
        columns.append(NeighborColumn(f"n{index}", ClientType.DOUBLE, function, rng.choice("ab"), first, last, among))
    starts = np.array([0, *sorted(rng.choices(range(count), k=rng.randint(0, 5))), count])
    rows = pa.record_batch(table, pa.schema(dict.fromkeys(table, pa.float64())))
    return rows, Neighbors(columns, [], "", "", {}), starts


def expected_column(rows, column):
    table = rows.to_pylist()
    present = [index for index, row in enumerate(table) if not column.among or row[column.among] is not None]
    results = [None] * len(table)
    for rank, index in enumerate(present):
        frame = [table[row] for other, row in enumerate(present) if column.first <= other - rank <= column.last]
        values = [row[column.operand] for row in frame if row[column.operand] is not None]
        values.sort(key=lambda value: (math.isnan(value), value))
        if column.function == "count":
            results[index] = len(values)
        elif values:
            results[index] = {"sum": sum(values), "max": values[-1]}.get(column.function, values[0])
    return list(map(repr, results))


@pytest.mark.parametrize("first_seed", [0, 150])
def test_each_run_is_computed_on_its_own(first_seed):
    for seed in range(first_seed, first_seed + 150):
        rows, neighbors, starts = random_case(seed)
        result = with_neighbors(rows, neighbors, starts)
        for column in neighbors.columns:
            expected = [cell for begin, end in pairwise(starts) for cell in expected_column(rows[begin:end], column)]
            assert list(map(repr, result[column.name].to_pylist())) == expected, seed


@pytest.mark.parametrize("first_seed", [0, 150])
def test_the_edges_of_runs_suffice_to_compute_their_pending_rows(first_seed):
    for seed in range(first_seed, first_seed + 150):
        rows, neighbors, starts = random_case(seed)
        runs = [rows[begin:end] for begin, end in pairwise(starts)]
        is_pending, is_edge = np.hstack([find_edges(run, neighbors, np.array([0, len(run)])) for run in runs])
        inner = pa.concat_batches([with_neighbors(run, neighbors) for run in runs])
        joined = with_neighbors(rows.filter(is_edge), neighbors).filter(is_pending[is_edge])
        for column in neighbors.columns:
            cells = np.array(inner[column.name].to_pylist(), object)
            cells[is_pending] = joined[column.name].to_pylist()
            assert list(map(repr, cells)) == expected_column(rows, column), seed
