"""Detects a SELECT that matches more series in the 0.12 dialect, the default of export, than in `iotdb sql`."""

from __future__ import annotations

from contextlib import closing

from iotdb_cluster.cli.client.connection import RemoteResultSet, RequestRefused, ServerConnection
from iotdb_cluster.cli.import_export.export_types import parsed_select, quoted_path
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.sql.ast.expressions import paths_of

PATTERNS_CHECKED_MAX = 100
_NOTE = (
    "Note: the query was read in the 0.12 dialect, in which paths also match deeper levels, so it {} more series "
    "than in `iotdb sql` or the console. Use --dialect current for their result, or --dialect 0.12 to hide this note."
)


def dialect_note(connection: ServerConnection, statement: str) -> str | None:
    """Return a note if the statement of a 0.12 session selects series that the current dialect would not."""
    select = parsed_select(statement, connection)
    if select is None:
        return None
    suffixes = {suffix for item in select.items for suffix in paths_of(item.expression)}
    deeper = "{}.**.{}" if select.by_device else "{}.{}.**"
    patterns = sorted({deeper.format(prefix, suffix) for prefix in select.from_ for suffix in suffixes})
    if len(patterns) > PATTERNS_CHECKED_MAX:
        return _NOTE.format("may select")
    with closing(connection.open_another(CURRENT_DIALECT)) as current:
        try:
            return _NOTE.format("selects") if any(_has_series(current, pattern) for pattern in patterns) else None
        except RequestRefused:  # the export itself may still be allowed
            return _NOTE.format("may select")


def _has_series(current: ServerConnection, pattern: str) -> bool:
    result = current.execute(f"SHOW TIMESERIES {quoted_path(pattern)} LIMIT 1")
    return isinstance(result, RemoteResultSet) and sum(page.rows for page in result.pages()) > 0
