"""Maps the paths of the REST API to their calls."""

from __future__ import annotations

from functools import partial

from iotdb_cluster.server.http.rest.bodies import Form
from iotdb_cluster.server.http.rest.calls import Call, insert, read_statement, success, update
from iotdb_cluster.server.http.rest.grafana import panel_query, read_node, read_panel
from iotdb_cluster.server.http.rest.inserts import read_records, read_tablet
from iotdb_cluster.server.http.rest.queries import QueryCall, read_last, read_query
from iotdb_cluster.server.http.rest.responses import ByColumn, Choices
from iotdb_cluster.server.http.rest.tables import TABLE_CALLS

PING = "/ping"  # GET, without a password
LOGINS = ("/grafana/v1/login", "/grafana/v2/login")  # GET, to check a password


def _calls(form: Form) -> dict[str, Call | QueryCall]:
    rest, grafana, rows = f"/rest/v{form.value}", f"/grafana/v{form.value}", partial(ByColumn, form=form)
    return {
        f"{rest}/query": QueryCall(partial(read_query, form), rows),
        f"{rest}/nonQuery": Call(partial(read_statement, form), update, success),
        f"{rest}/insertTablet": Call(partial(read_tablet, form), insert, success),
        f"{grafana}/query/expression": QueryCall(partial(read_panel, form), rows, panel_query),
        f"{grafana}/variable": QueryCall(partial(read_query, form), Choices),
        f"{grafana}/node": QueryCall(read_node, Choices),
    }


CALLS: dict[str, Call | QueryCall] = {  # POST, with a JSON body
    **_calls(Form.V1),
    **_calls(Form.V2),
    **TABLE_CALLS,
    "/rest/v2/insertRecords": Call(partial(read_records, Form.V2), insert, success),
    "/rest/v2/fastLastQuery": QueryCall(partial(read_last, Form.V2), ByColumn),
}
