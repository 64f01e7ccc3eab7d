"""The session and schema methods of the client service, and helpers shared by all methods.

Each method is a function that takes a validated request and returns a result struct or raises `CallerError`. `methods`
maps the Thrift names to these functions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import SESSIONS_PER_CONNECTION_MAX
from iotdb_cluster.common.load_sessions import LOAD_CHARS_MAX, LOAD_KEY, NOTE_KEY, STATE_KEY
from iotdb_cluster.common.warning_text import with_warnings
from iotdb_cluster.dialects import CURRENT_DIALECT, Dialect
from iotdb_cluster.rpc.client_records import RefusalReason, login_refusal_reason
from iotdb_cluster.rpc.clients.cursors import LoginState
from iotdb_cluster.rpc.clients.replies import EXECUTED, NOT_LOGGED_IN, status, unambiguous_error
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.rpc.deliveries import Delivery
from iotdb_cluster.rpc.handler import ClientHandler, ClientRoute, Completion, SeriesRequest, Session
from iotdb_cluster.rpc.port_limits import RESERVED_CONNECTIONS
from iotdb_cluster.runtime.tasks import resumed
from iotdb_cluster.runtime.turns import paced
from iotdb_cluster.runtime.world import Workers

PROTOCOL_V3 = 2
ADMINISTRATOR = "root"
TIMED_OUT = "Current query is time out, please check your statement or modify timeout parameter."


@dataclass(slots=True)
class ClientLimits:
    """Limits that may change while the service runs."""

    connections_max: int
    frame_bytes_max: int
    tls_only: bool = False

    @property
    def reserved_connections(self) -> int:
        """The number of connections allowed beyond the limit for logins. The administrator may keep half of them."""
        return min(self.connections_max // 4, RESERVED_CONNECTIONS)


class PortFull(CallerError):
    """The port has no room for another session."""


class CallContext(Protocol):
    """The interface through which a method accesses its connection and the service."""

    @property
    def handler(self) -> ClientHandler: ...

    @property
    def logins(self) -> dict[int, LoginState]: ...

    refusal: CallerError | None
    """Why the connection's last `openSession` failed, or why its session has ended."""

    def session(self, session_id: int) -> Session | None:
        """Return the session with this id, whichever connection opened it."""
        ...

    def sessions(self) -> list[Session]:
        """Return the sessions of all connections."""
        ...

    def dialect(self, request: Any) -> Dialect:
        """Return the dialect of the client that sent the request."""
        ...

    def add_login(self, session: Session) -> None:
        """Register a session on this connection. Raises PortFull."""
        ...

    def record_refusal(self, reason: RefusalReason, message: str, user: str = "") -> None:
        """List this connection's client as refused."""
        ...

    def remove_login(self, session: Session) -> None: ...

    def now_ms(self) -> int: ...

    @property
    def address(self) -> str: ...

    @property
    def route(self) -> ClientRoute: ...

    @property
    def is_encrypted(self) -> bool: ...

    @property
    def limits(self) -> ClientLimits: ...

    @property
    def workers(self) -> Workers: ...

    def next_session_id(self) -> int: ...
    def next_statement_id(self) -> int: ...
    def next_query_id(self) -> int:
        """Allocate a query id and bind the current call to it."""
        ...

    def track_delivery(self) -> Delivery:
        """Return an object that follows the progress of the current call's response."""
        ...

    def bind_query(self, query_id: int) -> None:
        """Bind the current call to a query, so that cancelling the query ends the call."""
        ...

    def record_failure(self, session: Session, method: str, error: CallerError, statements: Sequence[str] = ()) -> None:
        """Record an error in the metrics and the audit log. A method calls this if it returns an error as a status."""
        ...

    async def canonical_zone(self, text: str) -> str:
        """Return the canonical name of a time zone. Raises ValueError if there is no such zone."""
        ...


def login_of(caller: CallContext, session_id: int) -> LoginState:
    """Return the state of a session. It must belong to this connection, because session ids are easy to guess.

    Some clients ignore the response to `openSession`, so the next call repeats its error.
    """
    login = caller.logins.get(session_id)
    if login is None and len(caller.logins) == 1:
        (only,) = caller.logins.values()
        login = only if only.session.dialect.swaps_session_id else None
    if login is None:
        raise caller.refusal or CallerError(Status.NOT_LOGIN, NOT_LOGGED_IN)
    login.session.require_open()
    return login


def success_status(result: Completion | None = None) -> Any:
    if result is None:
        return status(Status.SUCCESS, EXECUTED)
    sentences = result.summary, "" if result.message == EXECUTED else result.message, result.undo
    message = " ".join(filter(None, sentences)) or result.message
    return status(Status.SUCCESS, with_warnings(message, result.warnings))


