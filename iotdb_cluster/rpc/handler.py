"""The interface between the client service and the node, which implements `ClientHandler`.

Requests take the session as first argument and fail with `CallerError`, whose code and message go to the client. An
`InvariantViolation` goes to the service's fault callback; any other exception is reported with code 500.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Any, Literal, Protocol

from iotdb_cluster.common.addresses import HostPort
from iotdb_cluster.common.blocks import Block, Tablet
from iotdb_cluster.common.chart_requests import ChartCall, ChartQuery, ChartRequest
from iotdb_cluster.common.columns import Column, Int64Array, RowBatch
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.kept_messages import KeepOutcome, RejectedMessage, UnstoredMessage
from iotdb_cluster.common.load_sessions import LoadState
from iotdb_cluster.common.mqtt_counts import UnstoredLines
from iotdb_cluster.common.mqtt_rules import MqttRule, RuleMessage
from iotdb_cluster.common.postgres.queries import BoundParameter
from iotdb_cluster.common.screens import SharedScreen
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.dialects import DEFAULT_DIALECT, Dialect, dialect_of_login
from iotdb_cluster.rpc.accounts import Credential, SessionEnded, UserAccount
from iotdb_cluster.rpc.client_records import ClientInterface
from iotdb_cluster.rpc.deliveries import Delivery
from iotdb_cluster.rpc.mqtt_clients import MqttClientStore
from iotdb_cluster.rpc.prepared import NamedStatements, prepared_error
from iotdb_cluster.runtime.origins import Origin

type StatementKind = Literal["any", "query", "update"]
type MetadataKind = Literal["METADATA_IN_JSON", "COLUMN", "ALL_COLUMNS"]
TABLET_TABLES_MAX = 100  # that a session remembers


class Deferred(Exception):
    """A statement was given a trial and is not a cheap query. It has had no effect, so its port runs it again."""


@dataclass(slots=True)
class ClientRoute:
    """The two ends of a client's connection, as the node sees them. `origin` is None until it has been looked up.

    For a TLS connection, `certified` says whether each node's certificate lists its host, as of `certified_ms`.
    """

    peer: HostPort
    local: HostPort
    origin: Origin | None = None
    is_encrypted: bool = False
    certified: Mapping[int, bool] | None = None
    certified_ms: float = 0.0


@dataclass(eq=False, slots=True)
class Session:
    """One login over one connection. `zone` is in canonical form ("+08:00", "Z", "Asia/Shanghai"); see `rpc.zones`."""

    id: int
    user: str
    zone: str
    client: str  # "address:port" of the other side, for logs and process lists
    dialect: Dialect = DEFAULT_DIALECT  # a call that only newer clients make upgrades it
    opened_ms: int = 0
    sent_version: bool = True  # False for 0.12 clients and for Go 1.x clients, which cannot be told apart
    tables: bool = False  # whether the session uses the table model's SQL
    database: str | None = None  # the default for unqualified table names
    credential: Credential = field(default_factory=Credential)
    password_hash: str = field(default="", repr=False)  # if set, the session also ends when the password changes
    delivery: Delivery | None = None  # of the response to the current statement, if a port will send one
    prepared: NamedStatements | None = None  # only sessions of the Thrift port have them
    route: ClientRoute | None = None  # set if the client may connect to the addresses that it is told
    waited_ms: float = 0.0  # how long the current statement has waited at its port
    is_trial: bool = False  # the port has no permit for that statement, so it raises `Deferred` unless it is cheap
    load: str = ""  # the text of the statement to which its tablets belong; see `common.load_sessions`
    screen: SharedScreen | None = None  # set if the client has a screen's token, with which it can run no statement
    tablet_tables: dict[int, None] = field(default_factory=dict)  # the ids of the tables of its tablets, oldest first

    def note_tablet(self, table_id: int) -> None:
        """Record that the session sends tablets to a table, which a rename would divide."""
        self.tablet_tables[table_id] = None
        if len(self.tablet_tables) > TABLET_TABLES_MAX:
            del self.tablet_tables[next(iter(self.tablet_tables))]

    def named_statements(self) -> NamedStatements:
        """Return the session's prepared statements. Raises CallerError if it cannot use any."""
        if not self.tables:
            raise prepared_error("only table sessions have prepared statements: run SET SQL_DIALECT = TABLE")
        if self.prepared is None:
            raise prepared_error("this interface keeps no statements between requests: use EXECUTE IMMEDIATE")
        return self.prepared

    @property
    def account(self) -> UserAccount:
        return self.credential.account

    @property
    def has_ended(self) -> bool:
        credential = self.credential
        return not credential.is_valid or self.password_hash not in ("", credential.account.password_hash)

    @property
    def end_reason(self) -> str:
        """Why the session has ended, as a clause."""
        if self.account.is_dropped:
            return f"user {self.user} was dropped"
        if self.credential.is_valid:
            return f"user {self.user} has a new password"
        return f"this {'secret' if self.credential.secret_hash else 'password'} of user {self.user} was revoked"

    def require_open(self) -> None:
        """Raise SessionEnded if the session has ended. Its user name may then belong to another account."""
        if self.has_ended:
            raise SessionEnded(self.end_reason)


