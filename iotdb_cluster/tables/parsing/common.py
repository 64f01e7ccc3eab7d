"""Normalizes identifiers and resolves table names for the grammar rules."""

from __future__ import annotations

from iotdb_cluster.auth.table_privileges import Scope
from iotdb_cluster.sql.names import unquoted
from iotdb_cluster.sql.source import SOURCE, Source
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.errors import no_database_selected, semantic_error


class TableSource(Source):
    """The text of a statement being parsed, with its session's current database."""

    def __init__(self, text: str, context: ParseContext, database: str | None, start: str = "") -> None:
        super().__init__(text, context, start=start)
        self.database = database


def folded(name: str) -> str:
    """Return a name without its quotes and in lower case."""
    if not unquoted(name):
        raise semantic_error("a name cannot be empty")
    return unquoted(name).lower()


def current_database() -> str:
    source = SOURCE.get()
    if not isinstance(source, TableSource) or source.database is None:
        raise no_database_selected()
    return source.database


def in_database(*names: str) -> Scope:
    """Return the table that is written as `table` or as `database.table`."""
    return Scope(folded(names[0]) if len(names) > 1 else current_database(), folded(names[-1]))
