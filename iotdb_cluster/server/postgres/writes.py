"""Decides when the rows of a transaction are written: at its COMMIT, or as they come once they are too many."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB, MIB, POSTGRES_TRANSACTION_BYTES_MAX
from iotdb_cluster.common.postgres.inserts import TargetName
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState, retryable_timeouts, write_error
from iotdb_cluster.server.postgres.failed_writes import FailedWrites
from iotdb_cluster.server.postgres.interrupts import Interrupts
from iotdb_cluster.server.postgres.pending_rows import PendingRows
from iotdb_cluster.server.postgres.queries import QueryEnvironment, SessionQueries
from iotdb_cluster.server.postgres.settings import SessionSettings
from iotdb_cluster.tables.errors import colliding_rows

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.table_queries.postgres_writer import TableBatch, WriteTarget

STREAMED_BYTES = 4 * MIB  # a transaction that has outgrown its limit writes at least whenever it has this much
JOINED_BYTES = 256 * KIB  # waiting batches are joined up to this size, which saves their overhead


class SessionWrites:
    """The writes of one session. `warn` sends a warning to the client."""

    def __init__(
        self,
        queries: SessionQueries,
        settings: SessionSettings,
        rows: PendingRows,
        interrupts: Interrupts,
        warn: Callable[[SqlState, str], None],
    ) -> None:
        self._queries = queries
        self._settings = settings
        self._rows = rows
        self._interrupts = interrupts
        self.warn = warn
        self.failures = FailedWrites(queries)

    async def target(self, name: TargetName, width: int | None, environment: QueryEnvironment) -> WriteTarget:
        """Return the columns that a statement writes. `width` is its number of values per row, if that is known."""
        writer = await self._queries.coordinator.postgres_writer()
        date_order = environment.session.settings["datestyle"][-3:]
        with retryable_timeouts():
            return await writer.target(self._queries.session, name, width, environment.zone, date_order)

    async def require_writable(self, verb: str) -> None:
        """Raise 25006 if the port, the transaction or the node is read-only."""
        self.failures.is_writing = True
        if self._queries.is_port_read_only:
            reason = (
                f"cannot execute {verb}: the PostgreSQL port is read-only; set postgres_read_only=false to allow it"
            )
            raise PostgresError(SqlState.READ_ONLY, reason)
        if self._settings.get("transaction_read_only") == "on":
            raise PostgresError(SqlState.READ_ONLY, f"cannot execute {verb} in a read-only transaction")
        writer = await self._queries.coordinator.postgres_writer()
        try:
            writer.require_writable()
        except CallerError as error:
            raise write_error(error) from None

    async def add(self, batch: TableBatch, *, is_upsert: bool = False) -> None:
        """Add rows to the transaction."""
        if not len(batch):
            return
        rows = self._rows
        try:
            rows.add(batch)
        except PostgresError:  # the port lacks memory
            if not rows.is_streaming:
                raise
            await self._write()
            rows.add(batch)
        rows.has_upsert |= is_upsert
        if rows.needs_join:
            writer = await self._queries.coordinator.postgres_writer()
            rows.replace_batches(await writer.compact(rows.batches, JOINED_BYTES))
        if not rows.is_streaming and rows.data_bytes > POSTGRES_TRANSACTION_BYTES_MAX:
            rows.is_streaming = True
            limit = f"{POSTGRES_TRANSACTION_BYTES_MAX // MIB} MiB"
            self.warn(
                SqlState.WARNING,
                f"the transaction exceeds {limit}: its rows are written as they come, and cannot be rolled back",
            )
        if rows.is_streaming and rows.data_bytes >= STREAMED_BYTES:
            await self._write()

    async def flush(self) -> None:
        """Write all waiting rows, and then raise an error if any rows were rejected for their time."""
        rows = self._rows
        if not rows.needs_flush:
            return
        was_writing = self.failures.is_writing
        self.failures.is_writing = True
        await self._write()
        if collisions := rows.collisions:
            rows.collisions = 0
            raise colliding_rows(collisions)
        self.failures.is_writing = was_writing

    async def _write(self) -> None:
        """Write all waiting rows. Nothing interrupts this, so that the client learns the outcome."""
        rows = self._rows
        if not rows.batches:
            return
        session = self._queries.session
        writer = await self._queries.coordinator.postgres_writer()
        try:
            with self._interrupts.postponed():
                batches = await writer.compact(rows.batches)
                merged = await writer.check(session, batches)
                rows.start_write()
                rows.confirm_write(await writer.write(session, batches))
        except CallerError as error:
            raise write_error(error) from None
        if merged and not (rows.has_upsert or rows.collisions):
            self.warn(SqlState.WARNING, f"{merged} of the rows overwrote earlier ones with the same time and tags")