class InsertKind(Enum):
    """The client method that submitted an insert. It determines how failures are reported."""

    RECORD = "insertRecord"
    RECORDS = "insertRecords"
    RECORDS_OF_ONE_DEVICE = "insertRecordsOfOneDevice"
    TABLET = "insertTablet"
    TABLETS = "insertTablets"
    STRING_RECORD = "insertStringRecord"
    STRING_RECORDS = "insertStringRecords"
    STRING_RECORDS_OF_ONE_DEVICE = "insertStringRecordsOfOneDevice"

    @property
    def one_device(self) -> bool:
        """Whether the call writes only one device, so that the response may redirect to that device's leader."""
        return self not in (InsertKind.RECORDS, InsertKind.TABLETS, InsertKind.STRING_RECORDS)


@dataclass(frozen=True, slots=True)
class Redirect:
    """The client address of the node that is leader of the device's group."""

    host: str
    port: int


@dataclass(slots=True)
class TextRow:
    """One row of values sent as text; they get the types of the series, or inferred ones if the series is new.

    `types[i]` is the type that the client declared for value i, or None (a record may mix typed and untyped values);
    `types` is None if it declared none.
    """

    device: str
    measurements: tuple[str, ...]
    values: list[str]
    time: int
    types: tuple[DataType | None, ...] | None = None


@dataclass(slots=True)
class SeriesRequest:
    """A series to create. The type, encoding and compressor codes are the client's and not validated yet."""

    path: str
    type: int
    encoding: int
    compressor: int
    props: Mapping[str, str] | None = None
    tags: Mapping[str, str] | None = None
    attributes: Mapping[str, str] | None = None
    alias: str | None = None
    aligned: bool = False  # alignment applies to the whole device
    measurement: str | None = None  # if it is given, `path` is that of the device


@dataclass(slots=True)
class TemplateRequest:
    """A schema template of 0.12: entry i is a schema name with its measurements (more than one: a vector) and types."""

    name: str
    schema_names: list[str]
    measurements: list[list[str]]
    types: list[list[int]]
    encodings: list[list[int]]
    compressors: list[int]


@dataclass(frozen=True, slots=True)
class ServerProperties:
    """The node's properties that clients can query or that affect new sessions."""

    timestamp_precision: str = "ms"
    aggregations: tuple[str, ...] = ("max_time", "min_time")
    read_only: bool = False
    default_dialect: Dialect = DEFAULT_DIALECT

    def dialect_for(self, version: str | None) -> Dialect:
        """Return the dialect for the `version` that a client sent at login, or the default if it sent none."""
        return dialect_of_login(version) if version else self.default_dialect


