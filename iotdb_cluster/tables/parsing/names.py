"""Normalizes identifiers and resolves table names for the grammar rules."""

from __future__ import annotations

from collections.abc import Callable

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.sql.names import unquote
from iotdb_cluster.sql.source import SOURCE, ParseSource
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import no_database_selected, semantic_error
from iotdb_cluster.tables.spellings import column_name

type FindSpelled = Callable[[ObjectName], Table | None]
"""Returns the table that a name denotes, which may have capitals, or None."""


class TableStatementSource(ParseSource):
    """The text of a statement being parsed, with its session's current database.

    Quoted names are looked up with `find`, and those of columns in `table`, the last one that the statement has named.
    """

    def __init__(
        self, text: str, context: ParseContext, database: str | None, start: str = "", find: FindSpelled | None = None
    ) -> None:
        super().__init__(text, context, start=start)
        self.database = database
        self.find = find
        self.table: Table | None = None


def fold_name(name: str) -> str:
    """Return a name without its quotes and in lower case."""
    if not unquote(name):
        raise semantic_error("a name cannot be empty")
    return unquote(name).lower()


def written_name(name: str) -> str:
    """Return a name without its quotes. Only a quoted one keeps its capitals."""
    folded = fold_name(name)
    return folded if unquote(name) == name else unquote(name)


def _source() -> TableStatementSource:
    source = SOURCE.get()
    if not isinstance(source, TableStatementSource):
        raise InvariantViolation("a rule of the table grammar ran outside its parser")
    return source


def current_database() -> str:
    if (database := _source().database) is None:
        raise no_database_selected()
    return database


def resolve_table(*names: str) -> ObjectName:
    """Return the table that is written as `table` or as `database.table`."""
    source = _source()
    database = fold_name(names[0]) if len(names) > 1 else current_database()
    source.table = source.find(ObjectName(database, written_name(names[-1]))) if source.find else None
    return ObjectName(database, fold_name(names[-1]) if source.table is None else source.table.name)


def new_table_name(name: str) -> str:
    """Return the name that RENAME TO gives the statement's table. It is taken if it denotes another table."""
    source = _source()
    if source.find is None or source.table is None:
        return fold_name(name)
    holder = source.find(ObjectName(source.table.database, written_name(name)))
    return fold_name(name) if holder is None or holder.id == source.table.id else holder.name


def resolve_column(name: str) -> str:
    """Return the stored name for a column of the statement's table. The column need not exist."""
    table = _source().table
    return fold_name(name) if table is None else column_name(table, written_name(name))
