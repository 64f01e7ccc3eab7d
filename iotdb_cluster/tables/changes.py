"""Changes to the table catalog: the parser produces them, and the meta group's log stores them as JSON."""

from __future__ import annotations

import msgspec

from iotdb_cluster.common.cutoffs import TagPath
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import (
    DefaultPolicy,
    Delivery,
    Derivation,
    DeviceTests,
    Exemption,
    LineSource,
    SavedQuery,
    TableColumn,
    TreeSource,
)

DEFAULT_TTL = -1  # in place of a TTL: the current TTL of the table's database


class CatalogChange(msgspec.Struct, frozen=True, tag=True):
    """The base of all catalog changes. The names of subclasses and fields are stored: keep them with `tag`."""

    database: str


class CreateDatabase(CatalogChange, frozen=True):
    ttl_ms: int | None = None
    if_not_exists: bool = False


class AlterDatabase(CatalogChange, frozen=True):
    """Set the TTL of a database. `DEFAULT_TTL` leaves it unchanged."""

    ttl_ms: int | None = None
    if_exists: bool = False


class DropDatabase(CatalogChange, frozen=True):
    if_exists: bool = False


class CreateTable(CatalogChange, frozen=True):
    """Create a table, or a view if `view` is set. Only a view can `replace` another view.

    If it `is_reference` (since level 12), a TIME column among the `columns` makes it dated.
    """

    table: str
    columns: tuple[TableColumn, ...]
    ttl_ms: int | None = DEFAULT_TTL
    comment: str | None = None
    view: TreeSource | None = None
    if_not_exists: bool = False
    replace: bool = False
    is_reference: bool | msgspec.UnsetType = msgspec.UNSET


class TableChange(CatalogChange, frozen=True, kw_only=True):
    """A change to an existing table or view. If `only_view`, the statement has VIEW and is refused for a table."""

    table: str
    if_exists: bool = False
    only_view: bool = False


class DropTable(TableChange, frozen=True, kw_only=True):
    pass


class RenameTable(TableChange, frozen=True, kw_only=True):
    new_name: str


class SetTableTtl(TableChange, frozen=True, kw_only=True):
    ttl_ms: int | None


class AddColumns(TableChange, frozen=True, kw_only=True):
    """Add columns. This has no effect if they exceed the quota of the `limited_account`, a field of level 10."""

    columns: tuple[TableColumn, ...]
    if_column_not_exists: bool = False
    limited_account: str | msgspec.UnsetType = msgspec.UNSET


class DropColumn(TableChange, frozen=True, kw_only=True):
    column: str
    if_column_exists: bool = False


class RenameColumn(TableChange, frozen=True, kw_only=True):
    column: str
    new_name: str
    if_column_exists: bool = False


class ViewFieldType(msgspec.Struct, frozen=True, array_like=True):
    """The type that a field of a materialized view needs for the results of its query."""

    database: str
    table_id: int
    column_id: int
    type: ClientType


class SetColumnType(TableChange, frozen=True, kw_only=True):
    """Widen a field, and the `view_fields` that are computed from it. Since level 7."""

    column: str
    new_type: ClientType
    view_fields: tuple[ViewFieldType, ...] = ()


class SetComment(TableChange, frozen=True, kw_only=True):
    """Set or remove the comment of a column, or of the table if `column` is None."""

    column: str | None
    comment: str | None


class ReplaceComments(TableChange, frozen=True, kw_only=True):
    """Change the comments that are still as expected, each given as (column, expected, new). Since level 12."""

    comments: tuple[tuple[str, str | None, str], ...]


class LimitPrivateTags(TableChange, frozen=True, kw_only=True):
    """Let at most the `tags` of a table be private, because a site sends it the rows of a view. Since level 12."""

    tags: tuple[str, ...]


class RecordLineSource(TableChange, frozen=True, kw_only=True):
    """Record how line protocol spells the table and some columns, unless an earlier spelling is recorded."""

    measurement: str
    keys: tuple[str, ...]
    has_truncated_times: bool


class MarkTruncatedTimes(TableChange, frozen=True, kw_only=True):
    """Record that an MQTT rule has truncated a timestamp for the table. Since level 7."""


class CreateKeptTable(CatalogChange, frozen=True):
    """Create the table of kept MQTT messages unless it exists. Since level 10."""


class CreateLineDatabase(CatalogChange, frozen=True):
    """Create a database unless it exists, and record its default retention policy unless it has one. Since level 6."""

    policy: DefaultPolicy | None = None


class DeclareLines(CatalogChange, frozen=True):
    """Assign a table to a source of line protocol, and add columns or record their spellings. Since level 6.

    A `table_id` of 0 creates the table. The change has no effect if it conflicts with an earlier one, or exceeds
    the quota of the `limited_account`. That field and `shares_claim` (see `Table`) exist since level 10.
    """

    table: str
    table_id: int
    source: LineSource
    columns: tuple[TableColumn, ...]
    adds_columns: bool
    has_truncated_times: bool
    imported_from: str = ""
    limited_account: str | msgspec.UnsetType = msgspec.UNSET
    shares_claim: bool | msgspec.UnsetType = msgspec.UNSET


class GrantedTags(msgspec.Struct, frozen=True, array_like=True):
    """The names that the tags of one holder's grants have in a new table, by `TagGrant.digest`. Since level 10."""

    table: str
    is_role: bool
    holder: str
    names: dict[str, tuple[str, ...]]


