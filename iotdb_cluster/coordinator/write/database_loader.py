"""Writes restored series and points into one database."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.schema.auto_creation import AutoCreation
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, database_ref
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.schema.series_creation import create_declared
from iotdb_cluster.coordinator.write.writer import BlockWriter
from iotdb_cluster.data.correction_entries import PartialCorrection, RestoreCorrection
from iotdb_cluster.data.splitting import batch_of
from iotdb_cluster.meta import DatabaseRecord
from iotdb_cluster.schema import SeriesSpec

STEP_MS = 60_000  # timeout of one request
REJECTED_PAUSE_MS = 500  # delay before retrying an insert that was rejected for lack of memory or disk space
ATTEMPTS_MAX = 120


class _SingleDatabaseCatalog(SchemaCatalog):
    """A catalog that resolves every device to one database, which may be staged, and never creates another."""

    def __init__(self, node: NodeContext, database: DatabaseRecord, check_attempt: Callable[[], object]) -> None:
        super().__init__(node)
        self._database = database
        self._check_attempt = check_attempt

    def target(self) -> DatabaseRef:
        """Return the database. Raises CallerError if it was dropped, or the restore may no longer write."""
        self._check_attempt()
        record = self._node.meta.state.database(self._database.id)
        if record is None or record.dropping:
            text = "a database was dropped while it was being restored"
            raise CallerError(Status.QUERY_PROCESS_ERROR, text)
        return database_ref(record)

    async def ensure_database(self, device: str, deadline: Deadline, *, hidden: bool = False) -> DatabaseRef:
        del device, deadline, hidden
        return self.target()


class DatabaseLoader:
    """A writer for one database. It has its own caches, so that clients cannot reach a staged database through them."""

    def __init__(self, node: NodeContext, database: DatabaseRecord, check_attempt: Callable[[], object]) -> None:
        self._node = node
        self._catalog = catalog = _SingleDatabaseCatalog(node, database, check_attempt)
        self._writer = BlockWriter(node, catalog, AutoCreation(node, catalog, PrivilegeChecker(node.meta)))

    async def create_series(self, specs: Sequence[SeriesSpec]) -> None:
        """Create the series that do not exist yet."""
        for error in await create_declared(self._catalog, self._catalog.target(), specs, self._node.deadline(STEP_MS)):
            if error is not None and error.code not in (Status.PATH_ALREADY_EXIST, Status.ALIAS_ALREADY_EXIST):
                raise error

    async def record_correction(self, correction: PartialCorrection) -> None:
        """Record that the table has only a part of a correction's changes."""
        body = RestoreCorrection(correction.source, correction.remaining_from)
        await self._catalog.propose_at_schema_slot(self._catalog.target(), body, self._node.deadline(STEP_MS))

    async def insert(self, tablets: Sequence[Tablet]) -> None:
        """Insert rows, retrying while the cluster is overloaded."""
        for attempt in range(1, ATTEMPTS_MAX + 1):
            self._catalog.target()
            now_ms = self._node.world.clock.wall_ms()
            failures = await self._writer.insert(batch_of(tablets), now_ms, self._node.deadline(STEP_MS))
            if not failures:
                return
            error = failures[0].error
            if error.code not in (Status.WRITE_PROCESS_REJECT, Status.TIME_OUT) or attempt == ATTEMPTS_MAX:
                raise error
            await asyncio.sleep(REJECTED_PAUSE_MS / 1000)
