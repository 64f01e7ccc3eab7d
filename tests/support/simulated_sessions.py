"""Sessions on simulated nodes, through the handler that the client service calls."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, client_shape
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects import CURRENT_DIALECT, Dialect
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.clients.service import ClientService
from iotdb_cluster.rpc.handler import Completion, Session
from iotdb_cluster.tables.catalog import Category
from tests.support.simulated_cluster import Trial

TAG, FIELD, ATTRIBUTE = Category.TAG, Category.FIELD, Category.ATTRIBUTE


class SqlSession:
    """A session on a simulated node. Calling it executes a statement and returns the rows, with strings decoded."""

    def __init__(
        self,
        trial: Trial,
        node: int = 1,
        user: str = "root",
        *,
        tables: bool = True,
        dialect: Dialect = CURRENT_DIALECT,
    ) -> None:
        self._trial, self._node = trial, node
        self.session = Session(1, user, "Z", "test", dialect, tables=tables, database="plant")

    @property
    def service(self) -> ClientService:
        return self._trial.nodes[self._node].coordinator.port.service

    def __call__(self, text: str) -> list[tuple[Any, ...]]:
        return list(self._trial.run(self.rows(text)))

    async def rows(self, text: str) -> list[tuple[Any, ...]]:
        options = {"fetch_rows": 5_000, "timeout_ms": 0, "query_id": self.service.next_query_id()}
        result = await self.service.handler.execute(self.session, text, "any", **options)
        rows: list[tuple[Any, ...]] = []
        if result is None or isinstance(result, Completion):
            return rows
        while (batch := await result.fetch(5_000)) is not None:
            rows += zip(*(column.tolist() for column in batch.columns), strict=True)
        await result.close()
        return [tuple(cell.decode() if isinstance(cell, bytes) else cell for cell in row) for row in rows]

    def message(self, text: str) -> str:
        """Execute a statement without a result set, and return its message for the user, which is usually empty."""
        done = self._complete(text)
        return "" if done is None or ((done.counts or done.undo) and done.message == EXECUTED) else str(done.message)

    def response(self, text: str) -> str:
        """Execute a statement without a result set, and return its warnings and any message other than success."""
        done = self._complete(text)
        return "" if done is None else " ".join(filter(EXECUTED.__ne__, (done.message, *done.warnings)))

    def counts(self, text: str) -> dict[str, int] | None:
        """Execute a statement that changes rows, and return its row counts."""
        done = self._complete(text)
        return None if done is None or done.counts is None else dict(done.counts)

    def warnings(self, text: str) -> tuple[str, ...]:
        """Execute a statement without a result set, and return the warnings about its query."""
        done = self._complete(text)
        return () if done is None else done.warnings

    def query_warnings(self, text: str) -> tuple[str, ...]:
        options = {"fetch_rows": 100, "timeout_ms": 0, "query_id": self.service.next_query_id()}
        result = self._trial.run(self.service.handler.execute(self.session, text, "any", **options))
        self._trial.run(result.close())
        return result.header.warnings

    def undo_note(self, text: str) -> str:
        """Execute a destructive statement, and return what its response says about undoing it."""
        done = self._complete(text)
        return "" if done is None else done.undo

    def _complete(self, text: str) -> Completion | None:
        options = {"fetch_rows": 1, "timeout_ms": 0, "query_id": self.service.next_query_id()}
        return self._trial.run(self.service.handler.execute(self.session, text, "update", **options))

    def code(self, text: str) -> int:
        """Return the status code of a statement that must fail."""
        with pytest.raises(CallerError) as failure:
            self(text)
        return self.session.dialect.status.code(failure.value)

    def insert(self, table: str, columns: Sequence[tuple[str, ClientType, Category]], rows: Sequence[tuple]) -> None:
        """Write a relational tablet; each row begins with its time."""
        names, kinds, categories = zip(*columns, strict=True)
        times, *cells = zip(*rows, strict=True)
        values = [Column.of(kind.stored_type, own) for kind, own in zip(kinds, cells, strict=True)]
        tablet = Tablet(table, client_shape(names, kinds), np.array(times, np.int64), values)
        self._trial.run(self.service.handler.insert_table(self.session, tablet, bytes(categories)))
