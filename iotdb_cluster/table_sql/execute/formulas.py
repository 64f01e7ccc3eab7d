"""Evaluates short expressions over a few rows of numbers, on any thread, in one engine that all queries share.

The work and memory of such a formula are bounded before it starts, so it needs no grant, lease or worker.
"""

from __future__ import annotations

from contextlib import closing
from functools import cache

import pyarrow as pa

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.table_sql.execute.engine import Engine, EngineInput, EngineLimits, EngineNeededError
from iotdb_cluster.table_sql.plan.operators import FORMULA_INPUT

ENGINE_MEMORY_BYTES = 32 * MIB
WORK_MAX = 1 << 19  # rows times characters of SQL, which takes a few milliseconds


@cache
def shared_engine() -> Engine:
    """Return the engine for formulas. The first call takes too long for the event loop."""
    return Engine(EngineLimits(ENGINE_MEMORY_BYTES))


def evaluate(sql: str, rows: pa.RecordBatch) -> pa.RecordBatch:
    """Return the columns that a formula computes.

    Raises EngineNeededError if the rows are too many, have strings or make it fail. The whole query then has to run in
    an engine of its own, which reports a failure if it reaches the same row.
    """
    if len(rows) * len(sql) > WORK_MAX or not all(map(pa.types.is_primitive, rows.schema.types)):
        raise EngineNeededError
    engine = shared_engine()
    with closing(engine.connect()) as connection:
        try:
            return connection.prepared_batch(sql, {FORMULA_INPUT: EngineInput(rows.schema, lambda: iter((rows,)))})
        except CallerError:
            if engine.is_broken:
                shared_engine.cache_clear()
            raise EngineNeededError from None
