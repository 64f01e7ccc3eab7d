"""Keeps the query of a new view from depending on a sender's spelling of a table or column.

A stored query is always read with its names in lower case, so that a later spelling cannot change its meaning.
"""

from __future__ import annotations

from collections.abc import Callable

from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.table_sql.execute.options import TableQueryOptions
from iotdb_cluster.table_sql.parse.literals import with_folded_names
from iotdb_cluster.table_sql.planner import Translation, translate
from iotdb_cluster.tables.catalog import Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.spellings import is_stored_apart


def check_quoted_names(query: str, times: ParseContext, lookup: Callable[[str | None, str], Table]) -> None:
    """Raise CallerError if a view's query reads another table or column once its quoted names are in lower case."""
    if (folded := with_folded_names(query)) == query:
        return
    options = TableQueryOptions(times, pushdown=False, checks_resets=False)
    written = translate(options.workspace(options.dialect.split(query)), lookup)
    tables = *written.tables.values(), *(scan.table for scan in written.scans)
    candidates: list[Table | TableColumn] = [*tables, *(column for table in tables for column in table.columns)]
    spelled = {
        each.spelling: each.name
        for each in candidates
        if each.spelling and is_stored_apart(each) and quote_name(each.spelling) in query
    }
    if spelled and _reads(written) != _reads(translate(options.workspace(options.dialect.split(folded)), lookup)):
        choices = (
            f"{sql_name(name)} or {sql_name(spelling.lower())} for {quote_name(spelling)}"
            for spelling, name in spelled.items()
        )
        raise semantic_error(f"the query of a view needs the stored names: write {', and '.join(choices)}", "42702")


def _reads(translation: Translation) -> object:
    return translation.sql, [(scan.table.id, scan.columns) for scan in translation.scans]
