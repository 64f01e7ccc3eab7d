"""What a node answers over HTTP, like the REST service of Apache IoTDB: from a body of JSON to an answer.

Nothing here listens (`listener` does), and nothing is executed here: every call goes through the `ClientHandler` of
the client port, as a session of release 1.0. A `Call` has three steps, because reading and writing JSON takes time that
the node's event loop does not have.
"""

from __future__ import annotations

from iotdb_cluster.server.http.rest.bodies import Refused
from iotdb_cluster.server.http.rest.calls import SUCCESS, Call, Clients, failure
from iotdb_cluster.server.http.rest.logins import login
from iotdb_cluster.server.http.rest.queries import QueryCall
from iotdb_cluster.server.http.rest.routes import CALLS, LOGINS, PING

__all__ = [
    "CALLS",
    "LOGINS",
    "PING",
    "SUCCESS",
    "Call",
    "Clients",
    "QueryCall",
    "Refused",
    "failure",
    "login",
]