@dataclass(frozen=True, slots=True)
class ResultHeader:
    """The columns of a result set.

    `columns` and `types` are parallel and in the order of the SELECT, with duplicates and without Time. Rows contain
    each *distinct* name once, in the order of `name_index` (name -> position), or of first occurrence if that is None.

    * `ignore_time`: None leaves the field of the response unset.
    * `non_align`: the result is from DISABLE ALIGN and is read with `fetch_columns`.
    * `type_names`: the type names for 1.0+ clients, if some differ from the stored types (see `ClientType`).
    * `physical`: each column's position in a row, if different columns share a name.
    * `warnings`: why the query probably means something else.
    * `undo`: as in `Completion`, for a destructive statement with a result set.
    * `shown_sql`: what the console shows as the query of a chart.
    """

    columns: Sequence[str]
    types: Sequence[DataType]
    ignore_time: bool | None
    operation: str
    name_index: Mapping[str, int] | None = None
    non_align: bool = False
    type_names: Sequence[str] | None = None
    physical: Sequence[int] | None = None
    warnings: tuple[WarningText, ...] = ()
    undo: str = ""
    shown_sql: str = ""

    def column_positions(self) -> list[int]:
        """Return the position of each selected column within a row."""
        positions = self.positions_by_name()
        return [positions[name] for name in self.columns] if self.physical is None else list(self.physical)

    def positions_by_name(self) -> Mapping[str, int]:
        """Map each column name to the position of its first column within a row."""
        if self.name_index is not None:
            return self.name_index
        if self.physical is not None:
            return dict(reversed(tuple(zip(self.columns, self.physical, strict=True))))
        return {name: index for index, name in enumerate(dict.fromkeys(self.columns))}

    def by_name(self) -> tuple[ResultHeader, list[int]]:
        """Return the header and the visible row positions for clients that identify columns only by name.

        The list of positions is empty if the rows need no change.
        """
        if self.physical is None:
            return self, []
        first = dict(reversed([(name, index) for index, name in enumerate(self.columns)]))
        positions = [first[name] for name in self.columns]
        names = None if self.type_names is None else [self.type_names[index] for index in positions]
        header = replace(self, types=[self.types[index] for index in positions], type_names=names, physical=None)
        return header, [self.physical[index] for index in sorted(first.values())]

    def width(self) -> int:
        """Return the number of columns in a row."""
        if self.physical is not None:
            return 1 + max(self.physical, default=-1)
        return len(set(self.columns)) if self.name_index is None else len(self.name_index)


@dataclass(frozen=True, slots=True)
class Completion:
    """The result of a successful statement that has no result set, with a message for the user.

    `database` and `tables` are the session's new settings, which clients repeat when they reconnect. `counts` has the
    numbers of rows that were "written", "merged", "updated" or "deleted", or of "devices" that were updated.
    A warning belongs in `warnings`, never in `message`. `undo` says how it can be undone or, if it
    `is_final`, why not.
    """

    message: str
    database: str | None = None
    tables: bool | None = None
    counts: Mapping[str, int] | None = None
    warnings: tuple[WarningText, ...] = ()
    undo: str = ""
    is_final: bool = False

    @property
    def summary(self) -> str:
        """The counts as a sentence, or "" if there are none."""
        if self.counts is None:
            return ""
        (kind, count), *_ = self.counts.items()
        noun, verb = ("device", "updated") if kind == "devices" else ("row", kind)
        text = f"{count} {noun}{'s' * (count != 1)} {verb}"
        if merged := self.counts.get("merged"):
            text += f"; {merged} more merged because of equal tags and time"
        return text + "."


