"""The console's queries, which return the first rows of a result instead of failing at the row limit."""

from __future__ import annotations

from dataclasses import replace

import msgspec

from iotdb_cluster.server.http.rest.bodies import RestVersion
from iotdb_cluster.server.http.rest.queries import QueryCall, read_query
from iotdb_cluster.server.http.rest.responses import JsonColumnEncoder, Outline
from iotdb_cluster.server.http.rest.tables import read_table_query


class _FirstRows(JsonColumnEncoder):
    """A column-oriented JSON response with the extra field `more`, which is true if rows were omitted."""

    def outline(self, truncated: bool) -> Outline:
        return [*super().outline(truncated)[:-1], b',"more":%b}' % msgspec.json.encode(truncated)]


CONSOLE_CALLS = {  # POST routes, relative to the console's path
    "query": QueryCall(lambda data: replace(read_query(RestVersion.V2, data), truncates=True), _FirstRows),
    "table-query": QueryCall(lambda data: replace(read_table_query(data), truncates=True), _FirstRows),
}
