"""The records of the statements that can be undone. They exist since cluster level 11, and are a stored format."""

from __future__ import annotations

from enum import StrEnum
from typing import Any

import msgspec

from iotdb_cluster.common.screens import Screen
from iotdb_cluster.meta.undo_selections import Selection
from iotdb_cluster.tables.catalog import Database, Table, TableColumn

type Grantee = tuple[bool, str]  # whether it is a role, and its name


class UndoOrigin(msgspec.Struct, frozen=True, omit_defaults=True):
    """A destructive statement, which can be undone until `end_ms`. Its times include a pending step of `lead_ms`.

    The values that the undo of a drop replaces have a record too, which is `part_of` the drop's (since level 12).
    """

    user: str
    text: str
    time_ms: int
    end_ms: int
    lead_ms: int = 0
    part_of: int = 0

    def is_over(self, now_ms: int, trusted_ms: int) -> bool:
        """Return whether its time has passed. `trusted_ms` is `now_ms` without the pending steps."""
        was_step_reverted = now_ms < self.time_ms
        return self.end_ms - self.lead_ms * was_step_reverted <= trusted_ms

    def started_ms(self, now_ms: int) -> int:
        """Return the statement's time, without a step of the clock that has been reverted since."""
        return self.time_ms if now_ms >= self.time_ms else min(now_ms, self.time_ms - self.lead_ms)


class _Subject(msgspec.Struct, frozen=True, tag_field="kind", omit_defaults=True):
    """The base of the descriptions of what a statement has removed."""


class ChangedRows(_Subject, frozen=True, tag="rows"):
    """Deleted or changed points, series or attributes. The nodes have the copies, and the schema slots list them."""

    database_ids: tuple[int, ...]


class DroppedTables(_Subject, frozen=True, tag="tables"):
    """Dropped tables and views, which are all that their database had if `is_whole`.

    `storage_ids` has the database of each table that stores rows, and `owners` the account of each owner of a view.
    `later_readers` were granted SELECT on one of the names afterwards, before level 12; "" is the whole database.
    `receivers_needing_grant` return with an alert only if its owner may notify them then (since level 12). The alert's
    other receivers had no grant before the drop either, as after KEEP GRANTS.
    """

    database: Database
    is_whole: bool
    tables: tuple[Table, ...]
    storage_ids: dict[str, int]  # by table name
    owners: dict[str, str | None] = {}
    later_readers: tuple[tuple[Grantee, str], ...] = ()
    receivers_needing_grant: dict[str, tuple[str, ...]] = {}  # by alert name


class DroppedColumn(_Subject, frozen=True, tag="column"):
    """A dropped column, with its position among the columns of its table."""

    database: str
    table_id: int
    column: TableColumn
    position: int


class DroppedDatabases(_Subject, frozen=True, tag="databases"):
    """Dropped databases of the tree, with the templates that were set on paths within them."""

    database_ids: tuple[int, ...]
    template_paths: dict[str, str] = {}


class EndedGrant(msgspec.Struct, frozen=True, array_like=True):
    """A passed-on grant that an undo can restore, with the account ids of its users. Since level 12.

    `grant` is the result of `dump_grant`. `heir` and `earlier_option` are those of `Handover`. A grant that was
    moved to the record of its holder also needs the undo of the record `ended_by`.
    """

    holder: Grantee
    holder_account: str
    grant: Any
    grantor: str
    grantor_account: str
    option: bool
    heir: str | None
    earlier_option: bool | None
    ended_by: int = 0


class EndedNotification(msgspec.Struct, frozen=True, array_like=True):
    """A receiver that CASCADE has taken from a revision of an alert. Since level 12."""

    database: str
    alert_id: int
    revision: int
    receiver: str


class DroppedAccount(_Subject, frozen=True, tag="account"):
    """A dropped user or role. `saved` is the result of `AuthState.extract`.

    A role has the account ids of its `members`. A user has the ids or names of what it owned. Both have the
    passed-on `grants` that ended with them, and the `receivers` that they were granted. Since level 12, a user has
    its `screens`.
    """

    name: str
    is_role: bool
    saved: dict[str, Any]
    members: dict[str, str] = {}
    view_ids: tuple[int, ...] = ()
    query_ids: tuple[int, ...] = ()
    site: str = ""
    grants: tuple[EndedGrant, ...] = ()
    receivers: tuple[str, ...] = ()
    notifications: tuple[EndedNotification, ...] = ()
    screens: tuple[Screen, ...] = ()


