"""Normalizes identifiers and resolves table names for the grammar rules."""

from __future__ import annotations

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.sql.names import unquote
from iotdb_cluster.sql.source import SOURCE, ParseSource
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.errors import no_database_selected, semantic_error


class TableStatementSource(ParseSource):
    """The text of a statement being parsed, with its session's current database."""

    def __init__(self, text: str, context: ParseContext, database: str | None, start: str = "") -> None:
        super().__init__(text, context, start=start)
        self.database = database


def fold_name(name: str) -> str:
    """Return a name without its quotes and in lower case."""
    if not unquote(name):
        raise semantic_error("a name cannot be empty")
    return unquote(name).lower()


def current_database() -> str:
    source = SOURCE.get()
    if not isinstance(source, TableStatementSource) or source.database is None:
        raise no_database_selected()
    return source.database


def resolve_table(*names: str) -> ObjectName:
    """Return the table that is written as `table` or as `database.table`."""
    return ObjectName(fold_name(names[0]) if len(names) > 1 else current_database(), fold_name(names[-1]))
