"""Exports the series below a path that has too many of them for one column each."""

from __future__ import annotations

import re
from collections.abc import Callable

from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.errors import CallerError
from iotdb_cluster.sql import ParseContext, parse
from iotdb_cluster.sql.ast.expressions import paths_of
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.tools.cli_connection import Connection, Refused, Results
from iotdb_cluster.tools.export_types import parsed_select, quoted_path

# These refusals share their status codes with unrelated errors, so only the message identifies them.
_TOO_WIDE = ("Too many paths in one query", "the wildcards of one expression stand for more than")
_MIXED_TYPES = "should be the same across devices"
_PATHS_AND_WHERE = re.compile(r"""((?:[^`"]|`[^`]*`|"[^"]*")+?)(\s+WHERE\b.*)?""", re.IGNORECASE | re.DOTALL)


def is_too_wide(error: Refused) -> bool:
    return any(text in error.message for text in _TOO_WIDE)


def statement_by_device(connection: Connection, query: str) -> str | None:
    """Return a SELECT in the current dialect for all series below the paths of `query`, without ALIGN BY DEVICE.

    Return None if it has any clause other than a time condition, because ALIGN BY DEVICE would change its meaning.
    """
    if (parts := _PATHS_AND_WHERE.fullmatch(query.strip())) is None:
        return None
    paths, where = parts[1], parts[2] or ""
    select = None if connection.dialect.exact_patterns else parsed_select(f"SELECT * FROM {paths}", connection)
    written = select or _parsed(f"SELECT * FROM {paths}")
    if written is None or not _has_only_paths(paths):
        return None
    prefixes = [quoted_path(prefix) for prefix in written.from_]
    scope = ", ".join(prefix if prefix.endswith("**") else f"{prefix}, {prefix}.**" for prefix in prefixes)
    statement = f"SELECT * FROM {scope}{where}"
    parsed = _parsed(statement)
    if parsed is None or (parsed.where is not None and list(paths_of(parsed.where))):
        return None
    plain = Query(items=parsed.items, from_=parsed.from_, where=parsed.where)
    return statement if parsed == plain else None


def _has_only_paths(text: str) -> bool:
    unquoted = re.sub(r'`[^`]*`|"[^"]*"', "_", text)
    return all(len(path.split()) == 1 for path in unquoted.split(","))


def _parsed(statement: str) -> Query | None:
    try:
        parsed = parse(statement, ParseContext(), CURRENT_DIALECT)
    except CallerError:
        return None  # the caller reports the server's refusal of the original query
    return parsed if isinstance(parsed, Query) else None


def execute_by_device(current: Connection, statement: str, warn: Callable[[str], None]) -> Results | str:
    """Run the statement with ALIGN BY DEVICE, or as it is if a measurement has different types in different devices."""
    try:
        results = current.execute(f"{statement} ALIGN BY DEVICE")
    except Refused as error:
        if _MIXED_TYPES not in error.message:
            raise
    else:
        warn("Note: too many series for one column each. Exporting with ALIGN BY DEVICE: one row per device and time.")
        return results
    try:
        return current.execute(statement)
    except Refused as error:
        if not is_too_wide(error):
            raise
        raise Refused(
            error.code,
            "the path has too many series for one column each, and ALIGN BY DEVICE is not possible because a "
            "measurement has different types in different devices. Export narrower paths, one at a time.",
        ) from None
