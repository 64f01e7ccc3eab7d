"""The list of the statements that can be undone, and the parts of the meta state that an undo changes."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Hashable, Iterator, Mapping
from typing import Any, Protocol

import msgspec
from msgspec import structs

from iotdb_cluster.auth import AuthState
from iotdb_cluster.common.limits import TABLES_MAX
from iotdb_cluster.meta.continuous import ContinuousQueries
from iotdb_cluster.meta.databases import DatabaseRegistry
from iotdb_cluster.meta.levels import Features
from iotdb_cluster.meta.receivers import Receivers
from iotdb_cluster.meta.screens import Screens
from iotdb_cluster.meta.sites import Sites
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.meta.table_encoding import FIELDS_OF_LEVEL_11, without_unset_fields
from iotdb_cluster.meta.templates import TemplateRegistry
from iotdb_cluster.meta.undo_endings import Endings
from iotdb_cluster.meta.undo_records import (
    ChangedRows,
    DroppedColumn,
    DroppedDatabases,
    DroppedTables,
    UndoOrigin,
    UndoRecord,
    UndoState,
    UndoSubject,
)
from iotdb_cluster.tables.catalog import TableColumn
from iotdb_cluster.tables.errors import semantic_error

UNDO_RECORDS_MAX = 2_000
DROPPED_TABLES_MAX = 2 * TABLES_MAX  # in all records
_CONSTANT = re.compile(r"'[^']*'?|-?\d[\w.:+-]*")


def _source_of(record: UndoRecord) -> Hashable:
    """Return a value that is equal for the statements of one user on one table."""
    subject = record.subject
    return record.origin.user, subject.database_ids[:1] if isinstance(subject, ChangedRows) else type(subject)


def _job_of(record: UndoRecord) -> Hashable:
    """Return a value that is equal for the statements of one user that differ only in their constants."""
    return record.origin.user, _CONSTANT.sub("", record.origin.text)


class UndoLog:
    """The records by id, oldest first."""

    def __init__(self, dumped: Mapping[str, Any] | None = None) -> None:
        records = msgspec.convert(dumped["records"], list[UndoRecord]) if dumped else []
        self._by_id = {record.id: record for record in records}
        self._jobs = {record.id: _job_of(record) for record in records}
        self.endings = msgspec.convert(dumped.get("endings", {}) if dumped else {}, Endings)
        self.last_number: int = dumped["last"] if dumped else 0
        self.held_ids: frozenset[int] = frozenset()  # the databases that clients cannot write to for the moment
        self.closed_tags: dict[int, int] = {}  # by database: the position of an interim tag that must stay null
        self.unfinished: list[UndoRecord] = []  # these run, or must run again
        self._index()

    def __len__(self) -> int:
        return len(self._by_id)

    def all(self) -> list[UndoRecord]:
        return list(self._by_id.values())

    def by_id(self, undo: int) -> UndoRecord | None:
        return self._by_id.get(undo)

    def numbered(self, number: int) -> UndoRecord:
        """Return the record that users know by a number. Raises CallerError if there is none."""
        for record in self._by_id.values():
            if record.number == number:
                return record
        if 0 < number <= self.last_number:
            ended = self.endings.numbered(number)
            reason = "" if ended is None else f", because {ended.reason.text}"
            raise semantic_error(f"statement {number} can no longer be undone{reason}. Restore a backup instead")
        raise semantic_error(f"there is no statement {number}: SHOW UNDO lists the numbers")

    def with_subject[SubjectT: UndoSubject](self, kind: type[SubjectT]) -> Iterator[tuple[UndoRecord, SubjectT]]:
        """Yield the records with a kind of subject. They may be changed meanwhile."""
        return ((record, record.subject) for record in self.all() if isinstance(record.subject, kind))

    def first_dependent(self, database_id: int) -> float:
        """Return the lowest id of a record whose undo a later change of this database may concern, or infinity."""
        for record in self._by_id.values():
            subject = record.subject
            if isinstance(subject, DroppedTables | DroppedColumn | DroppedDatabases):
                return record.id
            is_same = isinstance(subject, ChangedRows) and database_id in subject.database_ids
            if is_same and record.state is not UndoState.UNDONE:
                return record.id
        return math.inf

    def forget_selections(self) -> None:
        """Drop the selections of final statements before which no other can be undone."""
        database_ids = {item.selection.database_id for item in self.endings.selections}
        first_ids = {database_id: self.first_dependent(database_id) for database_id in database_ids}
        self.endings.shorten(lambda item: first_ids[item.selection.database_id] < item.undo)

    def needed_ledgers(self) -> set[int]:
        """Return the merged databases that stay set aside for the undo of earlier statements."""
        return {heir.source_id for record in self._by_id.values() for heir in record.heirs}

    def dropped_table_ids(self) -> set[int]:
        return {table.id for _, dropped in self.with_subject(DroppedTables) for table in dropped.tables}

    def dropped_columns(self, table_id: int) -> list[TableColumn]:
        """Return the columns that an undo could bring back to a table."""
        return [dropped.column for _, dropped in self.with_subject(DroppedColumn) if dropped.table_id == table_id]

    def hidden_column_ids(self, table_id: int) -> frozenset[int]:
        """Return the ids of the columns that have left a table, but whose values must stay."""
        merges = [merge for record in self.unfinished for merge in record.table_merges if merge.source.id == table_id]
        interim = [column for merge in merges for column in (*merge.source.fields, *merge.source.attributes)]
        return frozenset(column.id for column in (*self.dropped_columns(table_id), *interim))

    def add(self, index: int, origin: UndoOrigin, subject: UndoSubject) -> UndoRecord:
        self.last_number += 1
        record = self._by_id[index] = UndoRecord(index, self.last_number, origin, subject)
        self._jobs[index] = _job_of(record)
        return record

    def change(self, record: UndoRecord, **changes: Any) -> None:
        """Replace some fields of a record."""
        self._by_id[record.id] = structs.replace(self._by_id[record.id], **changes)
        if not changes.keys() <= {"subject", "databases", "rows", "selections", "interims"}:
            self._index()

    def remove(self, record: UndoRecord) -> None:
        del self._by_id[record.id], self._jobs[record.id]
        if not record.may_end:
            self._index()

    def _index(self) -> None:
        self.unfinished = [record for record in self._by_id.values() if not record.may_end]
        holding = [record for record in self.unfinished if record.holds_writers]
        self.held_ids = frozenset(merge.target_id for record in holding for merge in record.table_merges)
        merges = (merge for record in self.unfinished for merge in record.table_merges)
        self.closed_tags = {merge.target_id: tag for merge in merges if (tag := merge.interim_tag) is not None}

    def surplus(self, features: Features) -> UndoRecord | None:
        """Return a record that must end because there are too many. A frequent job displaces only its own."""
        endable = [record for record in self.all()[:-1] if record.may_end]
        if sum(len(dropped.tables) for _, dropped in self.with_subject(DroppedTables)) > DROPPED_TABLES_MAX:
            return next((record for record in endable if isinstance(record.subject, DroppedTables)), None)
        if len(self._by_id) <= UNDO_RECORDS_MAX or not endable:
            return None
        if not features.exact_undo:
            ((longest, _),) = Counter(map(_source_of, endable)).most_common(1)
            return next(record for record in endable if _source_of(record) == longest)
        lengths = Counter(self._jobs.values())

        def worth(record: UndoRecord) -> tuple[bool, int, float]:
            rows = math.inf if record.rows is None else record.rows
            return record.state is not UndoState.UNDONE, -lengths[self._jobs[record.id]], rows

        return min(endable, key=worth)

    def dump(self) -> dict[str, Any]:
        endings = {"endings": msgspec.to_builtins(self.endings)} if self.endings != Endings() else {}
        records = msgspec.to_builtins(self.all())
        for record in records:
            if tables := record["subject"].get("tables"):
                record["subject"]["tables"] = [without_unset_fields(table, FIELDS_OF_LEVEL_11) for table in tables]
            for merge in (merge for merge in record.get("merges", ()) if "source" in merge):
                merge["source"] = without_unset_fields(merge["source"], FIELDS_OF_LEVEL_11)
        return {"last": self.last_number, "records": records, **endings}


class UndoableState(Protocol):
    """The parts of `MetaState` that drops and their undo change."""

    undo: UndoLog
    auth: AuthState
    tables: TableCatalog
    templates: TemplateRegistry
    continuous: ContinuousQueries
    sites: Sites
    screens: Screens
    receivers: Receivers

    @property
    def registry(self) -> DatabaseRegistry: ...

    @property
    def features(self) -> Features: ...
