"""The internal statement with which `iotdb import` looks up and declares the tables for line protocol.

The statement is `PREFIX` and a request as JSON. Its result has one cell, a `Response` as JSON.
"""

from __future__ import annotations

import msgspec

from iotdb_cluster.common.limits import TABLE_NAME_CHARS_MAX
from iotdb_cluster.tables.catalog import LineSource, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.line_protocol.targets import LineTarget
from iotdb_cluster.tables.spellings import column_name

PREFIX = "LINE PROTOCOL "


class FindTarget(msgspec.Struct, frozen=True, tag=True):
    """Look up the table for a source of line protocol."""

    database: str
    source: LineSource


class Declare(FindTarget, frozen=True):
    """A request to assign a table to a line protocol measurement, declare columns, and return the table.

    Nothing is changed if the table's id is no longer `table_id`.
    """

    table_id: int
    columns: tuple[TableColumn, ...]
    imported_from: str = ""


class Create(msgspec.Struct, frozen=True, tag=True):
    """Create a database with a default retention policy."""

    database: str
    policy: str


class FindNames(msgspec.Struct, frozen=True, tag=True):
    """Look up the `WrittenNames` of a table, whose name may have capitals. Servers before 0.9.0 refuse this."""

    database: str
    table: str


class FindSiteTags(msgspec.Struct, frozen=True, tag=True):
    """Look up the column names that would stop a link of a table, which need not exist. Since 0.9.0."""

    database: str
    table: str


Request = FindTarget | Declare | Create | FindNames | FindSiteTags


class WrittenNames(msgspec.Struct, frozen=True):
    """The stored name of a table, and the other names under which a write reaches its columns.

    `earlier` has the present name for each earlier name of a tag or attribute. `spelled` has the stored name for each
    name with capitals that does not stand for its lower case.
    """

    table: str
    earlier: dict[str, str]
    spelled: dict[str, str]

    @classmethod
    def of(cls, table: Table) -> WrittenNames:
        earlier = {name: column.name for name, column in table.by_written_name.items() if column.name != name}
        stored = {spelling: column_name(table, spelling) for spelling in table.by_spelling if spelling}
        return cls(table.name, earlier, {written: name for written, name in stored.items() if name != written.lower()})


class Response(msgspec.Struct, frozen=True):
    """The target table for a source, the names of a table, or the reason why the request was refused."""

    target: LineTarget | None = None
    refusal: str | None = None
    names: WrittenNames | None = None
    site_tags: tuple[str, ...] = ()


def check_columns(columns: tuple[TableColumn, ...]) -> None:
    """Raise CallerError for columns that `fit` cannot have produced, since a client can send any."""
    for column in columns:
        is_spelled = 0 < len(column.spelling or "") <= 2 * TABLE_NAME_CHARS_MAX
        if not is_spelled or column.name != column.name.lower() or len(column.typed_weeks or ()) > 2:
            raise semantic_error(f"'{column.name[:100]}' is not a valid column for line protocol")
