"""Evaluates short expressions over a few rows of numbers, on any thread, in one engine that all queries share.

The work and memory of such a formula are bounded before it starts, so it needs no grant, lease or worker. Starting a
DuckDB query takes far longer than evaluating these rows, so the query of a formula is left running for the next ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterator
from functools import cache

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.table_sql.execute.engine import Engine, EngineInput, EngineLimits, EngineNeededError
from iotdb_cluster.table_sql.plan.operators import FORMULA_INPUT
from iotdb_cluster.tables.arrays import integer_array

ENGINE_MEMORY_BYTES = 32 * MIB
WORK_MAX = 1 << 19  # rows times characters of SQL, which takes a few milliseconds
RUNNING_FORMULAS_MAX = 32
BATCH_ROWS = 256  # of the result, and of each filler
FILLERS_MAX = 16  # in a row; a query that reads further ahead does not stream

_idle: Cache[Hashable, _RunningFormula] = Cache("running_formulas", entries_max=RUNNING_FORMULAS_MAX)


@cache
def shared_engine() -> Engine:
    """Return the engine for formulas. The first call takes too long for the event loop."""
    return Engine(EngineLimits(ENGINE_MEMORY_BYTES))


def evaluate(sql: str, rows: pa.RecordBatch) -> pa.RecordBatch:
    """Return the columns that a formula computes.

    Raises EngineNeededError if there are no rows or too many, or if they have strings or make it fail. The whole query
    then has to run in an engine of its own, which reports a failure if it reaches the same row.
    """
    schema = rows.schema
    if not 0 < len(rows) * len(sql) <= WORK_MAX or not all(map(pa.types.is_primitive, schema.types)):
        raise EngineNeededError
    engine = shared_engine()
    key = sql, *schema.names, *schema.types
    try:
        formula = _idle.pop(key) or _RunningFormula(engine, sql, rows)
        columns = formula.evaluate(rows)
    except CallerError:
        if engine.is_broken:
            shared_engine.cache_clear()
            _idle.clear()
        raise EngineNeededError from None
    _idle.put(key, formula)
    return columns


class _FormulaInput:
    """The endless input of a running formula. DuckDB reads ahead, so it gets fillers while no rows are waiting."""

    def __init__(self, sample: pa.RecordBatch) -> None:
        self.waiting: deque[pa.RecordBatch] = deque(maxlen=1)
        self.row_count = 0  # of all batches so far
        # Copies of a real row cannot make the formula fail unless that row does.
        self._filler = sample.take(integer_array(np.zeros(BATCH_ROWS, np.int64)))

    def batches(self) -> Iterator[pa.RecordBatch]:
        fillers = 0
        while self.waiting or fillers < FILLERS_MAX:
            fillers = 0 if self.waiting else fillers + 1
            batch = self.waiting.pop() if self.waiting else self._filler
            self.row_count += len(batch)
            yield batch
        raise EngineNeededError


class _RunningFormula:
    """A query that never ends, and returns one row for each input row, in order. It is useless after an error."""

    def __init__(self, engine: Engine, sql: str, sample: pa.RecordBatch) -> None:
        self._input = _FormulaInput(sample)
        self._connection = engine.connect()
        self._connection.start_unbuffered(
            sql, {FORMULA_INPUT: EngineInput(sample.schema, self._input.batches)}, BATCH_ROWS
        )
        self._row_count = 0  # of all result batches so far

    def evaluate(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Append rows to the input, and return their part of the result. Raises CallerError or EngineNeededError."""
        begin = self._input.row_count
        end = begin + len(rows)
        self._input.waiting.append(rows)
        parts = []
        while (first := self._row_count) < end:
            if (batch := self._connection.next()) is None:
                raise EngineNeededError
            self._row_count += len(batch)
            if self._row_count > begin:
                parts.append(batch[max(begin - first, 0) : end - first])
        return parts[0] if len(parts) == 1 else pa.concat_batches(parts)
