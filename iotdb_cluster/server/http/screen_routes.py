"""The only routes that accept the token of a screen: its definition, and the requests about its charts."""

from __future__ import annotations

from typing import Any

import msgspec

from iotdb_cluster.common.errors import CallerError, InvariantViolation, Status
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.server.http.chart_routes import CHART_CALLS
from iotdb_cluster.server.http.console_routes import CONSOLE
from iotdb_cluster.server.http.rest.bodies import HttpError
from iotdb_cluster.server.http.rest.calls import CallService, RestCall
from iotdb_cluster.server.http.rest.queries import QueryCall

SCREEN_ROUTES = f"{CONSOLE}screen/"
_HTTP_STATUSES = {Status.WRONG_LOGIN_PASSWORD: 401, Status.NO_PERMISSION: 403}  # for a revoked and a paused link


async def open_screen(
    clients: CallService, authorization: str | None, address: str, zone: str, *, is_repeated: bool
) -> Session:
    """Return a session for the token in an Authorization header. `is_repeated` if the connection has used it before."""
    scheme, _, token = (authorization or "").strip().partition(" ")
    if scheme.lower() != "bearer":
        raise HttpError(401, Status.NOT_LOGIN, "this route needs the token of a screen: open the screen's link")
    try:
        user, credential, screen = await clients.handler.open_screen(token, address, is_repeated=is_repeated)
    except CallerError as error:
        clients.client_records.add_refusal("HTTP", address, "other", error.message)
        if error.code not in _HTTP_STATUSES:
            raise
        raise HttpError(_HTTP_STATUSES[error.code], error.code, error.message) from None
    session_id = clients.next_id("session")
    return Session(session_id, user, zone, address, CURRENT_DIALECT, credential=credential, screen=screen)


async def _definition(clients: CallService, session: Session, _: None) -> dict[str, Any]:
    if session.screen is None:
        raise InvariantViolation("a route of screens has a session without a screen")
    precision = clients.handler.properties().timestamp_precision
    return {"name": session.screen.name, "charts": session.screen.charts, "precision": precision}


SCREEN_CALLS: dict[str, RestCall | QueryCall] = {
    f"{SCREEN_ROUTES}definition": RestCall(lambda _: None, _definition, msgspec.json.encode, is_query=True),
    **{SCREEN_ROUTES + name: call for name, call in CHART_CALLS.items()},
}
