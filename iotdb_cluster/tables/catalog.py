"""Immutable definitions of databases, tables, views and columns. All names are in lower case."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
from functools import cached_property

import msgspec

from iotdb_cluster.common import sql_names
from iotdb_cluster.common.cutoffs import Cutoffs, TagPath
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.table_paths import TABLE_PATH_PREFIX
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.common.value_types import ClientType

INFORMATION_SCHEMA = "information_schema"
KEPT_DATABASE = "system/mqtt"  # has the table of kept MQTT messages; no other database can have a slash in its name
INTERNAL_SUFFIX = " (Last readings)"  # follows the name of a derived table; no statement can name a capital
TIME_COLUMN = "time"
HIDDEN_TIME = "$time"  # the TIME column of an undated reference table, which is 0 in every row
UNNAMED_PREFIX = "\0"  # of the columns that a materialized view's query must not see, not even with COLUMNS
DEFAULT_POLICY = "autogen"  # the retention policy that InfluxDB gives a new database
WIDER_TYPES = {
    ClientType.INT32: (ClientType.INT64, ClientType.DOUBLE),
    ClientType.INT64: (ClientType.DOUBLE,),
    ClientType.FLOAT: (ClientType.DOUBLE,),
}


class Category(IntEnum):
    """The role of a column. The first three numbers are those of the client protocol."""

    TAG = 0
    FIELD = 1
    ATTRIBUTE = 2
    TIME = 3


class TableKind(IntEnum):
    """What the rows of a table are. Those of the two kinds of reference table never expire."""

    MEASURED = 0  # also every view
    UNDATED = 1  # one row per key
    DATED = 2  # each field applies from its row until the key's next value

    @property
    def phrase(self) -> str:
        """What messages call a table of this kind, with its article."""
        return ("an ordinary table", "an undated reference table", "a dated reference table")[self]


class TableColumn(msgspec.Struct, frozen=True, array_like=True):
    """A column of a table or view.

    `id` is never reused within a table. `source` is the measurement that a field of a view reads. `spelling` is the
    case-sensitive tag or field name in line protocol. `typed_weeks` is empty if the column was defined before its first
    line; earlier releases stored week numbers otherwise. `earlier_types` are the types that a field had
    before it was widened, oldest first.
    """

    name: str
    type: ClientType
    category: Category
    id: int = 0
    comment: str | None = None
    source: str | None = None
    spelling: str | None = None
    typed_weeks: tuple[int, ...] | None = None
    earlier_types: tuple[ClientType, ...] = ()

    def widens_to(self, kind: ClientType) -> bool:
        return self.category is Category.FIELD and kind in WIDER_TYPES.get(self.type, ())

    def widened(self, kind: ClientType) -> TableColumn:
        """Return this field with the type `kind` if that is wider than its own, and otherwise unchanged."""
        if not self.widens_to(kind):
            return self
        return msgspec.structs.replace(self, type=kind, earlier_types=(*self.earlier_types, self.type))


class EarlierLabel(msgspec.Struct, frozen=True, array_like=True):
    """The name and spelling that a tag or attribute had before it was renamed."""

    name: str
    spelling: str | None
    column_id: int


class LineSource(msgspec.Struct, frozen=True, array_like=True):
    """The case-sensitive names by which InfluxDB identifies a measurement."""

    database: str
    policy: str
    measurement: str


class DefaultPolicy(msgspec.Struct, frozen=True, array_like=True):
    """The retention policy that InfluxQL's CREATE DATABASE gave to one spelling of a database."""

    database: str
    name: str
    ttl_ms: int | None


class TreeSource(msgspec.Struct, frozen=True, array_like=True):
    """The devices of a view: the levels below `prefix` are its tags. `restrict` leaves out shallower devices."""

    prefix: str
    restrict: bool = False


type DeviceTests = tuple[tuple[int, tuple[str, ...]], ...]
"""Selects the devices that have, for each listed position of a tag, one of its sorted values."""