class ResultSet(Protocol):
    """An open query. One call at a time; `close` may be called repeatedly, and after a failure."""

    @property
    def header(self) -> ResultHeader: ...

    @property
    def done(self) -> bool:
        """True once the last row has been returned (it may stay False until a fetch returns None)."""
        ...

    async def fetch(self, rows: int) -> RowBatch | None:
        """Return up to `rows` more rows of an aligned result, or None at the end."""
        ...

    async def fetch_columns(self, rows: int) -> list[tuple[Int64Array, Column]] | None:
        """Return up to `rows` more points of each series of a DISABLE ALIGN result, or None at the end."""
        ...

    def processing(self, size: int, /) -> AbstractContextManager[None]:
        """Return a context that charges `size` bytes of fetched rows to the query and keeps it from being idle."""
        ...

    async def close(self) -> None: ...


class ClientHandler(Protocol):
    """The operations that a node offers to its client protocols."""

    @property
    def mqtt_clients(self) -> MqttClientStore: ...

    def properties(self) -> ServerProperties: ...

    @property
    def is_restoring(self) -> bool:
        """Whether writers must wait for a full restore. Any thread may read this."""
        ...

    def query_timeout_ms(self, statement: str = "") -> int:
        """Return the timeout of queries whose client sets none. That of VERIFY LINK or a replay is much longer."""
        ...

    def cancel(self, query_id: int) -> None:
        """Cancel a running or open query of this node: the current call on it fails."""
        ...

    async def login(
        self, user: str, password: str, address: str, interface: ClientInterface, is_proxied: bool = False
    ) -> Credential:
        """Check the password or secret of a client, or its proxy, at "host:port". Raises WRONG_LOGIN_PASSWORD."""
        ...

    async def chart_query(self, session: Session, call: ChartCall[ChartRequest]) -> ChartQuery:
        """Return the query for a request about a chart. For a screen's link, it reads only what the chart shows."""
        ...

    async def open_screen(self, token: str, address: str, *, is_repeated: bool) -> tuple[str, Credential, SharedScreen]:
        """Check the token of a screen like a login. Return the screen's owner, a credential and the screen."""
        ...

    async def execute(
        self,
        session: Session,
        statement: str,
        kind: StatementKind,
        *,
        fetch_rows: int,
        timeout_ms: int,
        query_id: int,
    ) -> ResultSet | Completion | None:
        """Run a statement and return its result set or, if it has none, a `Completion` or None.

        A statement that is not of `kind` is refused with code 400 ("Statement is not a query statement." or
        "Statement is a query statement."). `query_id` is the id by which the client refers to the query.
        A `timeout_ms` of 0 selects the default for the statement.
        """
        ...

    async def prepare(self, session: Session, name: str, statement: str, query_id: int) -> int:
        """Keep a statement of a table session under a name, and return the number of its parameters."""
        ...

    async def execute_prepared(
        self,
        session: Session,
        name: str,
        parameters: tuple[BoundParameter, ...],
        *,
        fetch_rows: int,
        timeout_ms: int,
        query_id: int,
    ) -> ResultSet | Completion | None:
        """Run a prepared statement; otherwise like `execute`."""
        ...

    async def execute_batch(self, session: Session, statements: Sequence[str]) -> Sequence[CallerError | None]:
        """Run all statements, even after a failure, and return the error or None of each."""
        ...

    async def insert(
        self, session: Session, blocks: Sequence[Block], kind: InsertKind, *, aligned: bool = False
    ) -> Redirect | None:
        """Write non-empty blocks in the client's order: for equal times, the last value wins.

        A CallerError may have `parts`: one per row of all blocks in sequence, except for TABLETS, where there is one
        per tablet: a block of one device, or a name in `Devices.names`. Without parts the whole call has failed.
        """
        ...

    async def describe_load(self, session: Session) -> tuple[LoadState, str]:
        """Return whether the writes of a session with a `load` can be undone, and a sentence for the user."""
        ...

    async def insert_table(self, session: Session, tablet: Tablet, categories: bytes) -> None:
        """Write a relational tablet: its device is the name of a table, and `categories` has a code per column."""
        ...

    async def insert_lines(self, session: Session, database: str, body: bytes, unit_ns: int) -> None:
        """Write Influx line protocol whose timestamps count `unit_ns` nanoseconds. `database` may end in `/policy`.

        If `unit_ns` is 0, the magnitude of each timestamp decides its unit.
        After a final error, the lines that its message does not count as dropped are durable.
        """
        ...

    async def check_lines(self, session: Session, database: str, body: bytes, unit_ns: int) -> None:
        """Raise CallerError if a line is invalid, forbidden or does not fit its table. Nothing is written."""
        ...

    async def require_site(self, session: Session) -> None:
        """Raise CallerError unless the session's user is that of a site."""
        ...

    async def receive_from_site(self, session: Session, body: bytes) -> bytes:
        """Handle one request of a site's link, and return the response. Raises CallerError for other users."""
        ...

    async def execute_influxql(self, session: Session, text: str, database: str) -> list[dict[str, Any]]:
        """Execute InfluxQL statements until one fails, and return the `results` of InfluxDB's response."""
        ...

    async def insert_text(
        self, session: Session, rows: Sequence[TextRow], kind: InsertKind, *, aligned: bool = False
    ) -> Redirect | None:
        """Write rows whose values are strings. A CallerError may have `parts`, one per row."""
        ...

    async def insert_published(self, session: Session, rows: Sequence[TextRow]) -> None:
        """Write rows of MQTT messages. Each succeeds or fails by itself; a CallerError has `parts`, one per row."""
        ...

    async def insert_published_lines(
        self, session: Session, database: str, payload: bytes, unstored: UnstoredLines
    ) -> None:
        """Write an MQTT message in line protocol. Each value succeeds or fails by itself, as `unstored` reports."""
        ...

    async def keep_messages(self, session: Session, messages: Sequence[UnstoredMessage]) -> list[KeepOutcome]:
        """Keep the MQTT messages whose writes have failed with `UnstoredValues`, and return the outcome of each."""
        ...

    async def keep_payloads(self, session: Session, messages: Sequence[RejectedMessage]) -> list[KeepOutcome]:
        """Keep the payloads of MQTT messages that no replay can store, and return the outcome of each."""
        ...

    def mqtt_rule(self, topic: str) -> MqttRule | None:
        """Return the rule that matches an MQTT topic. Any thread may call this."""
        ...

    async def insert_by_rules(self, session: Session, messages: Sequence[RuleMessage]) -> None:
        """Write MQTT messages to the tables of their rules. The `parts` of a CallerError are one per message."""
        ...

    async def raw_query(
        self,
        session: Session,
        paths: Sequence[str],
        start: int,
        end_exclusive: int,
        *,
        fetch_rows: int,
        timeout_ms: int,
        query_id: int,
    ) -> ResultSet:
        """Query the raw points of these paths with start <= time < end_exclusive."""
        ...

    async def create_timeseries(
        self, session: Session, specs: Sequence[SeriesRequest], multi: bool
    ) -> Completion | None:
        """Create series; with `multi`, a CallerError may have `parts`, one per series."""
        ...

    async def delete_timeseries(self, session: Session, paths: Sequence[str]) -> None:
        """Delete series by path or pattern; a CallerError may have `parts`, one per path."""
        ...

    async def set_storage_group(self, session: Session, path: str) -> None: ...

    async def delete_storage_groups(self, session: Session, paths: Sequence[str]) -> None: ...

    async def delete_data(self, session: Session, paths: Sequence[str], start: int, end: int) -> None:
        """Delete points with start <= time <= end; start > end is allowed and deletes nothing."""
        ...

    async def metadata(self, session: Session, kind: MetadataKind, column_path: str) -> str | Sequence[str]:
        """Return the schema tree (METADATA_IN_JSON), a series' type name (COLUMN) or full paths (ALL_COLUMNS)."""
        ...

    async def create_template(self, session: Session, template: TemplateRequest) -> None: ...

    async def set_template(self, session: Session, name: str, path: str) -> None: ...
