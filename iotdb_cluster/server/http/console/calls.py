"""What the console asks besides the REST interface: the first rows of an answer."""

from __future__ import annotations

from dataclasses import replace

import msgspec

from iotdb_cluster.server.http.rest.bodies import Form
from iotdb_cluster.server.http.rest.calls import Asked, Call, query, read_query
from iotdb_cluster.server.http.rest.responses import Found, write_rows
from iotdb_cluster.server.http.rest.tables import in_table_session


def _read_first(data: bytes) -> Asked:
    return replace(read_query(Form.V2, data), cut=True)


def _write_first(found: Found) -> bytes:
    """As the REST interface writes rows, with `more`: whether there are others behind them."""
    return b'%b,"more":%b}' % (write_rows(Form.V2, found)[:-1], msgspec.json.encode(found.more))


_QUERY = Call(_read_first, query, _write_first, is_query=True)
CONSOLE_CALLS = {"query": _QUERY, "table-query": in_table_session(_QUERY)}  # POST, by path below the console's
