"""Converts the column names and types of a 0.12 result to those of the current dialect.

A 0.12 session reports DATE, TIMESTAMP, BLOB and STRING as their storage types. The real types come from queries without
rows in a second session, which need no privilege beyond that of the export itself.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from dataclasses import replace

from iotdb_cluster.cli.client.connection import (
    PageColumn,
    RemoteResultSet,
    RequestRefused,
    ResultPage,
    ServerConnection,
)
from iotdb_cluster.common.columns import Column, TextColumn, decode_blobs
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.sql_names import backquoted
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.dialects.write_outcomes import outcome_of_code
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.schema import ROOT, join_path, split_path
from iotdb_cluster.sql import ParseContext, parse
from iotdb_cluster.sql.ast.expressions import Call, Constant, Path
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.names import display_node, display_path

SERIES_PER_QUERY = 200
_NO_ROWS = "WHERE time < 0 AND time > 0"
_KEEPS_TYPE = re.compile(r"(?:first|last|min|max)_value\((.*)\)", re.IGNORECASE | re.DOTALL)
_SHARED_STORAGE = (DataType.INT32, DataType.INT64, DataType.TEXT)
_DEVICE = "Device"


def current_pages(
    connection: ServerConnection, statement: str, results: RemoteResultSet, warn: Callable[[WarningText], None]
) -> Generator[ResultPage]:
    """Yield an empty header page and then the result's pages, with the names and types of the current dialect."""
    select = None if results.dialect.exact_patterns else parsed_select(statement, connection)
    if select is None or select.last:
        yield from results.header_and_pages()
        return
    with closing(connection.open_another(CURRENT_DIALECT)) as current:
        declared_types = _declared_types(current, select, results, warn)
    aliases = {item.alias for item in select.items}
    names = {
        name: display_path(name) if name not in aliases and _is_series(name, select) else name for name in results.names
    }

    def convert_column(column: PageColumn) -> PageColumn:
        if column.is_time:
            return column
        cells, data_type = column.cells, declared_types.get(column.name, column.client_type)
        if isinstance(cells.values, TextColumn) and data_type is ClientType.BLOB:
            cells = Column(cells.type, decode_blobs(cells.values), cells.valid)
        elif select.by_device and column.name == _DEVICE:
            paths = cells.tolist()
            display_paths = {path: display_path(path.decode()) for path in set(paths)}
            cells = Column.of(cells.type, [display_paths[path] for path in paths])
        return replace(column, name=names[column.name], cells=cells, declared=data_type)

    for page in results.header_and_pages():
        yield ResultPage(list(map(convert_column, page.columns)), page.rows)


def parsed_select(statement: str, connection: ServerConnection) -> Query | None:
    """Return the statement as a SELECT of the 0.12 dialect, if it is one."""
    context = ParseContext(
        zone_info(connection.zone()), time.time_ns() // 1_000_000, connection.properties.timestampPrecision
    )
    try:
        parsed = parse(statement, context)
    except CallerError as error:
        if error.code is not Status.SQL_PARSE_ERROR:
            raise
        return None  # the server also accepts a few statements outside the grammar; none is a SELECT
    return parsed if isinstance(parsed, Query) else None


def _is_series(name: str, select: Query) -> bool:
    """Return whether a column is named after a series or a measurement, not after a function or a constant."""
    if not select.by_device:
        return name.startswith(f"{ROOT}.")
    nodes = [item.expression for item in select.items]
    is_constant = any(isinstance(node, Constant) and f"'{node.text}'" == name for node in nodes)
    return not is_constant and all(isinstance(node, Path | Constant) for node in nodes)


def _source_path(name: str, select: Query) -> str | None:
    """Return the path (with ALIGN BY DEVICE, the measurement) whose type a column has, if there is one."""
    node = next((item.expression for item in select.items if item.alias == name), None)
    if isinstance(node, Call) and _KEEPS_TYPE.fullmatch(f"{node.name}()"):
        node = node.arguments[0]
    if isinstance(node, Path):
        return node.text if select.by_device else f"{select.from_[0]}.{node.text}"
    if node is not None or (select.by_device and name == _DEVICE):
        return None
    if call := _KEEPS_TYPE.fullmatch(name):
        return call[1]
    return name if _is_series(name, select) else None


def _declared_types(
    current: ServerConnection, select: Query, results: RemoteResultSet, warn: Callable[[WarningText], None]
) -> dict[str, ClientType]:
    """Return the declared types of the columns whose storage type can represent several client types."""
    storage = dict(zip(results.names, results.types, strict=True))
    sources = {
        name: source
        for name, data_type in storage.items()
        if data_type in _SHARED_STORAGE and (source := _source_path(name, select)) is not None
    }
    names = list(sources)
    declared_types: dict[str, ClientType] = {}
    scope = ROOT
    if select.by_device:
        prefixes = [quoted_path(prefix) for prefix in select.from_]
        scope = ", ".join(f"{prefix}, {prefix}.**" for prefix in prefixes)
    batches = [names[start : start + SERIES_PER_QUERY] for start in range(0, len(names), SERIES_PER_QUERY)]
    while batches:
        batch = batches.pop()
        types = _probe_types(current, [sources[name] for name in batch], scope, select.by_device)
        if types is not None and [data_type.stored_type for data_type in types] == [storage[name] for name in batch]:
            declared_types.update(zip(batch, types, strict=True))
        elif len(batch) > 1:
            batches += [batch[: len(batch) // 2], batch[len(batch) // 2 :]]
        elif select.by_device and (data_type := _common_type(current, select, sources[batch[0]])) is not None:
            declared_types[batch[0]] = data_type
        else:
            warn(WarningText(f"{batch[0]} has no single declared type, so it is written as {storage[batch[0]].name}."))
    return declared_types


def _common_type(current: ServerConnection, select: Query, measurement: str) -> ClientType | None:
    """Return the type that all selected series of a measurement share, or None if there is no single type.

    This queries full paths, so it works for names that ALIGN BY DEVICE does not accept, such as `root`.
    """
    paths = [f"{prefix}{levels}.{measurement}" for prefix in select.from_ for levels in ("", ".**")]
    types = set(_probe_types(current, paths, ROOT, by_device=False) or ())
    return types.pop() if len(types) == 1 else None


def quoted_path(path: str) -> str:
    """Return a path or pattern with its nodes quoted for the current dialect."""
    return join_path([ROOT, *_quote_nodes(split_path(path)[1:])])


def _quote_nodes(nodes: Sequence[str]) -> list[str]:
    """Put every node but wildcards in backquotes, because plain names can be keywords."""
    return [node if node.startswith("`") or "*" in node else backquoted(node) for node in map(display_node, nodes)]


def _probe_types(
    current: ServerConnection, sources: Sequence[str], scope: str, by_device: bool
) -> list[ClientType] | None:
    """Return the types of these series, or None if the server refuses the query permanently."""
    items = ", ".join(join_path(_quote_nodes(split_path(source)[0 if by_device else 1 :])) for source in sources)
    try:
        result = current.execute(f"SELECT {items} FROM {scope} {_NO_ROWS}{' ALIGN BY DEVICE' if by_device else ''}")
    except RequestRefused as error:
        if not outcome_of_code(error.code, CURRENT_DIALECT, error.message).is_final:
            raise
        return None
    if not isinstance(result, RemoteResultSet):
        return None
    result.close()
    return result.client_types[1:] if by_device else result.client_types
