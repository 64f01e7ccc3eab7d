"""TRACING ON: logs the requests of each query to the cluster and their durations.

A query logs its text, then its durations by stage when its first rows are available and again when it ends, and finally
one line for each node that it called.
"""

from __future__ import annotations

import logging
from typing import Any

from iotdb_cluster.cluster.transport import Waits
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.limits import STATEMENT_SHOWN_CHARS_MAX
from iotdb_cluster.query.requests import (
    MatchSeries,
    MatchSets,
    PointRequest,
    Pull,
    Request,
)
from iotdb_cluster.runtime.world import Clock

logger = logging.getLogger("iotdb_cluster.tracing")


class _Requests:
    """The count, duration and size of a query's requests of one type."""

    __slots__ = ("count", "items", "ms")

    def __init__(self) -> None:
        self.count = 0
        self.ms = 0.0
        self.items = 0


class Trace:
    """The trace of one query. The query's deadlines record its calls to other nodes in `waits`."""

    def __init__(self, clock: Clock, query_id: int, user: str, text: str, waits: Waits) -> None:
        self._clock = clock
        self._id = query_id
        self._began_ms = clock.monotonic_ms()
        self._kinds: dict[str, _Requests] = {}
        self._calls: dict[tuple[int, str], tuple[int, float]] = {}
        waits.calls = self._calls
        logger.info("query %d of %s: %s", query_id, user, text[:STATEMENT_SHOWN_CHARS_MAX])

    def asked(self, request: Request, answer: Any, took_ms: float) -> None:
        kind = self._kinds.setdefault(type(request).__name__, _Requests())
        kind.count += 1
        kind.ms += took_ms
        kind.items += _items(request, answer)

    def planned(self, columns: int) -> None:
        """Log that the query's first rows are available."""
        self._say(f"{columns} columns, first rows after")

    def ended(self, how: str, rows: int) -> None:
        self._say(f"{rows} rows, {how} after")
        for node in sorted({node for node, _ in self._calls}):
            calls = {method: found for (asked, method), found in self._calls.items() if asked == node}
            told = ", ".join(f"{method} x{count} {ms:.1f} ms" for method, (count, ms) in calls.items())
            facts = {"query": self._id, "node": node, "calls": {method: ms for method, (_, ms) in calls.items()}}
            logger.info("query %d: node %d served %s", self._id, node, told, extra={"facts": facts})

    def _say(self, what: str) -> None:
        took_ms = self._clock.monotonic_ms() - self._began_ms
        stages = {name: round(kind.ms, 3) for name, kind in self._kinds.items()}
        facts = {"query": self._id, "ms": round(took_ms, 3), "stages": stages}
        logger.info("query %d: %s %.1f ms; %s", self._id, what, took_ms, self._summary(), extra={"facts": facts})

    def _summary(self) -> str:
        parts = [
            f"{name} x{kind.count} {kind.ms:.1f} ms" + (f" ({kind.items})" if kind.items else "")
            for name, kind in self._kinds.items()
        ]
        return ", ".join(parts) or "no requests"


def _items(request: Request, answer: Any) -> int:
    """Return the number of series that a request reads, of series or devices that it matches, or of pulled rows."""
    if isinstance(request, MatchSeries):
        return sum(map(len, answer))
    if isinstance(request, MatchSets):
        return len(answer)
    if isinstance(request, PointRequest):
        return sum(len(part.devices) * len(part.measurements) for part in request.parts)
    if isinstance(request, Pull):
        return sum(len(batch) for batch in answer if isinstance(batch, RowBatch))
    return 0
