"""The REST calls of the table model, under /rest/table/v1. Unlike those of the tree, their values are row by row."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Any, Generic, TypeVar

import msgspec

from iotdb_cluster.common.columns import Tablet
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import MIB, WEB_RESPONSE_BYTES_MAX
from iotdb_cluster.rpc.cursors import blobs_of
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.server.http.rest.bodies import Body, Form
from iotdb_cluster.server.http.rest.calls import Call, Clients, query, read_query, read_statement, success, update
from iotdb_cluster.server.http.rest.cells import write_cells
from iotdb_cluster.server.http.rest.inserts import invalid, tablet_of
from iotdb_cluster.server.http.rest.responses import Found

T = TypeVar("T")
_CATEGORY_CODES = {"TAG": 0, "FIELD": 1, "ATTRIBUTE": 2}
_CELLS_AT_ONCE = 100_000  # that are Python objects while a response is transposed


@dataclass(frozen=True, slots=True)
class _InDatabase(Generic[T]):
    database: str | None
    request: T


def in_table_session(call: Call) -> Call:
    """Return a call that runs in a table session, in the database that the field `database` names."""

    def read(data: bytes) -> _InDatabase[Any]:
        return _InDatabase((Body(data, Form.V2).optional("database", str) or "").lower() or None, call.read(data))

    def run(clients: Clients, session: Session, asked: _InDatabase[Any]) -> Awaitable[Any]:
        return call.run(clients, replace(session, tables=True, database=asked.database), asked.request)

    return replace(call, read=read, run=run)


def _write_rows(found: Found) -> bytes:
    header, blobs, places = found.header, blobs_of(found.header), found.header.shown()
    pieces, size, step = [], 0, max(_CELLS_AT_ONCE // max(len(places), 1), 1)
    for rows in (batch[start : start + step] for batch in found.batches for start in range(0, len(batch), step)):
        cells = [b"[%b]" % write_cells(rows.columns[place], blob=place in blobs) for place in places]
        columns = [msgspec.json.decode(column, type=list[msgspec.Raw]) for column in cells]
        pieces.append(msgspec.json.encode(list(zip(*columns, strict=True)))[1:-1])
        size += len(pieces[-1])
        if size > WEB_RESPONSE_BYTES_MAX:
            text = f"the response exceeds {WEB_RESPONSE_BYTES_MAX // MIB} MiB: select fewer rows or columns"
            raise CallerError(Status.QUERY_PROCESS_ERROR, text)
    types = header.type_names or [kind.name for kind in header.types]
    head = msgspec.json.encode({"column_names": list(header.columns), "data_types": list(types)})
    return b'%b,"values":[%b]}' % (head[:-1], b",".join(pieces))


def _read_tablet(data: bytes) -> tuple[Tablet, bytes]:
    body = Body(data, Form.V2)
    table, names, kinds, times, rows = body.need_all(
        table=str, column_names=list[str], data_types=list[str], timestamps=list[int], values=list[list[Any]]
    )
    # Early 2.0 releases misspell this field.
    categories = body.optional("column_catogories", list[str]) or body.need("column_categories", list[str])
    if not times:
        raise invalid("nothing to insert: timestamps is empty")
    if len(rows) != len(times) or {len(kinds), len(categories), *map(len, rows)} != {len(names)}:
        raise invalid("values needs a row for each timestamp, and each column a type, a category and a value per row")
    try:
        codes = bytes([_CATEGORY_CODES[category.upper()] for category in categories])
    except KeyError as error:
        raise invalid(f"{error.args[0]} is not a column category: use TAG, ATTRIBUTE or FIELD") from None
    return tablet_of(table, names, kinds, times, list(zip(*rows, strict=True))), codes


async def _insert(clients: Clients, session: Session, rows: tuple[Tablet, bytes]) -> None:
    await clients.handler.insert_table(session, *rows)


def _reading(read: Callable[[Form, bytes], T]) -> Callable[[bytes], T]:
    return lambda data: read(Form.V2, data)


TABLE_CALLS = {
    "/rest/table/v1/query": in_table_session(Call(_reading(read_query), query, _write_rows, is_query=True)),
    "/rest/table/v1/nonQuery": in_table_session(Call(_reading(read_statement), update, success)),
    "/rest/table/v1/insertTablet": in_table_session(Call(_read_tablet, _insert, success)),
}
