"""The records that the PostgreSQL port exchanges with the query engine."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from iotdb_cluster.common.postgres.types import COLUMN_TYPES, PostgresType
from iotdb_cluster.common.value_types import ClientType

SESSION_VIEWS = frozenset(("pg_stat_activity", "pg_stat_gssapi", "pg_stat_ssl", "pg_prepared_statements", "pg_cursors"))
type ViewRow = Mapping[str, str | int | None]  # by column; times are in microseconds, and omitted columns null


class PostgresSession(NamedTuple):
    """The session state that a query can read. `settings` are keyed by their lower-case names.

    `views` has the rows of the `SESSION_VIEWS` that the query names. The query must not read `waiting_tables`, the ids
    of tables with uncommitted rows. `target_id` is set if its result is stored; see `TableQueryOptions`.
    If it `is_preparing`, the query is only described, for which any privilege on its tables is enough.
    """

    database: str
    user: str
    backend_pid: int
    settings: Mapping[str, str]
    transaction_start_ms: int | None = None
    views: Mapping[str, Sequence[ViewRow]] = {}
    server_start_ms: int = 0
    waiting_tables: frozenset[int] = frozenset()
    target_id: int | None = None
    is_preparing: bool = False


class BackendActivity(Struct):
    """The identity and the current state of a session. Nodes exchange it for pg_stat_activity.

    `cipher` is the name, protocol version and key size of a TLS connection.
    """

    user: str
    database: str
    address: str
    login_ms: int
    cipher: tuple[str, str, int] | None = None
    pid: int = 0
    application: str = ""
    state: str = "idle"
    query: str = ""
    transaction_start_ms: int | None = None
    query_start_ms: int | None = None
    state_change_ms: int | None = None


class BoundParameter(NamedTuple):
    """The value of a parameter in its text format. If `oid` is 0, the context determines the type."""

    oid: int
    value: str | None


NULL_PARAMETER = BoundParameter(0, None)


def typed_parameter(kind: ClientType, text: str) -> BoundParameter:
    return BoundParameter(COLUMN_TYPES[kind].oid, text)


class PostgresColumn(NamedTuple):
    """A column of a query's result."""

    name: str
    type: PostgresType


class QueryDescription(NamedTuple):
    """The parameter types and result columns of a query."""

    parameters: Sequence[PostgresType]
    columns: Sequence[PostgresColumn]
