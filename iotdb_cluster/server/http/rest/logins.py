"""HTTP basic authentication, with the same checks as a login on the client port."""

from __future__ import annotations

import base64

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.secrets import is_secret
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.rpc.client_records import login_refusal_reason
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.server.http.rest.bodies import HttpError
from iotdb_cluster.server.http.rest.calls import CallService

_NO_PASSWORD = 800  # the status code of Apache IoTDB 1.0+ for missing credentials


async def login(
    clients: CallService, authorization: str | None, address: str, zone: str, is_proxied: bool = False
) -> Session:
    """Authenticate the user in an Authorization header and return a session. `address` is the client's "host:port"."""
    if authorization is None:
        text = "INIT_AUTH_ERROR: send a user and a password (basic authentication; curl -u USER)"
        raise HttpError(401, Status.NOT_LOGIN, text, _NO_PASSWORD)
    user = ""
    try:
        user, password = _parse_basic(authorization)
        credential = await clients.handler.login(user, password, address, "HTTP", is_proxied)
    except CallerError as error:
        clients.client_records.add_refusal("HTTP", address, login_refusal_reason(error), error.message, user)
        if error.code is not Status.WRONG_LOGIN_PASSWORD:
            raise
        raise HttpError(401, error.code, f"WRONG_LOGIN_PASSWORD: {error.message}") from None
    session = Session(clients.next_id("session"), user, zone, address, CURRENT_DIALECT, credential=credential)
    if not credential.secret_hash:
        session.password_hash = credential.account.password_hash  # every HTTP request must have the current password
    return session


def claimed_user(authorization: str | None) -> str:
    """Return the user that an Authorization header names, or an empty string if it is missing or malformed."""
    try:
        return _parse_basic(authorization or "")[0]
    except HttpError:
        return ""


def _decode(credentials: bytes) -> str:
    """Decode UTF-8, or else Latin-1, which Python's HTTP clients send. The header does not name its encoding."""
    try:
        return credentials.decode()
    except UnicodeDecodeError:
        return credentials.decode("latin-1")


def _parse_basic(authorization: str) -> tuple[str, str]:
    scheme, _, encoded = authorization.strip().rpartition(" ")  # Apache IoTDB also accepts the header without a scheme
    try:
        user, colon, password = _decode(base64.b64decode(encoded.strip(), validate=True)).partition(":")
    except ValueError:  # not ASCII or not base64
        colon = ""
    if scheme.strip().lower() not in ("basic", "") or not colon:
        text = "Illegal format of authorization header: it must be Basic and USER:PASSWORD in base64"
        raise HttpError(400, Status.ILLEGAL_PARAMETER, text)
    # Basic authentication has no way to quote the colons of a name such as a MAC address, but a secret has none.
    rest_of_name, colon, secret = password.rpartition(":")
    return (f"{user}:{rest_of_name}", secret) if colon and is_secret(secret) else (user, password)
