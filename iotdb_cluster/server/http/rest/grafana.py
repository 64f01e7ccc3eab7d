"""What the Grafana plugin of IoTDB asks: series of a panel, choices of a variable, nodes below a path.

Its times are in ms, whatever the precision of the timestamps is.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import WEB_ROWS_DEFAULT
from iotdb_cluster.common.precision import PER_MS, from_ms
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.server.http.rest.bodies import Body, Form, Refused, read_json
from iotdb_cluster.server.http.rest.calls import Asked, Clients, query
from iotdb_cluster.server.http.rest.responses import Found


@dataclass(frozen=True, slots=True)
class Panel:
    """The series of a panel within a range of time, both ends included."""

    expressions: list[str]
    prefixes: list[str]
    start_ms: int
    end_ms: int
    condition: str
    control: str


def read_panel(form: Form, data: bytes) -> Panel:
    body = Body(data, form)
    return Panel(
        expressions=body.need("expression", list[str]),
        prefixes=body.need("prefix_path", list[str]),
        start_ms=body.need("start_time", int),
        end_ms=body.need("end_time", int),
        condition=body.optional("condition", str) or "",
        control=body.optional("control", str) or "",
    )


async def panel(clients: Clients, session: Session, asked: Panel) -> Found:
    precision = clients.handler.properties().timestamp_precision
    start, end = from_ms(asked.start_ms, precision), from_ms(asked.end_ms, precision)
    within = f"time >= {start} AND time <= {end}"
    if asked.condition.strip():
        within += f" AND ({asked.condition})"
    columns, devices = ", ".join(asked.expressions), ", ".join(asked.prefixes)
    sql = f"SELECT {columns} FROM {devices} WHERE {within} {asked.control}"
    return replace(await query(clients, session, Asked(sql, None)), per_ms=PER_MS[precision])


def read_node(data: bytes) -> Asked:
    """The nodes below a path, which is given as a list of its nodes."""
    try:
        nodes = read_json(data or b"[]", list[str], "the body")
    except CallerError as error:
        raise Refused(400, error.code, f"{error.message}: send a list of strings") from None
    if not nodes:
        raise CallerError(Status.ILLEGAL_PARAMETER, 'list the nodes of a path, such as ["root"]')
    return Asked(f"SHOW CHILD PATHS {'.'.join(nodes)}", WEB_ROWS_DEFAULT)
