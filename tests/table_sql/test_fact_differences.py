"""The comparison of two versions of a reference table, against a lookup of each key at each time."""

import math
import random

import pyarrow as pa
import pytest

from iotdb_cluster.table_sql.views.facts import fact_differences, filled_facts

KEYS = [("a", "x"), ("a", None), ("a", ""), (None, "x"), ("b", "y")]
SCHEMA = pa.schema(
    [("t", pa.int64()), *((name, pa.large_string()) for name in ("k1", "k2", "owner")), ("price", pa.float64())]
)


def random_rows(rng, times):
    return {
        (time, *key): (rng.choice([None, "p", "q"]), rng.choice([None, 1.0, 2.0, math.nan]))
        for key in KEYS
        for time in times
        if rng.random() < 0.4
    }


def facts_at(rows, key, time):
    earlier = [values for (since, *other), values in sorted(rows.items(), key=lambda row: row[0][0])
               if tuple(other) == key and since <= time]  # fmt: skip
    if not earlier:
        return None
    return [
        next((repr(value) for value in column[::-1] if value is not None), None)
        for column in zip(*earlier, strict=True)
    ]


def as_table(rng, rows):
    shuffled = rng.sample([(*key, *values) for key, values in rows.items()], len(rows))
    return pa.Table.from_pylist([dict(zip(SCHEMA.names, row, strict=True)) for row in shuffled], SCHEMA)


@pytest.mark.parametrize("is_dated", [False, True])
def test_the_differences_are_exactly_the_keys_and_times_with_other_facts(is_dated):
    times = range(0, 10, 2) if is_dated else [0]
    for seed in range(150):
        rng = random.Random(seed)
        old = random_rows(rng, times) if seed % 10 else {}
        new = {key: values for key, values in old.items() if rng.random() < 0.8}
        new |= {key: values for key, values in random_rows(rng, times).items() if seed % 7 and rng.random() < 0.3}

        found = fact_differences(as_table(rng, old), as_table(rng, new), 2, is_dated=is_dated)
        keys = zip(*(tag.to_pylist() for tag in found.tags), strict=True)
        ranges = list(zip(keys, found.low.tolist(), found.high.tolist(), found.is_new.tolist(), strict=True))
        for key in KEYS:
            for time in range(-2, 12):
                before, after = (facts_at(rows, key, time if is_dated else 0) for rows in (old, new))
                listed = [is_new for other, low, high, is_new in ranges if other == key and low <= time <= high]
                assert listed == ([] if before == after else [before is None]), (seed, key, time)


def test_each_filled_row_has_the_facts_of_its_period():
    for seed in range(100):
        rng = random.Random(seed)
        rows = random_rows(rng, range(0, 10, 2)) if seed else {}
        filled, ends = filled_facts(as_table(rng, rows), 2, is_dated=True)
        periods = [(*row.values(), end) for row, end in zip(filled.to_pylist(), ends.tolist(), strict=True)]
        for key in KEYS:
            for time in range(-2, 12):
                found = [
                    [None if value is None else repr(value) for value in (owner, price)]
                    for since, *other, owner, price, end in periods
                    if tuple(other) == key and since <= time <= end
                ]
                assert found == list(filter(None, [facts_at(rows, key, time)])), (seed, key, time)
