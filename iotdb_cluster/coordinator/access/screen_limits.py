"""What a session may do that has opened a screen with its token. The grants of the screen's owner apply as well."""

from __future__ import annotations

import re
from collections.abc import Iterator

import msgspec

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.screens import ScreenScope
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.schema import ROOT, split_path
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.sql.ast.expressions import Path
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.show import CountTimeseries, ShowTimeseries
from iotdb_cluster.sql.ast.statements import Statement
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA
from iotdb_cluster.tables.parsing.lexer import SPACE

PATH_CHECKS_MAX = 20_000  # comparisons of a query's paths with the screen's patterns, which run on the event loop
# The listings of information_schema that a screen needs. They have only rows about its tables.
SYSTEM_TABLES = ("tables", "alerts")
# Their columns that name people, or may name other devices. A screen gets nulls in them.
HIDDEN_SYSTEM_COLUMNS = ("owner", "receivers", "muted", "last_error")
_TABLE_READS = (st.TableSelect, st.Describe, st.ShowTableDevices, st.CountTableDevices)
_DEVICE_KEY = Path("DEVICE")  # in the ORDER BY of ALIGN BY DEVICE, this is no series
_EXPLAIN = re.compile(rf"{SPACE}explain\b", re.IGNORECASE)


def screen_denial() -> CallerError:
    text = "a screen's link can only read the tables and series of its charts. Log in for anything else"
    return CallerError(Status.NO_PERMISSION, f"No permissions for this operation: {text}")


def require_table_read(statement: st.TableStatement) -> None:
    """Raise CallerError unless a table statement is of a kind that charts need. `TableAccess` checks its tables."""
    is_explain = isinstance(statement, st.TableSelect) and _EXPLAIN.match(statement.text)
    if is_explain or not isinstance(statement, _TABLE_READS):
        raise screen_denial()


def covers_object(scope: ScreenScope, catalog: TableCatalog, name: ObjectName) -> bool:
    """Return whether a table is charted or is an alert on a charted one, or whether a database has such a table."""
    if name.database == INFORMATION_SCHEMA:
        return name.table in ("", *SYSTEM_TABLES)
    if not name.table:
        tables = catalog.tables(name.database) if catalog.database(name.database) is not None else ()
        return any(covers_object(scope, catalog, ObjectName(name.database, table.name)) for table in tables)
    if name in scope.tables:
        return True
    table = catalog.get(*name)
    source = None if table is None or table.alert is None else catalog.source_of(table)
    return source is not None and (source.database, source.name) in scope.tables


def require_tree_read(scope: ScreenScope, statement: Statement) -> None:
    """Raise CallerError unless a tree statement only reads or lists series that the screen's patterns match.

    This compares patterns instead of the series that they match, so a refusal does not show what exists.
    """
    prefixes: tuple[str, ...]
    if isinstance(statement, ShowTimeseries | CountTimeseries):
        prefixes, suffixes = (statement.path,), {""}
    elif isinstance(statement, Query) and not statement.into:
        prefixes, suffixes = statement.from_, {f".{path}" for path in _paths_in(statement)}
    else:
        raise screen_denial()
    # A suffix that is a full path would be read without its prefix.
    has_full_path = any(suffix.lower().startswith(f".{ROOT}.") for suffix in suffixes)
    if has_full_path or not suffixes or len(prefixes) * len(suffixes) > PATH_CHECKS_MAX // max(1, len(scope.patterns)):
        raise screen_denial()
    globs = list(map(Glob, scope.patterns))
    for path in (split_path(prefix + suffix) for prefix in prefixes for suffix in suffixes):
        if not any(glob.includes(path) for glob in globs):
            raise screen_denial()


def _paths_in(query: Query) -> Iterator[str]:
    """Yield the paths in all clauses of a query. It visits every field, so that it cannot miss a new clause."""
    keys = tuple(key for key in query.order if not (query.by_device and key.expression == _DEVICE_KEY))
    pending: list[object] = [msgspec.structs.replace(query, order=keys)]
    while pending:
        node = pending.pop()
        if isinstance(node, Path):
            yield node.text
        elif isinstance(node, msgspec.Struct):
            pending += msgspec.structs.astuple(node)
        elif isinstance(node, tuple | list):
            pending += node
