"""Collects the rows of a transaction in its spool, and stores them at its COMMIT."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.postgres.inserts import TargetName
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.table_queries.bulk_writer import ExpiredRow, IncompleteWrite
from iotdb_cluster.server.postgres.errors import (
    IncompleteCommit,
    PostgresError,
    SqlState,
    retryable_timeouts,
    write_error,
)
from iotdb_cluster.server.postgres.failed_writes import FailedWrites
from iotdb_cluster.server.postgres.interrupts import Interrupts
from iotdb_cluster.server.postgres.queries import QueryEnvironment, SessionQueries
from iotdb_cluster.server.postgres.settings import SessionSettings
from iotdb_cluster.server.postgres.transactions import TransactionState
from iotdb_cluster.tables.errors import expired_row

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.table_queries.postgres_writer import TableBatch, WriteTarget


@contextmanager
def _write_errors() -> Iterator[None]:
    try:
        yield
    except ExpiredRow as error:
        raise expired_row(error.table.name) from None
    except CallerError as error:
        raise write_error(error) from None


class SessionWrites:
    """The writes of one session. `warn` sends a warning to the client, and `notify` a notice."""

    def __init__(
        self,
        queries: SessionQueries,
        settings: SessionSettings,
        transaction: TransactionState,
        interrupts: Interrupts,
        warn: Callable[[SqlState, WarningText], None],
        notify: Callable[[str], None],
    ) -> None:
        self._queries = queries
        self._settings = settings
        self._transaction = transaction
        self._spool = transaction.rows
        self._writer = queries.coordinator.bulk_writer
        self._interrupts = interrupts
        self.warn = warn
        self._notify = notify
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
        with _write_errors():
            self._queries.coordinator.privileges.require_writable()

    async def add(self, batch: TableBatch, *, is_upsert: bool = False) -> None:
        """Add rows to the transaction."""
        await self._spool.add(batch, self._transaction.start_ms())
        self._transaction.has_upsert |= is_upsert

    async def check_statement(self, target: WriteTarget, count: int, *, is_load: bool = True) -> None:
        """Raise an error if the last `count` rows, those of a COPY or INSERT ... SELECT, overwrite each other.

        If the statement `is_load`, the transaction can be undone if it changes a stored value.
        """
        load_text = self._queries.activity.query if is_load else None
        skipped = self._spool.counts[target.table.id] - count
        with _write_errors():
            merged = await self._writer.check_statement(
                self._queries.session, self._spool, target.table, load_text, skipped
            )
        if merged:
            text = (
                f"{merged} of the rows have the time and tags of an earlier one, and are merged with it without a loss"
            )
            self.warn(SqlState.WARNING, WarningText(text))

    async def commit(self) -> None:
        """Check all rows of the transaction, and then store them. Raises CallerError."""
        if not self._spool.counts:
            return
        session = self._queries.session
        was_writing = self.failures.is_writing
        self.failures.is_writing = True
        with _write_errors():
            checked = await self._writer.check(session, self._spool)
        try:
            with self._interrupts.postponed():  # so that the client learns the outcome
                await self._writer.store(session, self._spool, checked.load, has_original_times=True)
        except IncompleteWrite as failure:
            raise IncompleteCommit(write_error(failure.error), failure.note) from None
        self._spool.clear()
        self.failures.is_writing = was_writing
        if checked.note:
            self._notify(f"Stored values were replaced. {checked.note}")
        if checked.overwriting and not self._transaction.has_upsert:
            text = f"{checked.overwriting} of the rows overwrote earlier ones with the same time and tags"
            self.warn(SqlState.WARNING, WarningText(text))
