"""Runs statements of any dialect on the naive database of `naive_database`, under a memory budget."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.dialects import V1_0, Dialect
from iotdb_cluster.query import QueryContext, drive, prepare
from iotdb_cluster.query.budget import MemoryAccount, NodeBudget
from iotdb_cluster.sql import ParseContext, parse
from tests.query.naive_database import NaiveDatabase


def limits(query_mb: int = 256, node_mb: int = 384) -> Any:
    return SimpleNamespace(query_memory_bytes=query_mb * MIB, node_query_memory_bytes=node_mb * MIB)


def batches(
    database: NaiveDatabase, text: str, dialect: Dialect = V1_0, query_mb: int = 256, **context: Any
) -> Iterator[RowBatch]:
    """Yield the result in blocks; no scan may be left open at the end."""
    settings = QueryContext(dialect=dialect, **context)
    parsing = ParseContext(settings.zone, 0, settings.precision)
    statement = parse(text, parsing, dialect)
    account = MemoryAccount(NodeBudget(), limits(query_mb))
    database.streams.clear()
    plan = account.run(drive, prepare(statement, settings), database.respond)
    while len(block := account.run(drive, plan.fetch(10_000), database.respond)):
        yield block
    account.run(drive, plan.close(), database.respond)
    assert not database.streams


def table(database: NaiveDatabase, text: str, dialect: Dialect = V1_0, **options: Any) -> list[tuple[Any, ...]]:
    """Return all rows, each starting with its time."""
    return [
        row
        for block in batches(database, text, dialect, **options)
        for row in zip(block.times.tolist(), *(column.tolist() for column in block.columns), strict=True)
    ]
