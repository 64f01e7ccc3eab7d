"""Measures requests on sparse data: 50 series with a point per day for ten years, and 100 with a point per week."""

from __future__ import annotations

import asyncio
from itertools import cycle

import numpy as np

from bench.harness.launcher import Server
from bench.harness.resources import cpu_ms
from bench.harness.thrift import DOUBLE, THRIFT, AsyncSession, encode
from bench.requests.load import START_MS

DAY_MS = 86_400_000
DATABASES = 10
# Target CPU ms on one node
TARGETS = {
    "FLUSH of 50 series x 3,650 days": 200.0,
    "count of 100 series x 52 weeks": 30.0,
    "the same count, again": 30.0,
}
FLUSH, COUNT, COUNT_AGAIN = TARGETS
CALLS = {FLUSH: 1, COUNT: 5, COUNT_AGAIN: 50}  # per round
IDLE_WINDOW_S, IDLE_CPU_MS, IDLE_WAITS_MAX = 0.2, 20, 1_500
FETCH_SIZES = cycle(range(10_001, 100_000))  # a distinct fetch size makes a query miss the result cache
UPDATE_METHOD, QUERY_METHOD = "executeUpdateStatement", "executeQueryStatement"
OUTCOME_UNKNOWN = 701
WEEKLY = "SELECT count(s0) FROM " + ", ".join(f"root.weekly{database}.*" for database in range(DATABASES))


async def _write(connection: AsyncSession, name: str, series: int, step_ms: int, rows: int) -> None:
    times = START_MS + np.arange(rows) * step_ms
    values = np.arange(rows).astype(">f8").tobytes()
    for number in range(series):
        device = f"root.{name}{number % DATABASES}.d{number}"
        request = THRIFT.TSInsertTabletReq(
            connection.id, device, ["s0"], values, times.astype(">i8").tobytes(), [DOUBLE], rows
        )
        await connection.send(encode("insertTablet", request))


async def _run(connection: AsyncSession, method: str, statement: str, fetch_size: int = 10_000) -> None:
    request = THRIFT.TSExecuteStatementReq(connection.id, statement, connection.statement_id, fetch_size, 600_000)
    while True:
        status = (await connection.call(method, request)).status
        if method != UPDATE_METHOD or status.code != OUTCOME_UNKNOWN:  # the first release gives up waiting after 30 s
            break
    if status.code != 200:
        raise SystemExit(f"{statement}: {status.message}")


async def _wait_until_idle(pids: list[int]) -> None:
    """Wait until the compactions caused by earlier writes have finished."""
    for _ in range(IDLE_WAITS_MAX):
        before = cpu_ms(*pids)
        await asyncio.sleep(IDLE_WINDOW_S)
        if cpu_ms(*pids) - before < IDLE_CPU_MS:
            return
    raise SystemExit("the server does not become idle")


async def prepare_sparse(server: Server) -> None:
    connection = await AsyncSession.open(server.ports[0])
    await _write(connection, "weekly", 100, 7 * DAY_MS, 52)
    await _run(connection, UPDATE_METHOD, "FLUSH")
    connection.close()


async def sparse_cost(server: Server, kind: str, turn: int) -> float:
    """Return the ms of CPU of one FLUSH, or of one count, which is either new or cached."""
    connection = await AsyncSession.open(server.ports[0])
    if kind == FLUSH:
        await _write(connection, f"daily{turn}_", 50, DAY_MS, 3_650)
    await _wait_until_idle(server.pids)
    calls, before = CALLS[kind], cpu_ms(*server.pids)
    for _ in range(calls):
        if kind == FLUSH:
            await _run(connection, UPDATE_METHOD, "FLUSH")
        else:
            await _run(connection, QUERY_METHOD, WEEKLY, next(FETCH_SIZES) if kind == COUNT else 10_000)
    spent = cpu_ms(*server.pids) - before
    connection.close()
    return spent / calls
