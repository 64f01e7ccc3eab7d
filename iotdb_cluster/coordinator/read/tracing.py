"""TRACING ON: logs the requests of each query to the cluster and their durations.

A query logs its text, then its durations by stage when its first rows are available and again when it ends, and finally
one line for each node that it called.
"""

from __future__ import annotations

import logging
from typing import Any

from iotdb_cluster.cluster.transport import Waits
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.query.requests import (
    MatchSeries,
    MatchSets,
    PointRequest,
    Pull,
    Request,
    Scan,
)
from iotdb_cluster.runtime.world import Clock

logger = logging.getLogger("iotdb_cluster.tracing")


class _RequestTotals:
    """The count, duration and size of a query's requests of one type."""

    __slots__ = ("count", "items", "ms")

    def __init__(self) -> None:
        self.count = 0
        self.ms = 0.0
        self.items = 0


class QueryTrace:
    """The trace of one query. The query's deadlines record its calls to other nodes in `waits`."""

    def __init__(self, clock: Clock, query_id: int, user: str, text: str, waits: Waits) -> None:
        self._clock = clock
        self._id = query_id
        self._began_ms = clock.monotonic_ms()
        self._totals: dict[str, _RequestTotals] = {}
        self._calls: dict[tuple[int, str], tuple[int, float]] = {}
        waits.calls = self._calls
        logger.info("query %d of %s: %s", query_id, user, without_passwords(text))

    def record_request(self, request: Request, result: Any, took_ms: float) -> None:
        name = "Scan" if isinstance(request, Scan) else type(request).__name__
        totals = self._totals.setdefault(name, _RequestTotals())
        totals.count += 1
        totals.ms += took_ms
        totals.items += _item_count(request, result)

    def log_first_rows(self, columns: int) -> None:
        """Log that the query's first rows are available."""
        self._log(f"{columns} columns, first rows after")

    def log_end(self, outcome: str, rows: int) -> None:
        self._log(f"{rows} rows, {outcome} after")
        for node in sorted({node for node, _ in self._calls}):
            calls = {method: totals for (callee, method), totals in self._calls.items() if callee == node}
            summary = ", ".join(f"{method} x{count} {ms:.1f} ms" for method, (count, ms) in calls.items())
            facts = {"query": self._id, "node": node, "calls": {method: ms for method, (_, ms) in calls.items()}}
            logger.info("query %d: node %d served %s", self._id, node, summary, extra={"facts": facts})

    def _log(self, event: str) -> None:
        took_ms = self._clock.monotonic_ms() - self._began_ms
        stages = {name: round(totals.ms, 3) for name, totals in self._totals.items()}
        facts = {"query": self._id, "ms": round(took_ms, 3), "stages": stages}
        logger.info("query %d: %s %.1f ms; %s", self._id, event, took_ms, self._summary(), extra={"facts": facts})

    def _summary(self) -> str:
        parts = [
            f"{name} x{totals.count} {totals.ms:.1f} ms" + (f" ({totals.items})" if totals.items else "")
            for name, totals in self._totals.items()
        ]
        return ", ".join(parts) or "no requests"


def _item_count(request: Request, result: Any) -> int:
    """Return the number of series that a request reads, of series or devices that it matches, or of pulled rows."""
    if isinstance(request, MatchSeries):
        return sum(map(len, result))
    if isinstance(request, MatchSets):
        return len(result)
    if isinstance(request, PointRequest):
        return sum(len(part.devices) * len(part.measurements) for part in request.parts)
    if isinstance(request, Pull):
        return sum(len(batch) for batch in result if isinstance(batch, RowBatch))
    return 0
