"""What all steps of an undo or a merge share: their services, their retries, and the report for the user."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.coordinator.corrections.statement_queue import StatementQueue
from iotdb_cluster.coordinator.histories.writer import HistoryWriter
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, database_ref
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.tables.attributes import AttributeWriter
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.coordinator.write.writer import BlockWriter
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.meta import MetaState
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.tables.catalog import Table, TableColumn

PATIENCE_MS = 60_000  # for one call that keeps failing
SENTENCES_MAX = 8
_BACKOFF = Backoff(first_ms=100, longest_ms=1_000)  # short, because the writers of an interim table wait meanwhile


@dataclass(frozen=True, slots=True)
class UndoServices:
    """The parts of the coordinator that bring back rows and series."""

    node: NodeContext
    catalog: SchemaCatalog
    changes: SchemaChanges
    writer: BlockWriter
    attributes: AttributeWriter
    queue: StatementQueue
    refreshing: RefreshServices
    histories: HistoryWriter

    def table_at(self, path: str) -> Table | None:
        """Return the table whose hidden database has this path, unless it has been dropped."""
        return next(iter(self.node.meta.state.tables.stored_at(path)), None) if is_table_path(path) else None

    def restorable_columns(self, table: Table) -> dict[int, TableColumn]:
        """Return, by id, the columns that a table has and the dropped ones that an undo could bring back."""
        return {column.id: column for column in (*table.columns, *self.node.meta.state.undo.dropped_columns(table.id))}

    def name_of(self, path: str) -> str:
        """Return how users know a database of the tree, or the hidden one of a table."""
        if (table := self.table_at(path)) is not None:
            return table.full_name
        return "a table" if is_table_path(path) else display_path(path)


@dataclass(slots=True)
class Sentences:
    """A few sentences for the user, one for each subject."""

    _by_subject: dict[object, str] = field(default_factory=dict)
    count: int = 0  # including repetitions

    def add(self, sentence: str, subject: object = None) -> None:
        self.count += 1
        if len(self._by_subject) <= SENTENCES_MAX:
            self._by_subject.setdefault(subject or sentence, sentence)

    def __str__(self) -> str:
        sentences = list(self._by_subject.values())
        return " ".join([*sentences[:SENTENCES_MAX], *["There is more."] * (len(sentences) > SENTENCES_MAX)])


@dataclass(slots=True)
class Progress:
    """One run of an undo or a merge. `check()` raises if it must stop.

    `problems` name what is not back, and `notes` what came back in another form. Values that fit in no column or
    series go to one whose name ends in `spare_suffix`.
    """

    services: UndoServices
    check: Callable[[], None]
    spare_suffix: str
    problems: Sentences = field(default_factory=Sentences)
    notes: Sentences = field(default_factory=Sentences)

    async def patiently[T](self, call: Callable[[Deadline], Awaitable[T]]) -> T:
        """Repeat an idempotent call while it fails for a reason that may pass, such as an election."""
        node = self.services.node
        limit = node.deadline(PATIENCE_MS)
        failures = 0
        while True:
            self.check()
            try:
                return await call(node.write_deadline())
            except CallerError as error:
                if outcome_of(error).is_final or error.code == Status.INTERNAL_SERVER_ERROR or limit.passed:
                    raise
            failures += 1
            await asyncio.sleep(_BACKOFF.pause_ms(failures, node.world.random) / 1000)


class UndoTarget(NamedTuple):
    """A database that an undo can write to, or else the number of the drop to undo first, if there is one."""

    database: DatabaseRef | None = None
    drop_number: int | None = None


def find_target(state: MetaState, database_id: int) -> UndoTarget:
    if (database := state.database(database_id)) is None or database.dropping:
        return UndoTarget()
    if database.is_set_aside:
        return UndoTarget(None, next(drop.number for drop in state.undo.all() if database_id in drop.set_aside_ids))
    return UndoTarget(database_ref(database))
