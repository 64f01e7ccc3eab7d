"""Exports the series below a path: with one column each, or by device if they are too many."""

from __future__ import annotations

import re
from collections.abc import Callable, Generator
from contextlib import closing
from typing import NamedTuple, cast

from iotdb_cluster.cli.client.connection import RemoteResultSet, RequestRefused, ResultPage, ServerConnection
from iotdb_cluster.cli.import_export.export_mixed import has_mixed_types, mixed_pages, quoted_path
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.sql import ParseContext, parse
from iotdb_cluster.sql.ast.expressions import paths_of
from iotdb_cluster.sql.ast.queries import Query

SERIES_COLUMNS_MAX = 1_000
_NO_ROWS = "WHERE time < 0 AND time > 0"
# These refusals share their status codes with unrelated errors, so only the message identifies them.
_TOO_WIDE = ("Too many paths in one query", "the wildcards of one expression")
_PATHS_AND_WHERE = re.compile(r"""((?:[^`"]|`[^`]*`|"[^"]*")+?)(\s+WHERE\b.*)?""", re.IGNORECASE | re.DOTALL)


class DeviceSelect(NamedTuple):
    """A SELECT without ALIGN BY DEVICE."""

    scope: str
    where: str  # empty, or the clause with a leading space

    def __str__(self) -> str:
        return f"SELECT * FROM {self.scope}{self.where}"


def execute_path(
    connection: ServerConnection, query: str, warn: Callable[[WarningText], None]
) -> RemoteResultSet | str | Generator[ResultPage]:
    """Select all series below the paths with which `query` begins."""
    statement = _statement_by_device(query)
    if statement is not None and _has_too_many_series(connection, statement.scope):
        return _execute_by_device(connection, statement, warn)
    columns = "*" if query.split()[0].endswith("**") else "**"
    return connection.execute(f"SELECT {columns} FROM {query}")


def _has_too_many_series(connection: ServerConnection, scope: str) -> bool:
    """Count the columns of a query without rows. Unlike COUNT TIMESERIES, it needs only the export's privilege."""
    try:
        results = connection.execute(f"SELECT * FROM {scope} {_NO_ROWS}")
    except RequestRefused as error:
        if _is_too_wide(error):
            return True
        raise
    with closing(cast(RemoteResultSet, results)) as header:
        return len(header.names) > SERIES_COLUMNS_MAX


def _is_too_wide(error: RequestRefused) -> bool:
    return any(text in error.message for text in _TOO_WIDE)


def _statement_by_device(query: str) -> DeviceSelect | None:
    """Return a SELECT for all series below the paths of `query`.

    Return None if it has any clause other than a time condition, because ALIGN BY DEVICE would change its meaning.
    """
    if (parts := _PATHS_AND_WHERE.fullmatch(query.strip())) is None:
        return None
    paths, where = parts[1], parts[2] or ""
    path_select = _try_parse_select(f"SELECT * FROM {paths}")
    if path_select is None or not _has_only_paths(paths):
        return None
    prefixes = [quoted_path(prefix) for prefix in path_select.from_]
    scope = ", ".join(prefix if prefix.endswith("**") else f"{prefix}, {prefix}.**" for prefix in prefixes)
    statement = DeviceSelect(scope, where)
    parsed = _try_parse_select(str(statement))
    if parsed is None or (parsed.where is not None and list(paths_of(parsed.where))):
        return None
    plain = Query(items=parsed.items, from_=parsed.from_, where=parsed.where)
    return statement if parsed == plain else None


def _has_only_paths(text: str) -> bool:
    unquoted = re.sub(r'`[^`]*`|"[^"]*"', "_", text)
    return all(len(path.split()) == 1 for path in unquoted.split(","))


def _try_parse_select(statement: str) -> Query | None:
    try:
        parsed = parse(statement, ParseContext(), CURRENT_DIALECT)
    except CallerError:
        return None  # the caller reports the server's refusal of the original query
    return parsed if isinstance(parsed, Query) else None


def _execute_by_device(
    connection: ServerConnection, statement: DeviceSelect, warn: Callable[[WarningText], None]
) -> RemoteResultSet | str | Generator[ResultPage]:
    """Run the statement with ALIGN BY DEVICE.

    If a measurement has several types, run it as it is; if that is too wide as well, return `mixed_pages`.
    """
    note = "too many series for one column each. Exporting with ALIGN BY DEVICE: one row per device and time."
    try:
        results = connection.execute(f"{statement} ALIGN BY DEVICE")
    except RequestRefused as error:
        if not has_mixed_types(error):
            raise
    else:
        warn(WarningText(note))
        return results
    try:
        return connection.execute(str(statement))
    except RequestRefused as error:
        if not _is_too_wide(error):
            raise
    warn(WarningText(f"{note} A measurement with several types has one column for each."))
    return mixed_pages(connection, *statement, warn)
