"""Detects a SELECT that matches more series in the 0.12 dialect, the default of export, than in `iotdb sql`."""

from __future__ import annotations

from contextlib import closing

from iotdb_cluster.cli.client.connection import RemoteResultSet, RequestRefused, ServerConnection
from iotdb_cluster.cli.import_export.export_types import parsed_select, quoted_path
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.sql.ast.expressions import paths_of
from iotdb_cluster.sql.ast.queries import Query

PATTERNS_CHECKED_MAX = 100


def dialect_warning(connection: ServerConnection, statement: str) -> WarningText | None:
    """Return a warning if the statement of a 0.12 session selects series that the current dialect would not.

    Raise `DataFileError` if it aggregates them by level, because its result would not show that they are included.
    """
    select = parsed_select(statement, connection)
    if select is None or (verb := _selects_deeper_series(connection, select)) is None:
        return None
    text = (
        f"the query was read in the 0.12 dialect, in which paths also match deeper levels, so it {verb} more series "
        "than in `iotdb sql` or the console. Use --dialect current for their result, or --dialect 0.12 for this one."
    )
    if select.levels:
        raise DataFileError(text)
    return WarningText(text)


def _selects_deeper_series(connection: ServerConnection, select: Query) -> str | None:
    """Return "selects" or "may select", or None if the query is known not to."""
    suffixes = {suffix for item in select.items for suffix in paths_of(item.expression)}
    deeper = "{}.**.{}" if select.by_device else "{}.{}.**"
    patterns = sorted({deeper.format(prefix, suffix) for prefix in select.from_ for suffix in suffixes})
    if len(patterns) > PATTERNS_CHECKED_MAX:
        return "may select"
    with closing(connection.open_another(CURRENT_DIALECT)) as current:
        try:
            return "selects" if any(_has_series(current, pattern) for pattern in patterns) else None
        except RequestRefused:  # the export itself may still be allowed
            return "may select"


def _has_series(current: ServerConnection, pattern: str) -> bool:
    result = current.execute(f"SHOW TIMESERIES {quoted_path(pattern)} LIMIT 1")
    return isinstance(result, RemoteResultSet) and sum(page.rows for page in result.pages()) > 0
