"""The REST calls of the table model, under /rest/table/v1. Unlike those of the tree, their values are row by row."""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.server.http.rest.bodies import JsonBody, RequestFields, RestVersion
from iotdb_cluster.server.http.rest.calls import CallService, RestCall, read_statement, success, update
from iotdb_cluster.server.http.rest.inserts import invalid, tablet_of
from iotdb_cluster.server.http.rest.queries import QueryCall, database_of, read_query
from iotdb_cluster.server.http.rest.responses import JsonRowEncoder

_CATEGORY_CODES = {"TAG": 0, "FIELD": 1, "ATTRIBUTE": 2}
_TABLET = RequestFields(
    optional=("database", "column_catogories", "column_categories"),
    database=str,
    table=str,
    column_names=list[str],
    data_types=list[str],
    timestamps=list[int],
    values=list[list[Any]],
    column_catogories=list[str],  # as early 2.0 releases spell it
    column_categories=list[str],
)


@dataclass(frozen=True, slots=True)
class _InDatabase[T]:
    database: str | None
    request: T


def in_table_session(call: RestCall) -> RestCall:
    """Return a call that runs in a table session, in the database that the field `database` names."""

    def read(data: bytes) -> _InDatabase[Any]:
        return _InDatabase(database_of(JsonBody(data, RestVersion.V2)), call.read(data))

    def run(clients: CallService, session: Session, parsed: _InDatabase[Any]) -> Awaitable[Any]:
        return call.run(clients, replace(session, tables=True, database=parsed.database), parsed.request)

    return replace(call, read=read, run=run)


def _read_tablet(data: bytes) -> tuple[str | None, Tablet, bytes]:
    database, table, names, kinds, times, rows, misspelled, categories = _TABLET.read(data, RestVersion.V2)
    if (categories := misspelled or categories) is None:
        raise invalid("column_categories should not be null")
    if not times:
        raise invalid("nothing to insert: timestamps is empty")
    if len(rows) != len(times) or {len(kinds), len(categories), *map(len, rows)} != {len(names)}:
        raise invalid("values needs a row for each timestamp, and each column a type, a category and a value per row")
    try:
        codes = bytes([_CATEGORY_CODES[category.upper()] for category in categories])
    except KeyError as error:
        raise invalid(f"{error.args[0]} is not a column category: use TAG, ATTRIBUTE or FIELD") from None
    return (database or "").lower() or None, tablet_of(table, names, kinds, times, list(zip(*rows, strict=True))), codes


async def _insert(clients: CallService, session: Session, request: tuple[str | None, Tablet, bytes]) -> None:
    database, tablet, categories = request
    await clients.handler.insert_table(replace(session, tables=True, database=database), tablet, categories)


TABLE_CALLS: dict[str, RestCall | QueryCall] = {
    "/rest/table/v1/query": QueryCall(partial(read_query, RestVersion.V2, tables=True), JsonRowEncoder),
    "/rest/table/v1/nonQuery": in_table_session(RestCall(partial(read_statement, RestVersion.V2), update, success)),
    "/rest/table/v1/insertTablet": RestCall(_read_tablet, _insert, success),
}
