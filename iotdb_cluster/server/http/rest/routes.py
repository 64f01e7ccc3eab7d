"""Maps the paths of the REST API to their calls."""

from __future__ import annotations

from functools import partial

from iotdb_cluster.server.http.rest.bodies import RestVersion
from iotdb_cluster.server.http.rest.calls import RestCall, insert, read_statement, success, tree_success, update
from iotdb_cluster.server.http.rest.grafana import panel_query, read_node, read_panel
from iotdb_cluster.server.http.rest.inserts import read_records, read_tablet
from iotdb_cluster.server.http.rest.queries import QueryCall, read_last, read_query
from iotdb_cluster.server.http.rest.responses import JsonChoicesEncoder, JsonColumnEncoder
from iotdb_cluster.server.http.rest.tables import TABLE_CALLS

PING = "/ping"  # GET, without a password
LOGINS = ("/grafana/v1/login", "/grafana/v2/login")  # GET, to check a password


def _calls(version: RestVersion) -> dict[str, RestCall | QueryCall]:
    rest, grafana, encoder = (
        f"/rest/v{version.value}",
        f"/grafana/v{version.value}",
        partial(JsonColumnEncoder, version=version),
    )
    return {
        f"{rest}/query": QueryCall(partial(read_query, version), encoder),
        f"{rest}/nonQuery": RestCall(partial(read_statement, version), update, tree_success),
        f"{rest}/insertTablet": RestCall(partial(read_tablet, version), insert, success),
        f"{grafana}/query/expression": QueryCall(partial(read_panel, version), encoder, panel_query),
        f"{grafana}/variable": QueryCall(partial(read_query, version), JsonChoicesEncoder),
        f"{grafana}/node": QueryCall(read_node, JsonChoicesEncoder),
    }


CALLS: dict[str, RestCall | QueryCall] = {  # POST, with a JSON body
    **_calls(RestVersion.V1),
    **_calls(RestVersion.V2),
    **TABLE_CALLS,
    "/rest/v2/insertRecords": RestCall(partial(read_records, RestVersion.V2), insert, success),
    "/rest/v2/fastLastQuery": QueryCall(partial(read_last, RestVersion.V2), JsonColumnEncoder),
}