class Reverted(_Subject, frozen=True, tag="reverted"):
    """A drop whose definitions are back.

    Since level 12, its undo then repairs the views that it has stopped or, if it `is_tree`, emptied, and counts what a
    TTL hides in the databases that are back. `note` is for the response.
    """

    view_ids: tuple[int, ...] = ()
    database_ids: tuple[int, ...] = ()
    is_tree: bool = False
    note: str = ""


type UndoSubject = ChangedRows | DroppedTables | DroppedColumn | DroppedDatabases | DroppedAccount | Reverted


class Interim(msgspec.Struct, frozen=True, array_like=True):
    """A table, column or database that was created under a dropped `name`, and has no values from a backup.

    A table has the `first_names` of its renamed columns, by id. Since level 12.
    """

    id: int
    name: str
    first_names: tuple[tuple[int, str], ...] = ()


class ColumnTarget(msgspec.Struct, frozen=True, array_like=True):
    """An interim column, and the name of the restored or new column that gets its values. Since level 12."""

    table_id: int
    column_id: int
    name: str


class TableMerge(msgspec.Struct, frozen=True, tag="table"):
    """Rows of an interim table or column, which had taken a dropped name and now move to its earlier holder.

    `source` has only the columns that move, and `column_ids` has the target's column for each. If the two databases are
    the same, the source is a column.
    """

    source_id: int
    target_id: int
    source: Table
    table_id: int
    column_ids: tuple[tuple[int, int], ...]

    @property
    def is_of_column(self) -> bool:
        return self.source_id == self.target_id

    @property
    def interim_tag(self) -> int | None:
        """The position of a tag that has taken the name of a dropped attribute, if that is what moves."""
        targets = dict(self.column_ids)
        tags = self.source.tags if self.is_of_column else ()
        return next((position for position, tag in enumerate(tags) if targets[tag.id] != tag.id), None)


class TreeMerge(msgspec.Struct, frozen=True, tag="tree"):
    """A dropped database of the tree whose series and points move to the database that now has its path."""

    source_id: int
    target_id: int


class UndoState(StrEnum):
    """The progress of a statement's undo. SHOW UNDO displays the values."""

    AVAILABLE = "AVAILABLE"
    RUNNING = "RUNNING"
    INCOMPLETE = "INCOMPLETE"
    UNDONE = "UNDONE"


class UndoRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A statement that can be undone. Users know its `number`, and log entries its `id`, which is a meta index.

    * `attempt` is the meta index of the latest UNDO, and `detail` describes its outcome.
    * While the record `holds_writers`, no client writes to the targets of its table merges.
    * `has_replaced_series` is set once points that were written after the statement may exist only in its copies.
    * Since level 12, it has the names of its `databases`, the number of its `rows` if that is known, and the
      `selections` of a change of rows. `restored` encloses what the latest attempt brings back. `heirs` has the
      databases that were merged since, and stay set aside for their ledgers. A drop has its `interims`.
    """

    id: int
    number: int
    origin: UndoOrigin
    subject: UndoSubject
    state: UndoState = UndoState.AVAILABLE
    attempt: int = 0
    detail: str = ""
    merges: tuple[TableMerge | TreeMerge, ...] = ()
    holds_writers: bool = False
    has_replaced_series: bool = False
    databases: tuple[str, ...] = ()
    rows: int | None = None
    selections: tuple[Selection, ...] = ()
    restored: tuple[Selection, ...] = ()
    heirs: tuple[TreeMerge, ...] = ()
    interims: tuple[Interim, ...] = ()

    @property
    def table_merges(self) -> list[TableMerge]:
        return [merge for merge in self.merges if isinstance(merge, TableMerge)]

    @property
    def has_newer_rows(self) -> bool:
        """Whether rows that were written after the statement are out of sight until its undo is complete."""
        return bool(self.table_merges) or self.has_replaced_series

    @property
    def may_end(self) -> bool:
        """Whether time, lack of space or an erasure may end it."""
        return self.state is not UndoState.RUNNING and not self.has_newer_rows

    @property
    def set_aside_ids(self) -> list[int]:
        """The databases that exist only for the sake of this record."""
        database_ids = [merge.source_id for merge in (*self.merges, *self.heirs) if merge.source_id != merge.target_id]
        if isinstance(self.subject, DroppedTables):
            return [*database_ids, *self.subject.storage_ids.values()]
        return [*database_ids, *self.subject.database_ids] if type(self.subject) is DroppedDatabases else database_ids
