"""The open result of a PostgreSQL query. Importing this module loads Arrow and DuckDB."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager

import pyarrow as pa

from iotdb_cluster.common.postgres.queries import PostgresColumn
from iotdb_cluster.rpc.handler import ResultSet
from iotdb_cluster.table_sql.execute.postgres import ArrowRows


class ArrowResult:
    """A result set that returns Arrow batches. One call at a time; `close` may be called repeatedly."""

    def __init__(self, result: ResultSet, columns: Sequence[PostgresColumn], fetch_rows: int) -> None:
        self.columns = columns
        self.warnings = result.header.warnings
        self._result, self._fetch_rows = result, fetch_rows

    @property
    def done(self) -> bool:
        return self._result.done

    async def fetch(self) -> pa.RecordBatch | None:
        """Return the next rows, or None at the end. Raises CallerError."""
        batch = await self._result.fetch(self._fetch_rows)
        return batch.arrow if isinstance(batch, ArrowRows) else None

    def processing(self, size: int) -> AbstractContextManager[None]:
        """Return a context that charges `size` bytes to the query and keeps it from being idle."""
        return self._result.processing(size)

    async def close(self) -> None:
        await self._result.close()
