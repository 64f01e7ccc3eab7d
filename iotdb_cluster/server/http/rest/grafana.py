"""The queries of IoTDB's Grafana plugin: a panel's series, a variable's choices, and the children of a path.

The plugin's times are in milliseconds, whatever the timestamp precision.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import WEB_UNSTREAMED_BYTES_MAX
from iotdb_cluster.common.precision import PER_MS, from_ms
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.server.http.rest.bodies import HttpError, JsonBody, RestVersion, read_json
from iotdb_cluster.server.http.rest.calls import CallService
from iotdb_cluster.server.http.rest.queries import RestQuery


@dataclass(frozen=True, slots=True)
class Panel:
    """A Grafana panel's request for series in a time range that includes both ends."""

    expressions: list[str]
    prefixes: list[str]
    start_ms: int
    end_ms: int
    condition: str
    control: str


def read_panel(version: RestVersion, data: bytes) -> Panel:
    body = JsonBody(data, version)
    return Panel(
        expressions=body.required("expression", list[str]),
        prefixes=body.required("prefix_path", list[str]),
        start_ms=body.required("start_time", int),
        end_ms=body.required("end_time", int),
        condition=body.optional("condition", str) or "",
        control=body.optional("control", str) or "",
    )


async def panel_query(clients: CallService, _: Session, panel: Panel) -> RestQuery:
    """Return the query of a panel. It has no row limit, so its size is limited instead."""
    precision = clients.handler.properties().timestamp_precision
    start, end = from_ms(panel.start_ms, precision), from_ms(panel.end_ms, precision)
    condition = f"time >= {start} AND time <= {end}"
    if panel.condition.strip():
        condition += f" AND ({panel.condition})"
    columns, devices = ", ".join(panel.expressions), ", ".join(panel.prefixes)
    sql = f"SELECT {columns} FROM {devices} WHERE {condition} {panel.control}"
    return RestQuery(sql, sys.maxsize, bytes_max=WEB_UNSTREAMED_BYTES_MAX, time_divisor=PER_MS[precision])


def read_node(data: bytes) -> RestQuery:
    """Return a query for the children of a path, which the body gives as a list of its levels."""
    try:
        nodes = read_json(data or b"[]", list[str], "the body")
    except CallerError as error:
        raise HttpError(400, error.code, f"{error.message}: send a list of strings") from None
    if not nodes:
        raise CallerError(Status.ILLEGAL_PARAMETER, 'list the nodes of a path, such as ["root"]')
    return RestQuery(f"SHOW CHILD PATHS {'.'.join(nodes)}")
