"""The comparison of a bulk write's rows agrees with a dictionary of cells, also if it has to sort on disk."""

import random
import re
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.writes import repeated_rows
from iotdb_cluster.tables.writes.batches import TableBatch
from iotdb_cluster.tables.writes.repeated_rows import RowComparison

TIME = TableColumn("time", ClientType.TIMESTAMP, Category.TIME, id=0)
UNIT = TableColumn("unit", ClientType.STRING, Category.TAG, id=1)
VALUES = {
    TableColumn("model", ClientType.STRING, Category.ATTRIBUTE, id=2): ["A", ""],
    TableColumn("level", ClientType.FLOAT, Category.FIELD, id=3): [0.0, -0.0, 1.5, float("nan"), -float("nan")],
    TableColumn("total", ClientType.INT64, Category.FIELD, id=4): [0, -1, 2**62, 2**62 + 1],
    TableColumn("ok", ClientType.BOOLEAN, Category.FIELD, id=5): [False, True],
    TableColumn("note", ClientType.TEXT, Category.FIELD, id=6): ["", "x", "x" * 100],
}
TABLE = Table("plant", "pumps", (TIME, UNIT, *VALUES), 7)
Row = tuple[int, int, dict[TableColumn, Any]]  # the time, its remainder, and the tag and values


class Scratch(bytearray):
    def append(self, data: bytes) -> int:  # type: ignore[override]
        self.extend(data)
        return len(self) - len(data)

    def read(self, offset: int, length: int) -> bytes:
        return bytes(self[offset : offset + length])


def batch_of(rows: list[Row]) -> TableBatch:
    columns = dict.fromkeys(column for *_, cells in rows for column in cells)
    values = {column: Column.of(column.type.stored_type, [row[2].get(column) for row in rows]) for column in columns}
    remainders = np.array([row[1] for row in rows])
    return TableBatch(TABLE, np.array([row[0] for row in rows]), values, remainders if remainders.any() else None)


def compare(rows: list[Row], size: int, *, compares_values: bool = True) -> int:
    batches = [batch_of(rows[start : start + size]) for start in range(0, len(rows), size)]
    comparison = RowComparison(TABLE, batches.__iter__, len(rows), Scratch(), "ms", compares_values=compares_values)
    return comparison.run(lambda batch: batch.rows().devices_in(TABLE))


def conflicts(first: Row, second: Row, compares_values: bool) -> bool:
    if (first[0], first[2].get(UNIT)) != (second[0], second[2].get(UNIT)):
        return False
    shared = [
        (column, first[2][column], second[2][column]) for column in VALUES.keys() & first[2].keys() & second[2].keys()
    ]
    return any(
        (column.category is Category.FIELD and first[1] != second[1])
        or (compares_values and one != other and (one == one or other == other))
        for column, one, other in shared
    )


@pytest.mark.parametrize("run_bytes", [64, 1_000, repeated_rows.RUN_BYTES])
@pytest.mark.parametrize("compares_values", [False, True])
def test_conflicts_and_counts_equal_those_of_a_model(
    monkeypatch: pytest.MonkeyPatch, run_bytes: int, compares_values: bool
) -> None:
    monkeypatch.setattr(repeated_rows, "RUN_BYTES", run_bytes)
    outcomes = set()
    for seed in range(60):
        rng = random.Random(seed)
        choices = {UNIT: ["a", "", "b.c"], **VALUES}
        rows: list[Row] = [
            (
                rng.randrange(-30, 30),
                rng.randrange(3) * (seed % 3 == 0),
                {column: rng.choice(values) for column, values in choices.items() if rng.random() < 0.4},
            )
            for _ in range(rng.randint(2, 60))
        ]
        has_conflict = any(conflicts(row, other, compares_values) for row in rows for other in rows)
        if has_conflict:
            with pytest.raises(CallerError) as raised:
                compare(rows, rng.randint(1, 20), compares_values=compares_values)
            first, second = map(int, re.findall(r"^rows (\d+) and (\d+)", raised.value.message)[0])
            assert conflicts(rows[first - 1], rows[second - 1], compares_values), seed
        else:
            repeated = len(rows) - len({(time, cells.get(UNIT)) for time, _, cells in rows})
            assert compare(rows, rng.randint(1, 20), compares_values=compares_values) == repeated, seed
        outcomes.add(has_conflict)
    assert outcomes == {False, True}


def test_rows_that_only_share_their_hash_do_not_conflict(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repeated_rows, "row_keys", lambda _, times: times // 10)
    total = TABLE.by_name["total"]
    rows: list[Row] = [(time, 0, {total: time}) for time in (1, 2, 11, 12)]
    compare(rows, 3)
    with pytest.raises(CallerError, match=r"^rows 4 and 5 .*00:00:00.012Z, unit = null, with 12 and 7 for 'total'"):
        compare([*rows, (12, 0, {total: 7})], 3)