AHEAD_MS = 300_000  # for an alert, readings that are dated further ahead count only when their time has come
DEFAULT_WAIT_MS = 60_000  # for the rows of a window that arrive after its end


def window_wait_ms(source: Table, wait_ms: int | msgspec.UnsetType | None, *, is_silence: bool) -> int | None:
    """Return how long after its end a window of an alert's source counts, or None if every row counts at once."""
    if is_silence or not source.has_windows:
        return None
    return DEFAULT_WAIT_MS if wait_ms is msgspec.UNSET else wait_ms


class Exemption(msgspec.Struct, frozen=True, array_like=True):
    """A mute or a retirement of some devices of an alert, from `start` until before `end`.

    A mute only concerns messages. A retirement ends the open episodes, and hides the readings from the alert.
    """

    devices: DeviceTests
    start: int
    end: int
    is_retirement: bool


class Delivery(msgspec.Struct, frozen=True, array_like=True):
    """The `number` of an alert's last event that a receiver has got, and whether it knows that the alert fails.

    Since level 12, `lagging` has a digest and an earlier number for each recipient that has missed a message. A
    receiver that was added to an alert `lacks_open` until it has been told of the open episodes. It knows of so many
    `unjudged` devices.
    """

    receiver: str
    number: int = 0
    knows_failure: bool = False
    lagging: tuple[tuple[str, int], ...] = ()
    lacks_open: bool = False
    unjudged: int = 0

    @property
    def common_number(self) -> int:
        """The number of the last event that all recipients have got."""
        return min([self.number, *(number for _, number in self.lagging)])


class AlertRule(msgspec.Struct, frozen=True):
    """What an alert has in addition to its `Derivation`, whose `query` is the condition after WHEN.

    `source_name` is the name that the source had when the alert was `defined_at`. `delay` is the duration after FOR.
    It `is_filled` once the rows from before that definition have been evaluated. A copy that was restored into a
    running cluster `is_paused`, and sends nothing. `wait_ms` is set if the definition has that property, and is None
    for `wait=NONE`. Since level 12.

    `delivered` has the first fields of each of the `deliveries`. Those that use a field of level 12 are `detailed`.
    """

    source_name: str
    delay: int
    until: str
    is_silence: bool
    charted_column: int | None
    defined_at: int = 0
    delivered: tuple[tuple[str, int, bool], ...] = msgspec.field(default=(), name="deliveries")
    exemptions: tuple[Exemption, ...] = ()
    is_filled: bool = False
    is_paused: bool = False
    wait_ms: int | msgspec.UnsetType | None = msgspec.UNSET
    detailed: tuple[Delivery, ...] | msgspec.UnsetType = msgspec.UNSET

    @property
    def deliveries(self) -> tuple[Delivery, ...]:
        detailed = {delivery.receiver: delivery for delivery in self.detailed or ()}
        return tuple(detailed.get(fields[0]) or Delivery(*fields) for fields in self.delivered)

    def with_deliveries(self, deliveries: Sequence[Delivery]) -> AlertRule:
        delivered = tuple((item.receiver, item.number, item.knows_failure) for item in deliveries)
        detailed = tuple(item for item, fields in zip(deliveries, delivered, strict=True) if item != Delivery(*fields))
        return msgspec.structs.replace(self, delivered=delivered, detailed=detailed or msgspec.UNSET)

    @property
    def receivers(self) -> tuple[str, ...]:
        return tuple(receiver for receiver, _, _ in self.delivered)

    @property
    def retirements(self) -> list[Exemption]:
        return [exemption for exemption in self.exemptions if exemption.is_retirement]

    def sends_to(self, receiver: str) -> bool:
        return not self.is_paused and receiver in self.receivers

    def wait_ms_on(self, source: Table) -> int | None:
        return window_wait_ms(source, self.wait_ms, is_silence=self.is_silence)

    def charted_field(self, source: Table) -> str | None:
        """Return the present name of the field that the condition tests first, or None if there is none."""
        return next((field.name for field in source.fields if field.id == self.charted_column), None)


