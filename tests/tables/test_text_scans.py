"""Queries that work on the codes of stored strings have the results of a computation in Python."""

import random
import re
from collections import defaultdict
from contextlib import nullcontext
from unittest.mock import patch

import pytest

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.storage.chunk import layout, pages
from iotdb_cluster.storage.read import shard_scan
from iotdb_cluster.tables.scans import fragment_input
from tests.simulator.thresholds import use_thresholds
from tests.storage.old_files import OldFormat, old_files
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

COLUMNS = [("k", ClientType.STRING, TAG), ("s", ClientType.STRING, FIELD), ("x", ClientType.DOUBLE, FIELD)]
WORDS = ["", "ok", "OK", "Brake worn", "brake ok", "später", "a timeout of the left door"]
MINUTE = 60_000
ROWS = 1_500  # of each device
OLD_FORMATS = {3: OldFormat(4, lambda _device: False), 4: OldFormat(2, bool, 200, 200, 2_000)}  # by seed
KEYS = {
    "s": lambda _k, _time, s: s,
    "upper(s)": lambda _k, _time, s: s and s.upper(),
    "k": lambda k, _time, _s: k,
    "date_bin(6h, time)": lambda _k, time, _s: time - time % (360 * MINUTE),
}
CONDITIONS = {
    "true": lambda _s: True,
    "s IS NULL": lambda s: s is None,
    "s = ''": lambda s: s == "",
    "s IN ('ok', 'später')": lambda s: s in ("ok", "später"),
    "upper(s) = 'OK'": lambda s: s in ("ok", "OK"),
    "lower(s) LIKE '%brake%'": lambda s: s and "brake" in s.lower(),
    "s LIKE '%rare%'": lambda s: s and "rare" in s,
    "regexp_like(s, '^.*o[kr].*$')": lambda s: s and re.search("o[kr]", s),
}
AGGREGATES = {
    "count(s)": lambda rows: sum(s is not None for s, _ in rows),
    "max(s)": lambda rows: max((s for s, _ in rows if s is not None), default=None),
    "min(x)": lambda rows: min((x for _, x in rows if x is not None), default=None),
    "coalesce(sum(x), 0)": lambda rows: sum(x or 0 for _, x in rows),
}
SHORTCUTS = {
    "storage.read.request.SLICE_CELLS": 2_000,
    "storage.read.shard_scan.SMALL_PIECE_CELLS": 20,
    "storage.read.rare_values.GROUP_ROWS_MIN": 8,
    "table_sql.execute.fragment_execution.TALLIED_ROWS_MIN": 1,
}
WITHOUT_TALLIES = SHORTCUTS | {"table_sql.execute.fragment_execution.TALLIED_ROWS_MIN": 1_000_000}
PAGE_BY_PAGE = WITHOUT_TALLIES | {
    "storage.chunk.multi_device_reader.JOINED_PAGES_MIN": 1_000_000,
    "storage.read.rare_values.STEP_BYTES_MAX": 0,
    "storage.read.device_scan.CODED_TEXT_DIVISOR": 1,
    "common.columns.MERGED_REPEATS_MIN": 1_000_000,
}


@pytest.fixture
def sql(monkeypatch):
    """A session of a node with short pages, whose scans are too large for its page cache."""
    monkeypatch.setattr(layout, "MULTI_DEVICE_PAGE_ROWS", 200)
    monkeypatch.setattr("iotdb_cluster.storage.maintenance.jobs.PAGE_ROWS", 200)
    monkeypatch.setattr(shard_scan, "PAGE_CACHE_BYTES", 0)
    with Trial(1, nodes=1, replication=1) as trial:
        session = SqlSession(trial)
        session("CREATE DATABASE plant")
        yield session


def insert(sql, rows):
    for first in range(0, len(rows), 1_000):  # the simulated log has short segments
        sql.insert("m", COLUMNS, rows[first : first + 1_000])


def write_history(sql, rng, seed):
    """Write a file, late and overwriting rows, and a deletion. Return (s, x) by (k, time)."""
    words = WORDS + [None] * (seed % 2)

    def text(device, step):
        if device == 3 and seed == 2:
            return f"serial {step}"
        return f"rare {step}" if rng.random() < 0.001 else rng.choice(words)

    rows = [
        (step * MINUTE, f"k{device}", text(device, step), rng.choice((None, 0.25, step / 2)))
        for device in range(8)
        for step in range(ROWS)
    ]
    rows = [row for row in rows if row[2:] != (None, None)]
    with old_files(OLD_FORMATS[seed]) if seed in OLD_FORMATS else nullcontext():
        insert(sql, rows)
        sql("FLUSH")
    for device, offset in (("k0", 1), ("k1", 0), ("k2", 1)):
        late = [(step * MINUTE + offset, device, "rare brake", -1.0) for step in rng.sample(range(ROWS), 9)]
        sql("FLUSH")
        sql.insert("m", COLUMNS, late)
        rows += late
    sql(f"DELETE FROM m WHERE k = 'k5' AND time < {333 * MINUTE}")
    return {(k, time): (s, x) for time, k, s, x in rows if k != "k5" or time >= 333 * MINUTE}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_generated_queries_of_strings_agree_with_python(sql, seed):
    rng = random.Random(seed)
    rows = write_history(sql, rng, seed)
    expected = {}
    for condition, holds in CONDITIONS.items():
        keys = rng.sample(list(KEYS), rng.randrange(3))
        call = rng.choice(list(AGGREGATES))
        first = rng.choice((0, 0, 77 * MINUTE))
        groups = defaultdict(list, {} if keys else {(): []})
        for (k, time), (s, x) in rows.items():
            if holds(s) and time >= first:
                groups[tuple(KEYS[key](k, time, s) for key in keys)].append((s, x))
        text = f"SELECT {', '.join([*keys, call])}, count(*) FROM m WHERE {condition} AND time >= {first}"
        text += f" GROUP BY {', '.join(keys)}" * bool(keys)
        expected[text] = {(*key, AGGREGATES[call](own), len(own)) for key, own in groups.items()}
    for thresholds in (SHORTCUTS, WITHOUT_TALLIES, PAGE_BY_PAGE):
        with (
            use_thresholds(thresholds),
            patch.object(pages, "decode_string_pages", wraps=pages.decode_string_pages) as joined,
        ):
            for text, result in expected.items():
                actual = sql(text)
                assert (set(map(tuple, actual)), len(actual)) == (result, len(result)), text
        assert joined.called == (thresholds is not PAGE_BY_PAGE)


def test_a_slice_of_codes_is_large_and_is_divided_before_it_is_expanded(sql):
    rows = [(step * MINUTE, f"k{n}", "long " * 20 + str(step % 3), 1.0) for n in range(8) for step in range(400)]
    insert(sql, rows)
    sql("FLUSH")
    text = "SELECT count(*) FROM m WHERE s LIKE '%g 1'"
    with (
        use_thresholds(SHORTCUTS),
        patch.object(fragment_input, "tally_rows", wraps=fragment_input.tally_rows) as tally,
    ):
        assert sql(text)[0][0] == 8 * 133
    assert [call.args[3].sum() for call in tally.call_args_list] == [1_200, 1_200, 800]
    with (
        use_thresholds(WITHOUT_TALLIES),
        patch.object(fragment_input, "to_arrow", wraps=fragment_input.to_arrow) as built,
    ):
        assert sql(text)[0][0] == 8 * 133
    assert max(call.args[0].nbytes for call in built.call_args_list) <= 2 * 8 * 2_000