class DefineDerivedTable(CatalogChange, frozen=True, tag="DefineRollup", rename={"derivation": "rollup"}):
    """Create a materialized view or an alert, or `replace` the query of one and keep its rows. Since level 6.

    With `may_add_fields`, the new query can have more fields than the old one, and wider ones. Since level 7.
    """

    table: str
    columns: tuple[TableColumn, ...]
    derivation: Derivation
    ttl_ms: int | None
    comment: str | None
    if_not_exists: bool
    replace: bool
    may_add_fields: bool = False
    granted_tags: tuple[GrantedTags, ...] | msgspec.UnsetType = msgspec.UNSET


class DefineInternalTable(CatalogChange, frozen=True, tag="DefineReadings"):
    """Give the internal table of a materialized view or an alert these columns, or drop it if there are none.

    It is dropped too if its values do not fit them. Since level 11.
    """

    table_id: int
    columns: tuple[TableColumn, ...]


class DefineHistory(CatalogChange, frozen=True):
    """Let the history of a table record these attributes too. A new history gets the `name`. Since level 12."""

    table_id: int
    attribute_ids: tuple[int, ...]
    name: str
    granted_tags: tuple[GrantedTags, ...] = ()


class DefineView(CatalogChange, frozen=True):
    """Create a saved query, or `replace` an existing one. Since level 8."""

    table: str
    columns: tuple[TableColumn, ...]
    query: SavedQuery
    comment: str | None
    if_not_exists: bool
    replace: bool


class SetViewTypes(CatalogChange, frozen=True):
    """Record the types of a saved query with this `revision`, after a source has changed. Since level 8."""

    table_id: int
    revision: int
    types: tuple[ClientType, ...]


class RecordRefresh(CatalogChange, frozen=True):
    """Store the refresh state of a materialized view; see `Derivation`. Since level 6.

    `filled_revision` ends the first fill, unless the view has another query by now. Since level 12.
    """

    table_id: int
    stale_since_ms: int | None
    filled_revision: int | msgspec.UnsetType = msgspec.UNSET


class RecordExpiry(CatalogChange, frozen=True):
    """Freeze the rows of a materialized view whose source rows before `cutoffs` may be deleted. Since level 6.

    Unless expiry is the reason, it `keeps_rows`, so the undo of an earlier statement ignores it. Since level 12.
    """

    table_id: int
    cutoffs: tuple[tuple[TagPath, int], ...]
    keeps_rows: bool | msgspec.UnsetType = msgspec.UNSET


class RecordMissed(CatalogChange, frozen=True):
    """Change the windows that a materialized view has missed; see `Derivation`. Since level 7."""

    table_id: int
    added: Intervals
    removed: Intervals


class RecordStalled(CatalogChange, frozen=True):
    """Change the windows of a materialized view that have a stalled row; see `Derivation`. Since level 11."""

    table_id: int
    added: Intervals
    removed: Intervals


class ClearSuspects(CatalogChange, frozen=True):
    """Remove windows from the suspect ones of a materialized view; see `Derivation`. Since level 9.

    The first such change assesses the view: all other windows become suspect, and any cause a new revision.
    """

    table_id: int
    cleared: Intervals


class UnfreezeWindows(CatalogChange, frozen=True):
    """Lower the cutoffs of a materialized view to `targets`, after the windows between were recomputed. Since level 7.

    A cutoff stays if it is no longer the `expected` one, and all do if the query no longer has this `revision`.
    """

    table_id: int
    revision: int
    expected: tuple[tuple[TagPath, int], ...]
    targets: tuple[tuple[TagPath, int], ...]


class AddAlertTags(CatalogChange, frozen=True):
    """Give an alert the `tags` of its source that it lacks. Since level 11, as are the next five changes."""

    table_id: int
    tags: tuple[str, ...]


class RecordFill(CatalogChange, frozen=True):
    """Record that an alert with this `revision` has evaluated the rows that preceded it."""

    table_id: int
    revision: int


class RecordDelivery(CatalogChange, frozen=True):
    table_id: int
    delivery: Delivery


class ExemptDevices(CatalogChange, frozen=True):
    """Mute or retire devices of an alert. A mute replaces an earlier one of the same devices.

    Since level 12, it `keeps_mutes` that have ended, as `ResumeDevices` does.
    """

    table_id: int
    exemption: Exemption
    keeps_mutes: bool | msgspec.UnsetType = msgspec.UNSET


class ResumeDevices(CatalogChange, frozen=True):
    """End the mutes and retirements of some devices at a `time`. Without tests, end all mutes and a pause."""

    table_id: int
    devices: DeviceTests
    time: int
    keeps_mutes: bool | msgspec.UnsetType = msgspec.UNSET


class ForgetExemptions(CatalogChange, frozen=True):
    table_id: int
    exemptions: tuple[Exemption, ...]


AlertStateChange = RecordFill | RecordDelivery | ExemptDevices | ResumeDevices | ForgetExemptions
DerivedStateChange = (
    RecordRefresh | RecordExpiry | RecordMissed | RecordStalled | ClearSuspects | UnfreezeWindows | AlertStateChange
)
AnyChange = (
    CreateDatabase
    | AlterDatabase
    | DropDatabase
    | CreateTable
    | DropTable
    | RenameTable
    | SetTableTtl
    | AddColumns
    | DropColumn
    | RenameColumn
    | SetColumnType
    | SetComment
    | ReplaceComments
    | LimitPrivateTags
    | RecordLineSource
    | MarkTruncatedTimes
    | CreateKeptTable
    | CreateLineDatabase
    | DeclareLines
    | DefineDerivedTable
    | DefineInternalTable
    | DefineHistory
    | AddAlertTags
    | DefineView
    | SetViewTypes
    | DerivedStateChange
)