class ViewSource(msgspec.Struct, frozen=True, array_like=True):
    """A table that a materialized view or an alert reads. It is bound by id, so renames have no effect.

    `columns` has the column id for each name in the query. A joined table also has the names by which the query refers
    to it, and a window can depend on its rows from as long as `reach` before its start.
    """

    database: str
    table_id: int
    columns: tuple[tuple[str, int], ...]
    written_database: str = ""
    written_name: str = ""
    reach: int = 0

    @property
    def column_ids(self) -> set[int]:
        return {number for _, number in self.columns}

    def view_cutoffs(self, own: Cutoffs) -> Cutoffs:
        """Return the times before which the view lacks rows of this table, if that lacks those before `own`."""
        return Cutoffs.uniform(own.latest).shifted(self.reach) if self.written_name else own


class Derivation(msgspec.Struct, frozen=True):
    """Defines a derived table: a materialized view, whose columns are the results of `query` in order, or an alert.

    * `zone` is the time zone in which the query runs, and `windows` identifies the time windows that it groups by.
    * `owner` is the user whose privileges it runs with, or None for the administrator.
    * The source is bound by id, and `source_columns` has the column id for each name in the query, so renames have no
      effect.
    * `revision` counts the replacements of the query.
    * Expiry may have deleted source rows before `expired_before`, or before the times in `expired_by_path` for devices
      of the tree that have other TTLs.
    * `stale_since_ms` is set during the first fill and after a failure, so that the lag survives a change of leader.
    * `missed` are the windows that lack changes because they failed, or froze before a refresh reached them.
    * `suspect` are the windows in which release 0.6.0 may have stored wrong values. It is unset in a view from before
      level 9 until its query has been assessed.
    * `max_age` is that of the query's HOLD, if it has one. Since level 10.
    * `stalled` are the windows with a row that ignores changes, because a counter's previous reading is lost. It is
      unset if there are none. Since level 11.
    * `renamed_columns` are the `source_columns` with their latest names, if the source has renamed any while the view
      kept readings. They identify a restored source. Since level 11.
    * `alert` is set if its rows are the episodes of an alert. Since level 11.
    * `is_filling` is set, and queries wait, until the rows of a new query have been computed once. Since level 12.
    * `joined` are the further tables of the query. Since level 12.
    * `copied_tags` has the position of each tag whose value selects only source rows with that value, and the position
      of that tag in each source. It is unset in an alert, and in a plain view of an ordinary table. Since level 12.
    * `private_tags` are the positions of the tags by which a grant on a database can cover it. It is set once its rows
      may have come from a join or a window function, also through another view. Since level 12.
    """

    query: str
    zone: str
    windows: tuple[int, ...]
    owner: str | None
    source_database: str
    source_id: int
    source_columns: tuple[tuple[str, int], ...]
    revision: int = 0
    expired_before: int = INT64_MIN
    stale_since_ms: int | None = None
    expired_by_path: tuple[tuple[TagPath, int], ...] = ()
    missed: Intervals = ()
    suspect: Intervals | msgspec.UnsetType = msgspec.UNSET
    max_age: int | msgspec.UnsetType = msgspec.UNSET
    stalled: Intervals | msgspec.UnsetType = msgspec.UNSET
    renamed_columns: tuple[tuple[str, int], ...] | msgspec.UnsetType = msgspec.UNSET
    alert: AlertRule | msgspec.UnsetType = msgspec.UNSET
    is_filling: bool | msgspec.UnsetType = msgspec.UNSET
    joined: tuple[ViewSource, ...] | msgspec.UnsetType = msgspec.UNSET
    copied_tags: tuple[tuple[int, tuple[int, ...]], ...] | msgspec.UnsetType = msgspec.UNSET
    private_tags: tuple[int, ...] | msgspec.UnsetType = msgspec.UNSET

    @property
    def sources(self) -> tuple[ViewSource, ...]:
        """The first table, whose times give the windows, and then the joined ones."""
        return ViewSource(self.source_database, self.source_id, self.source_columns), *(self.joined or ())

    @property
    def source_ids(self) -> set[int]:
        return {self.source_id, *(source.table_id for source in self.joined or ())}

    def reads_column(self, table_id: int, column_id: int) -> bool:
        return any(source.table_id == table_id and column_id in source.column_ids for source in self.sources)

    def with_source_ids(self, new_id: Callable[[ViewSource], int], database: str | None = None) -> Derivation:
        """Return the definition with other ids for its sources, which may also be in another `database`."""
        first, *joined = (
            msgspec.structs.replace(source, database=database or source.database, table_id=new_id(source))
            for source in self.sources
        )
        fields = {"source_database": first.database, "source_id": first.table_id}
        return msgspec.structs.replace(self, **fields, joined=tuple(joined) or msgspec.UNSET)

    @property
    def lookback(self) -> int:
        """How long before its start a window can depend on rows. It freezes when those may have expired."""
        return self.max_age or 0

    @property
    def longest_window(self) -> int:
        """The length of the longest sample window. Others can be a little longer."""
        return max(last - first + 1 for first, last in zip(self.windows[::2], self.windows[1::2], strict=True))

    @property
    def expired(self) -> Cutoffs:
        return Cutoffs({(): self.expired_before, **dict(self.expired_by_path)})


