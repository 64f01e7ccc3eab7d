"""The calls of Apache IoTDB's REST API: parsing of JSON requests and encoding of responses.

The server itself is in `server.http.listener`. Every call is executed by the node's `ClientHandler`, in a session with
the 1.0+ dialect. A `RestCall` has three steps, so that JSON is parsed and encoded off the node's event loop.
"""

from __future__ import annotations

from iotdb_cluster.server.http.rest.bodies import HttpError
from iotdb_cluster.server.http.rest.calls import SUCCESS, CallService, RestCall, failure
from iotdb_cluster.server.http.rest.logins import login
from iotdb_cluster.server.http.rest.queries import QueryCall
from iotdb_cluster.server.http.rest.routes import CALLS, LOGINS, PING

__all__ = [
    "CALLS",
    "LOGINS",
    "PING",
    "SUCCESS",
    "CallService",
    "HttpError",
    "QueryCall",
    "RestCall",
    "failure",
    "login",
]