async def with_query_timeout[T](timeout_ms: int, call: Coroutine[Any, Any, T]) -> T:
    """Await a call, and raise the client's query timeout error if it takes too long.

    The timer starts when the call first waits, so a call that completes at once needs none.
    """
    try:
        try:
            awaited = call.send(None)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]
        async with asyncio.timeout(timeout_ms / 1000):
            return await resumed(call, awaited)
    except TimeoutError:
        raise CallerError(Status.TIME_OUT, TIMED_OUT) from None


def timeout_ms_of(caller: CallContext, requested_ms: int | None) -> int:
    """Return the timeout that the client requested, or the node's default."""
    return requested_ms if requested_ms is not None and requested_ms > 0 else caller.handler.query_timeout_ms()


# --- sessions ---------------------------------------------------------------------------------------------------------


async def open_session(caller: CallContext, req: Any) -> Any:
    caller.refusal = None
    try:
        session = await _create_session(caller, req)
    except CallerError as error:
        caller.refusal = error
        caller.record_refusal(_refusal_reason(caller, error), error.message, req.username or "")
        raise
    configuration = None
    if session.dialect.ts_blocks:
        configuration = {"timestamp_precision": caller.handler.properties().timestamp_precision}
        if session.load:
            state, note = await caller.handler.describe_load(session)
            configuration |= {STATE_KEY: state.value, NOTE_KEY: note}
    return client().TSOpenSessionResp(
        status(Status.SUCCESS, "Login successfully"), PROTOCOL_V3, session.id, configuration
    )


def _lacks_tls(caller: CallContext) -> bool:
    return caller.limits.tls_only and not caller.is_encrypted


def _refusal_reason(caller: CallContext, error: CallerError) -> RefusalReason:
    if _lacks_tls(caller):
        return "tls_required"
    return "limit" if isinstance(error, PortFull) else login_refusal_reason(error)


async def _create_session(caller: CallContext, req: Any) -> Session:
    """Authenticate the client, negotiate its dialect and register a new session."""
    if _lacks_tls(caller):
        raise CallerError(Status.NOT_LOGIN, "This server accepts passwords only over TLS: connect with TLS (--ca FILE)")
    credential = await caller.handler.login(req.username or "", req.password or "", caller.address, "Session API")
    configuration = req.configuration or {}
    dialect = caller.handler.properties().dialect_for(configuration.get("version"))
    if req.client_protocol != PROTOCOL_V3:
        version = dialect.server_version
        raise CallerError(Status.INCOMPATIBLE_VERSION, f"The version is incompatible, please upgrade to {version}")
    try:
        zone = await caller.canonical_zone(req.zoneId)
    except ValueError as error:
        raise CallerError(Status.GENERATE_TIME_ZONE_ERROR, f"Cannot open a session: {error}") from None
    if len(caller.logins) >= SESSIONS_PER_CONNECTION_MAX:
        raise CallerError(
            Status.QUERY_NOT_ALLOWED, f"too many sessions: a connection can have at most {SESSIONS_PER_CONNECTION_MAX}"
        )
    model = configuration.get("sql_dialect", "tree").lower()
    if model not in ("tree", "table"):
        raise CallerError(Status.UNSUPPORTED_SQL_DIALECT, f"sql_dialect={model} is not supported: use tree or table")
    session = Session(caller.next_session_id(), req.username, zone, caller.address, dialect, caller.now_ms())
    session.credential = credential
    session.route = None if configuration.get("follows_addresses") == "false" else caller.route
    session.sent_version = bool(configuration.get("version"))
    session.database = configuration.get("db", "").lower() or None
    session.load = configuration.get(LOAD_KEY, "")[:LOAD_CHARS_MAX]
    if model == "table":
        session.tables, session.dialect, session.sent_version = True, CURRENT_DIALECT, True
    session.require_open()
    caller.add_login(session)
    return session


async def close_session(caller: CallContext, req: Any) -> Any:
    login = login_of(caller, req.sessionId)
    caller.remove_login(login.session)
    await login.close()
    return status(Status.SUCCESS)


async def get_time_zone(caller: CallContext, args: Any) -> Any:
    session = caller.session(args.sessionId)
    zone = "Unknown time zone" if session is None else session.zone
    return client().TSGetTimeZoneResp(status(Status.SUCCESS), zone)


async def set_time_zone(caller: CallContext, req: Any) -> Any:
    session = login_of(caller, req.sessionId).session
    try:
        session.zone = await caller.canonical_zone(req.timeZone)
    except ValueError as error:
        text = f"[SET_TIME_ZONE_ERROR] Exception occurred while setting time zone. {error}"
        raise CallerError(Status.SET_TIME_ZONE_ERROR, text) from None
    return success_status()


async def get_properties(caller: CallContext, _: Any) -> Any:
    properties, dialect = caller.handler.properties(), caller.dialect(None)
    response_type = client().ServerPropertiesOf1_2 if dialect.build_info else client().ServerProperties
    response = response_type(
        version=dialect.server_version,
        supportedTimeAggregationOperations=list(properties.aggregations),
        timestampPrecision=properties.timestamp_precision,
        maxConcurrentClientNum=caller.limits.connections_max,
        thriftMaxFrameSize=caller.limits.frame_bytes_max,
        isReadOnly=properties.read_only,
    )
    if dialect.needs_watermark:
        response.watermarkSecretKey, response.watermarkBitString = "none", "0"
        response.watermarkParamMarkRate = response.watermarkParamMaxRightBit = 1
    if dialect.build_info:
        response.buildInfo, response.logo = dialect.build_info, ""
    return response