class QuerySource(msgspec.Struct, frozen=True, array_like=True):
    """A table or view that a saved query names. It is bound by id, so renames have no effect.

    `written_database` is empty if the query omits it. `columns` has the name and id of each column that the source had
    when the query was saved, and `used_ids` are those that the query reads.
    """

    written_database: str
    written_name: str
    database: str
    table_id: int
    columns: tuple[tuple[str, int], ...]
    used_ids: tuple[int, ...]


class SavedQuery(msgspec.Struct, frozen=True):
    """The definition of a view whose columns are the results of `text`, a query in the dialect of table sessions.

    It runs in the time `zone`, with the privileges of its `owner`, which is None for the administrator. `revision`
    counts its replacements.
    """

    text: str
    zone: str
    owner: str | None
    sources: tuple[QuerySource, ...]
    revision: int = 0


class HistorySource(msgspec.Struct, frozen=True, array_like=True):
    """The table whose attributes a history records. Both use the same column ids, which may include dropped ones."""

    table_id: int
    attribute_ids: tuple[int, ...]


class ViewCopy(msgspec.Struct, frozen=True, array_like=True):
    """What a table keeps of the joined views whose rows links have copied into it; see `Derivation`."""

    private_tags: tuple[int, ...]


class Table(msgspec.Struct, frozen=True, array_like=True, dict=True, rename={"derivation": "rollup"}):
    """A table, a view over the tree (`view` is set), a saved query (`query` is set), or a table of information_schema.

    * `id` is never reused. It names the hidden tree database that stores the rows.
    * `ttl_ms` is None for no limit.
    * `spelling` is the case-sensitive measurement name in line protocol.
    * `has_truncated_times` is set once line protocol or an MQTT rule has truncated a timestamp for this table.
    * `line_source` is the only source that writes lines to the table, unless it `shares_claim`.
    * `keeps_backslashes` is set for tables created from cluster level 6 on. In older ones, line protocol may have
      stored two backslashes as one.
    * `imported_from` is the database of the InfluxDB export that was imported into the table.
    * `derivation` is set for a materialized view and for an alert, which are stored like tables.
    * `earlier_labels` are recorded from cluster level 10 on, oldest first.
    * `kind` tells a reference table from others. Since level 12.
    * `history_source` is set for the dated reference table with the earlier values of attributes. Since level 12.
    * `view_copy` is set once a site has sent it rows with the values of neighbors or of joined tables. Since level 12.
    """

    database: str
    name: str
    columns: tuple[TableColumn, ...]
    id: int = 0
    ttl_ms: int | None = None
    comment: str | None = None
    view: TreeSource | None = None
    next_column_id: int = 0
    spelling: str | None = None
    has_truncated_times: bool = False
    line_source: LineSource | None = None
    keeps_backslashes: bool = False
    imported_from: str = ""
    derivation: Derivation | None = None
    query: SavedQuery | None = None
    earlier_labels: tuple[EarlierLabel, ...] = ()
    kind: TableKind = TableKind.MEASURED
    history_source: HistorySource | None = None
    view_copy: ViewCopy | None = None

    @property
    def full_name(self) -> str:
        return f"{self.database}.{self.name}"

    @property
    def sql_name(self) -> str:
        """The full name as a statement needs it."""
        return sql_names.sql_name(self.database, self.name)

    @property
    def storage_path(self) -> str:
        return f"{TABLE_PATH_PREFIX}{self.id}"

    @property
    def is_system(self) -> bool:
        return self.database == INFORMATION_SCHEMA

    @property
    def is_internal(self) -> bool:
        """Whether it holds the last readings of a view's counters or an alert's events. Users never see it."""
        return self.name.endswith(INTERNAL_SUFFIX)

    @property
    def is_reference(self) -> bool:
        return self.kind is not TableKind.MEASURED

    @property
    def is_dated(self) -> bool:
        """Whether it is a reference table with a TIME column."""
        return self.kind is TableKind.DATED

    @property
    def is_undated(self) -> bool:
        """Whether it is a reference table with one row per key. Its `time` is hidden, and 0 in every row."""
        return self.kind is TableKind.UNDATED

    def can_hold(self, kind: TableKind) -> bool:
        """Return whether the rows of a table of another kind keep their meaning in this one, and their lifetime."""
        return self.is_dated or self.kind is kind

    @property
    def has_windows(self) -> bool:
        """Whether it is a materialized view, and no alert."""
        return self.derivation is not None and self.alert is None

    @property
    def alert(self) -> AlertRule | None:
        return None if self.derivation is None else self.derivation.alert or None

    @property
    def noun(self) -> str:
        """What messages call it."""
        if self.derivation is not None:
            return "alert" if self.alert else "materialized view"
        return "table" if self.has_storage else "view"

    @property
    def has_storage(self) -> bool:
        """Whether it has a hidden database, as tables and materialized views do."""
        return self.view is None and self.query is None

    @property
    def is_base_table(self) -> bool:
        """Whether it is not a view of any kind."""
        return self.has_storage and self.derivation is None

    @property
    def source_ids(self) -> set[int]:
        """The ids of the tables that the query of a view names."""
        if self.query is not None:
            return {source.table_id for source in self.query.sources}
        return set() if self.derivation is None else self.derivation.source_ids

    def reads_column(self, table_id: int, column_id: int) -> bool:
        """Return whether it is a view or an alert whose query names a column of a table."""
        if self.query is not None:
            return any(source.table_id == table_id and column_id in source.used_ids for source in self.query.sources)
        return self.derivation is not None and self.derivation.reads_column(table_id, column_id)

    @property
    def private_tags(self) -> tuple[int, ...] | None:
        """Those of a derived table or a copy, or None if no row has the values of neighbors or of joined tables."""
        if self.view_copy is not None:
            return self.view_copy.private_tags
        private = msgspec.UNSET if self.derivation is None else self.derivation.private_tags
        return None if private is msgspec.UNSET else private

    @property
    def private_tag_names(self) -> set[str] | None:
        """The names of the `private_tags`."""
        if (private := self.private_tags) is None:
            return None
        return {tag.name for position, tag in enumerate(self.tags) if position in private}

    def are_private(self, tag_names: Iterable[str]) -> bool:
        """Return whether the rows that a condition on some tags selects reveal no source row outside that condition."""
        return (private := self.private_tag_names) is None or private.issuperset(tag_names)

    @property
    def owner(self) -> str | None:
        """The user with whose privileges a view's query runs. It is None for the administrator, and without a query."""
        definition = self.derivation or self.query
        return None if definition is None else definition.owner

    @property
    def shares_claim(self) -> bool:
        """Whether a limited sender has claimed it, so that it also takes other cases and the default policy."""
        return self.line_source is not None and self.spelling is None

    @property
    def is_widened(self) -> bool:
        return any(column.earlier_types for column in self.columns)

    @cached_property
    def visible_columns(self) -> tuple[TableColumn, ...]:
        """The columns that listings show, and that `*` and an INSERT without a list stand for."""
        return tuple(column for column in self.columns if not (self.is_undated and column is self.time))

    @cached_property
    def by_name(self) -> dict[str, TableColumn]:
        return {column.name: column for column in self.columns}

    @cached_property
    def column_ids(self) -> frozenset[int]:
        return frozenset(column.id for column in self.columns)

    @cached_property
    def spellings(self) -> frozenset[str | None]:
        return frozenset(column.spelling for column in self.columns).union(self.renamed_labels)

    @cached_property
    def by_spelling(self) -> dict[str | None, list[TableColumn]]:
        columns: dict[str | None, list[TableColumn]] = {}
        for column in self.columns:
            columns.setdefault(column.spelling, []).append(column)
        return columns

    @cached_property
    def by_written_name(self) -> dict[str, TableColumn]:
        """The columns by the names that writes may use, which include the unused earlier names of labels."""
        labels = {column.id: column for column in (*self.tags, *self.attributes)}
        earlier = {item.name: labels[item.column_id] for item in self.earlier_labels if item.column_id in labels}
        return earlier | self.by_name if earlier else self.by_name

    @cached_property
    def labels_by_earlier_name(self) -> dict[str, TableColumn]:
        """The tags and attributes by the names and spellings that they have had, even if another has one now."""
        labels = {column.id: column for column in (*self.tags, *self.attributes)}
        return {
            name: labels[earlier.column_id]
            for earlier in self.earlier_labels
            for name in (earlier.name, earlier.spelling)
            if name is not None and earlier.column_id in labels
        }

    @cached_property
    def renamed_labels(self) -> dict[str, TableColumn]:
        """The tags and attributes by the earlier names and spellings that still stand for them in rules and lines."""
        labels = *self.tags, *self.attributes
        taken = {name for column in labels for name in (column.name, column.spelling)}
        unspelled = {column.name for column in labels if column.spelling is None}
        earlier = self.labels_by_earlier_name.items()
        return {name: column for name, column in earlier if name not in taken and name.lower() not in unspelled}

    @cached_property
    def time(self) -> TableColumn:
        """The TIME column, which can have any name. Tables of information_schema and some saved queries have none."""
        return self._columns_of(Category.TIME)[0]

    @cached_property
    def tags(self) -> tuple[TableColumn, ...]:
        return self._columns_of(Category.TAG)

    @cached_property
    def attributes(self) -> tuple[TableColumn, ...]:
        return self._columns_of(Category.ATTRIBUTE)

    @cached_property
    def fields(self) -> tuple[TableColumn, ...]:
        return self._columns_of(Category.FIELD)

    def _columns_of(self, category: Category) -> tuple[TableColumn, ...]:
        return tuple(column for column in self.columns if column.category is category)


class Database(msgspec.Struct, frozen=True, array_like=True):
    """A database of the table model. `ttl_ms` is the TTL that new tables inherit; None means no limit."""

    name: str
    ttl_ms: int | None = None
    policies: tuple[DefaultPolicy, ...] = ()

    def default_policy(self, spelling: str) -> str:
        return next((policy.name for policy in self.policies if policy.database == spelling), DEFAULT_POLICY)

    def ttl_of_policy(self, spelling: str, name: str) -> int | None:
        """Return the TTL for a policy's new tables. The DURATION of one policy must not expire the rows of others."""
        owners = [(policy.database, policy.name) for policy in self.policies if policy.ttl_ms == self.ttl_ms]
        return self.ttl_ms if not owners or (spelling, name) in owners else None
