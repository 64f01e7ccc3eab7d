"""No statement of any dialect ends in an internal error when a simulated node parses, plans and executes it.

`make fuzz-sql` is the long form; it sets FUZZ_STATEMENTS and FUZZ_SEED.
"""

from __future__ import annotations

import logging
import os
import traceback
from collections import Counter
from dataclasses import dataclass, field
from itertools import product

import pytest

from iotdb_cluster.dialects import CURRENT_DIALECT, DIALECTS, Dialect
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import CLIENT_PORT, NAMES, SERVES_AGAIN_MS, node_main, node_settings, until_serving
from tests.simulator.world import Simulation
from tests.sql.generator import SETUP, Generator

SELECT_SHARE = 0.7
# Statements that longer runs have found to fail.
REGRESSIONS = (
    "SELECT i FROM root.db.a WHERE day IN (- '2024-01-01')",
    "SELECT __endTime, max_value(i) FROM root.db.* GROUP BY ([0, 9), 3ms), LEVEL = 1",
    "SELECT max_value(d) FROM root.** GROUP BY ([0, 9), 3ms), LEVEL = 1 ORDER BY __endTime",
    "SELECT f * 1e400, heat FROM root.** FILL(LINEAR)",
    "SELECT d FROM root.db.* SLIMIT 1 SOFFSET 9223372036854775807",
    "SELECT s FROM root.db.a WHERE x",
)
ROUND_STATEMENTS = 1_500  # per node, since the statements gradually delete its data


@dataclass
class Report:
    """The results of a run: the shortest failing statement per source line, and counts by dialect and outcome."""

    failures: dict[str, str] = field(default_factory=dict)
    counts: Counter[tuple[str, str]] = field(default_factory=Counter)


class _Errors(logging.Handler):
    """A log handler that adds a node's errors to the report.

    A node logs every exception that it did not expect, including those of background tasks.
    """

    def __init__(self, report: Report) -> None:
        super().__init__(logging.ERROR)
        self._report = report
        self.statement = ""

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        cause = record.getMessage()
        if error is not None:
            frames = [frame for frame in traceback.extract_tb(error.__traceback__) if "iotdb_cluster" in frame.filename]
            cause = f"{type(error).__name__} at {frames[-1].filename}:{frames[-1].lineno}"
        example = f"{self.statement}\n    {error}"
        self._report.failures[cause] = min(self._report.failures.get(cause, example), example, key=len)


async def _execute(client: SimulatedClient, dialect: Dialect, text: str) -> str:
    """Run a statement, fetch its first page, and return its outcome."""
    method = "executeStatementV2" if dialect.ts_blocks else "executeStatement"
    response = await client.call(method, statement=text, statementId=client._statement, fetchSize=1_000)
    if response.status.code != 200:
        return "unparsed" if "mismatched input" in (response.status.message or "") else "refused"
    if response.columns is None:
        return "updated"
    await client.call("closeOperation", queryId=response.queryId, statementId=client._statement)
    return "rows" if response.queryResult or (response.queryDataSet and response.queryDataSet.time) else "empty"


async def _send(simulation: Simulation, seed: int, count: int, errors: _Errors, report: Report) -> None:
    world = simulation.world("client")
    await until_serving(world, NAMES[:1])
    clients = {d: SimulatedClient(world, NAMES[0], CLIENT_PORT, 100_000, version=d.login_name) for d in DIALECTS}
    for text in SETUP:
        await clients[CURRENT_DIALECT].execute(text)
    for dialect, text in product(DIALECTS, REGRESSIONS):
        errors.statement = f"[{dialect.name}] {text}"
        await _execute(clients[dialect], dialect, text)
    await _execute(clients[CURRENT_DIALECT], CURRENT_DIALECT, "EXPLAIN SELECT d INTO root.db.a(copy) FROM root.db.a")
    assert await _execute(clients[CURRENT_DIALECT], CURRENT_DIALECT, "SELECT copy FROM root.db.a") == "empty"
    generators = {dialect: Generator(dialect, seed * len(DIALECTS) + n) for n, dialect in enumerate(DIALECTS)}
    turns = (*DIALECTS, CURRENT_DIALECT)  # it has by far the most features
    for number in range(count):
        dialect = turns[number % len(turns)]
        generator = generators[dialect]
        text = generator.select() if number < count * SELECT_SHARE else generator.statement()
        errors.statement = f"[{dialect.name}, seed {seed}] {' '.join(text.split())}"
        report.counts[dialect.name, await _execute(clients[dialect], dialect, text)] += 1
        if "READONLY" in text:
            await clients[CURRENT_DIALECT].execute("SET SYSTEM TO RUNNING")


def run(seed: int, statements: int) -> Report:
    report = Report()
    errors = _Errors(report)
    logging.getLogger().addHandler(errors)
    try:
        for number, done in enumerate(range(0, statements, ROUND_STATEMENTS)):
            with Simulation(seed + number) as simulation:
                simulation.add_node(NAMES[0], node_main(node_settings(NAMES[0], NAMES[:1], replication=1)))
                count = min(ROUND_STATEMENTS, statements - done)
                simulation.run(_send(simulation, seed + number, count, errors, report), 100 * SERVES_AGAIN_MS)
    finally:
        logging.getLogger().removeHandler(errors)
    return report


@pytest.mark.slow
def test_generated_statements_get_a_result_or_a_proper_error() -> None:
    report = run(int(os.environ.get("FUZZ_SEED", "1")), int(os.environ.get("FUZZ_STATEMENTS", "1000")))
    print(", ".join(f"{name} {outcome}: {count}" for (name, outcome), count in sorted(report.counts.items())))
    assert not report.failures, "\n".join(f"{cause}\n    {example}" for cause, example in report.failures.items())
    for dialect in DIALECTS:  # the statements must get as far as reading and writing
        assert report.counts[dialect.name, "rows"] >= 10
        assert report.counts[dialect.name, "updated"] >= 3
