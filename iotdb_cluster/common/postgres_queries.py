"""The records that the PostgreSQL port exchanges with the query engine."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from iotdb_cluster.common.postgres_types import PostgresType


class PostgresSession(NamedTuple):
    """The session state that a query can read. `settings` are keyed by their lower-case names."""

    database: str
    user: str
    backend_pid: int
    settings: Mapping[str, str]
    transaction_start_ms: int | None = None


class BoundParameter(NamedTuple):
    """The value of a parameter in its text format. If `oid` is 0, the context determines the type."""

    oid: int
    value: str | None


class PostgresColumn(NamedTuple):
    """A column of a query's result."""

    name: str
    type: PostgresType


class QueryDescription(NamedTuple):
    """The parameter types and result columns of a query."""

    parameters: Sequence[PostgresType]
    columns: Sequence[PostgresColumn]
