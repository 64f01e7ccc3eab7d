"""A formula whose query keeps running returns exactly the results of each evaluation's own rows."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pyarrow as pa
import pytest

from iotdb_cluster.table_sql.execute.engine import EngineNeededError
from iotdb_cluster.table_sql.execute.formulas import BATCH_ROWS, RUNNING_FORMULAS_MAX, evaluate

SIZES = (1, 2, 100, BATCH_ROWS - 1, BATCH_ROWS, BATCH_ROWS + 1, 2_048, 2_049, 5_000)


def check_evaluations(seed, factors):
    rng = np.random.default_rng(seed)
    for factor in rng.choice(factors, 150).tolist():
        numbers = rng.integers(-1_000, 1_000, rng.choice(SIZES))
        nulls = rng.random(len(numbers)) < rng.choice((0, 0.3, 1))
        result = evaluate(f"SELECT n * {factor} AS v FROM input", pa.record_batch({"n": pa.array(numbers, mask=nulls)}))
        assert result["v"].equals(pa.array(numbers * factor, mask=nulls))


def test_concurrent_evaluations_of_the_same_formulas_get_their_own_rows():
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(check_evaluations, range(4), [(2, 3)] * 4))


def test_more_formulas_than_keep_running():
    check_evaluations(5, range(2 * RUNNING_FORMULAS_MAX))


def test_a_failing_row_does_not_affect_later_evaluations():
    sql = "SELECT n * 4 AS v FROM input"
    for numbers in ([2**62], [1, 2], [3, 2**62], [5]):
        rows = pa.record_batch({"n": numbers})
        if 2**62 in numbers:
            with pytest.raises(EngineNeededError):
                evaluate(sql, rows)
        else:
            assert evaluate(sql, rows)["v"].to_pylist() == [4 * number for number in numbers]


def test_a_query_that_needs_all_of_its_input_is_left_to_an_engine():
    with pytest.raises(EngineNeededError):
        evaluate("SELECT sum(n) OVER () AS v FROM input", pa.record_batch({"n": [1, 2]}))
