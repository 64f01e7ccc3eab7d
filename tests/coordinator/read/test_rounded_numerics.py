"""A program rounds `x::numeric` as the engine and Python's decimals do."""

import random
from datetime import UTC
from decimal import ROUND_HALF_UP, Decimal
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.postgres.queries import PostgresSession
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.read import slow_shapes
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.table_queries.engine_pool import EnginePool
from tests.support.fast_path import set_fast_path
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

COLUMNS = [("meter", ClientType.STRING, TAG), ("kw", ClientType.DOUBLE, FIELD), ("f", ClientType.FLOAT, FIELD)]


def numbers(rng):
    """Return random numbers, halves of each decimal place, and their neighbors."""
    halves = [
        (rng.randrange(-(10**digits), 10**digits) + 0.5) / 10**places for places in range(7) for digits in (0, 1, 5)
    ]
    near = [half + steps * np.spacing(half) for half in halves for steps in (-30, -3, -1, 1, 3, 30)]
    return [None, 0.0, -0.0, -1e-9, 0.285, 1.005, *halves, *map(float, near), *(rng.gauss(0, 99) for _ in range(40))]


def rounded(number, digits, places):
    if number is None:
        return None
    return f"{Decimal(f'{number:.{digits}g}').quantize(Decimal(10) ** -places, ROUND_HALF_UP) + 0:f}"


@pytest.fixture
def trial(monkeypatch):
    monkeypatch.setattr(slow_shapes, "INLINE_SKIPS_FIRST", 0)
    with Trial(1, nodes=1, replication=1) as trial:
        SqlSession(trial)("CREATE DATABASE plant")
        yield trial


def select(trial, monkeypatch, text):
    """Return the rows of a PostgreSQL query, and whether it can do without the engine. Both ways must agree."""

    async def rows():
        call = StatementCall(SqlSession(trial).session, text, UTC, 5_000, 0, 1)
        queries = trial.nodes[1].coordinator.table_queries
        result = await queries.execute_postgres(call, PostgresSession("plant", "root", 1, {}))
        batch = await result.fetch()
        await result.close()
        return list(zip(*(column.to_pylist() for column in batch.columns), strict=True))

    set_fast_path(monkeypatch, works=False)
    expected = trial.run(rows())
    set_fast_path(monkeypatch, works=True)
    with patch.object(EnginePool, "lease", autospec=True, side_effect=EnginePool.lease) as lease:
        assert trial.run(rows()) == expected, text
    return expected, not lease.called


def test_floats_are_rounded_to_their_reliable_digits_first(trial, monkeypatch):
    values = numbers(random.Random(5))
    SqlSession(trial).insert("m", COLUMNS, [(time, "a", value, value) for time, value in enumerate(values)])
    singles = [value and float(np.float32(value)) for value in values]
    for places in range(7):
        text = f"SELECT round(kw::numeric, {places}), round(f::numeric, {places}) FROM m ORDER BY time"
        expected = [(rounded(kw, 15, places), rounded(f, 6, places)) for kw, f in zip(values, singles, strict=True)]
        assert select(trial, monkeypatch, text) == (expected, True), places


def test_panels_are_programs_and_other_uses_of_the_number_are_not(trial, monkeypatch):
    rows = [(1, "a", 1.0, 0.0), (2, "a", 1.5, 0.0), (3, "b", 9.96, 0.0), (4, "c", 1e17, 0.0)]
    SqlSession(trial).insert("m", COLUMNS, rows)
    means = "SELECT meter, round(avg(kw)::numeric, 1) AS r FROM m WHERE meter IN ('a', 'b') GROUP BY 1"
    cases = {
        f"{means} ORDER BY 1": ([("a", "1.3"), ("b", "10.0")], True),
        "SELECT round((max(kw) * 1000)::numeric) FROM m WHERE meter = 'a'": ([("1500",)], True),
        "SELECT round(avg(kw)::numeric, 2) FROM m WHERE meter = 'none'": ([(None,)], True),
        f"{means} ORDER BY 2 DESC": ([("b", "10.0"), ("a", "1.3")], False),
        f"SELECT meter FROM ({means}) AS means WHERE r = 10": ([("b",)], False),
        "SELECT round(kw::numeric, 1) FROM m WHERE meter = 'c'": ([("100000000000000000.0",)], False),
        "SELECT round((kw - 1)::numeric, 8) FROM m WHERE meter = 'a' ORDER BY time LIMIT 1": ([("0.00000000",)], False),
    }
    assert {text: select(trial, monkeypatch, text) for text in cases} == cases
