"""Compares the result of a statement in a table session with that of its equivalent in PostgreSQL."""

from __future__ import annotations

from datetime import datetime, timedelta

from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.common.postgres.types import COLUMN_TYPES
from iotdb_cluster.common.value_types import ClientType
from tests.table_sql.postgres.agree import Response, judge, run
from tests.table_sql.postgres.generator import GeneratedQuery
from tests.table_sql.typed_model import EPOCH, is_nan, single

SQLSTATES = {750: "22003", 751: "22012"}  # by status code; no other error is expected
# These convert PostgreSQL's text to the value that a table session returns.
_PARSERS = {
    "bool": lambda text: text == "t",
    "bytea": lambda text: bytes.fromhex(text[2:]).decode(errors="surrogateescape"),
    "date": lambda text: text.replace("-", ""),
    "float4": lambda text: single(float(text)),
    "timestamptz": lambda text: (datetime.fromisoformat(text) - EPOCH) // timedelta(milliseconds=1),
}


def _response(types, rows):
    """Return a response without what the dialects define differently: names, and the width of integers."""

    def cell(value):
        return None if value is None else b"NaN" if is_nan(value) else str(value).encode(errors="surrogateescape")

    columns = [("", "int8" if kind == "int4" else kind) for kind in types]
    return Response(columns=columns, rows=[list(map(cell, row)) for row in rows])


def _expected(reference, statement):
    response = run(reference, GeneratedQuery(statement.equivalent or statement.text))
    if response.sqlstate:
        return response
    types = [kind for _, kind in response.columns]
    parsers = [_PARSERS.get(kind, str) for kind in types]
    rows = (
        [None if text is None else parse(text.decode()) for parse, text in zip(parsers, row, strict=True)]
        for row in response.rows
    )
    return _response(types, rows)


def _actual(session, statement):
    try:
        if not statement.text.startswith(("SELECT", "WITH")):
            session.start(statement.text)
            return _response([], [])
        header, rows = session.query(statement.text)
    except RequestRefused as error:
        return Response(SQLSTATES.get(error.code, str(error.code)), str(error))
    return _response([COLUMN_TYPES[ClientType[column.rpartition(":")[2]]].name for column in header], rows)


def compare_in_session(reference, session, statement):
    """Run a statement on both servers, and return the verdict and its explanation."""
    return judge(_expected(reference, statement), _actual(session, statement), statement.is_ordered)
