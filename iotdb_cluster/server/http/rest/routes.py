"""Which call answers which path."""

from __future__ import annotations

from functools import partial

from iotdb_cluster.server.http.rest.bodies import Form
from iotdb_cluster.server.http.rest.calls import (
    Call,
    insert,
    query,
    read_last,
    read_query,
    read_statement,
    success,
    update,
)
from iotdb_cluster.server.http.rest.grafana import panel, read_node, read_panel
from iotdb_cluster.server.http.rest.inserts import read_records, read_tablet
from iotdb_cluster.server.http.rest.responses import write_choices, write_rows
from iotdb_cluster.server.http.rest.tables import TABLE_CALLS

PING = "/ping"  # GET, without a password
LOGINS = ("/grafana/v1/login", "/grafana/v2/login")  # GET: whether the password is right


def _calls(form: Form) -> dict[str, Call]:
    rest, grafana, rows = f"/rest/v{form.value}", f"/grafana/v{form.value}", partial(write_rows, form)
    return {
        f"{rest}/query": Call(partial(read_query, form), query, rows, is_query=True),
        f"{rest}/nonQuery": Call(partial(read_statement, form), update, success),
        f"{rest}/insertTablet": Call(partial(read_tablet, form), insert, success),
        f"{grafana}/query/expression": Call(partial(read_panel, form), panel, rows, is_query=True),
        f"{grafana}/variable": Call(partial(read_query, form), query, write_choices, is_query=True),
        f"{grafana}/node": Call(read_node, query, write_choices, is_query=True),
    }


CALLS = {  # POST, with a body of JSON
    **_calls(Form.V1),
    **_calls(Form.V2),
    **TABLE_CALLS,
    "/rest/v2/insertRecords": Call(partial(read_records, Form.V2), insert, success),
    "/rest/v2/fastLastQuery": Call(partial(read_last, Form.V2), query, partial(write_rows, Form.V2), is_query=True),
}
