"""The slow query log, with each query's user, client, statement, execution time and row count."""

from __future__ import annotations

import logging
from collections.abc import Callable

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.limits import LOGGED_STATEMENT_CHARS_MAX
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.rpc.handler import Session

logger = logging.getLogger("iotdb_cluster.slow_sql")


class SlowQueryLog:
    """Logs queries that take at least `slow_query_threshold`, not counting the time spent waiting for the client."""

    def __init__(self, settings: Settings, mask: Callable[[Session, str], str]) -> None:
        """`mask` removes the values from a statement."""
        self._mask = mask
        self._settings = settings
        self.count = 0

    def record(self, session: Session, statement: str, worked_ms: float, rows: int, outcome: str = "closed") -> None:
        """Log a finished query if it was slow."""
        if worked_ms < self._settings.slow_query_threshold_ms:
            return
        self.count += 1
        text = " ".join(self._mask(session, without_passwords(statement, LOGGED_STATEMENT_CHARS_MAX)).split())
        if len(statement) > LOGGED_STATEMENT_CHARS_MAX:
            text += " ..."
        facts = {
            "ms": round(worked_ms),
            "rows": rows,
            "user": session.user,
            "client": session.client,
            "outcome": outcome,
        }
        logger.warning(
            "%.0f ms, %d rows, %s, user %s at %s: %s",
            *(worked_ms, rows, outcome, session.user, session.client, text),
            extra={"facts": {**facts, "statement": text}},
        )