async def fetch_connections(caller: CallContext, _: Any) -> Any:
    """List this node's sessions: all of them for the administrator, and the user's own for anyone else."""
    users = {login.session.user for login in caller.logins.values()}
    visible = [session for session in caller.sessions() if session.user in users or ADMINISTRATOR in users]
    idl = client()
    return idl.TSConnectionInfoResp(
        [idl.TSConnectionInfo(session.user, session.opened_ms, session.client, 0) for session in visible]
    )


async def get_backup_configuration(_: CallContext, __: Any) -> Any:
    return client().TSBackupConfigurationResp(status(Status.SUCCESS))


async def request_statement_id(caller: CallContext, _: Any) -> Any:
    return caller.next_statement_id()


# --- schema -----------------------------------------------------------------------------------------------------------


async def set_storage_group(caller: CallContext, args: Any) -> Any:
    await caller.handler.set_storage_group(login_of(caller, args.sessionId).session, args.storageGroup)
    return success_status()


async def delete_storage_groups(caller: CallContext, args: Any) -> Any:
    await caller.handler.delete_storage_groups(login_of(caller, args.sessionId).session, args.storageGroup)
    return success_status()


async def delete_timeseries(caller: CallContext, args: Any) -> Any:
    await caller.handler.delete_timeseries(login_of(caller, args.sessionId).session, args.path)
    return success_status()


async def delete_data(caller: CallContext, req: Any) -> Any:
    session = login_of(caller, req.sessionId).session
    try:
        await caller.handler.delete_data(session, req.paths, req.startTime, req.endTime)
    except CallerError as error:
        raise unambiguous_error(error, session) from None
    return success_status()


async def create_timeseries(caller: CallContext, req: Any) -> Any:
    session = login_of(caller, req.sessionId).session
    spec = SeriesRequest(
        req.path,
        req.dataType,
        req.encoding,
        req.compressor,
        req.props,
        req.tags,
        req.attributes,
        req.measurementAlias,
    )
    return success_status(await caller.handler.create_timeseries(session, [spec], multi=False))


def require_equal_lengths(call_name: str, *lists: Sequence[Any] | None) -> None:
    lengths = [len(values) for values in lists if values is not None]
    if len(set(lengths)) > 1:
        raise CallerError(
            Status.ILLEGAL_PARAMETER,
            f"the lists of {call_name} differ in length: {', '.join(map(str, lengths))} entries",
        )


SERIES_PER_TURN = 2_000  # series that one call converts before it yields to other tasks


async def create_multi_timeseries(caller: CallContext, req: Any) -> Any:
    session = login_of(caller, req.sessionId).session
    optional = (req.propsList, req.tagsList, req.attributesList, req.measurementAliasList)
    require_equal_lengths("createMultiTimeseries", req.paths, req.dataTypes, req.encodings, req.compressors, *optional)
    if not req.paths:
        raise CallerError(Status.QUERY_PROCESS_ERROR, "createMultiTimeseries requires at least one series")
    specs = []
    async for i, path in paced(enumerate(req.paths), SERIES_PER_TURN):
        props, tags, attributes, alias = (None if values is None else values[i] for values in optional)
        codes = (req.dataTypes[i], req.encodings[i], req.compressors[i])
        specs.append(SeriesRequest(path, *codes, props, tags, attributes, alias))
    return success_status(await caller.handler.create_timeseries(session, specs, multi=True))


async def create_aligned_timeseries(caller: CallContext, req: Any) -> Any:
    """Create the aligned series of one device atomically."""
    session = login_of(caller, req.sessionId).session
    optional = (req.tagsList, req.attributesList, req.measurementAlias)
    require_equal_lengths(
        "createAlignedTimeseries", req.measurements, req.dataTypes, req.encodings, req.compressors, *optional
    )
    if not req.measurements:
        raise CallerError(Status.QUERY_PROCESS_ERROR, "createAlignedTimeseries requires at least one series")
    if len(set(req.measurements)) < len(req.measurements):
        text = "Measurement under an aligned device is not allowed to have the same measurement name"
        raise CallerError(Status.QUERY_PROCESS_ERROR, text)
    specs = []
    for i, name in enumerate(req.measurements):
        tags, attributes, alias = (None if values is None else values[i] for values in optional)
        codes = (req.dataTypes[i], req.encodings[i], req.compressors[i])
        specs.append(SeriesRequest(req.prefixPath, *codes, None, tags, attributes, alias, True, name))
    return success_status(await caller.handler.create_timeseries(session, specs, multi=False))
