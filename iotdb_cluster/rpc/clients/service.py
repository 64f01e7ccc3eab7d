"""The Thrift service for Apache IoTDB clients, which serves the calls of each connection in order."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from iotdb_cluster.common.addresses import client_host, plain_ip
from iotdb_cluster.common.budget_accounts import BudgetAccount, unlimited_account
from iotdb_cluster.common.errors import CallerError, InvariantViolation, Status
from iotdb_cluster.common.limits import (
    CALL_BYTES_MAX,
    CLIENT_OUTPUT_BYTES_MAX,
    CLIENT_STALL_MS_MAX,
    CONNECTIONS_MAX,
    FRAME_BYTES_BEFORE_LOGIN_MAX,
    FRAME_BYTES_MAX,
    FRAME_INLINE_BYTES_MAX,
    MIB,
    PIPELINED_CALLS_MAX,
    RECEIVE_BYTES_MAX,
    RESPONSE_FRAME_BYTES_MAX,
)
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.common.value_masking import without_values
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.rpc.accounts import SessionEnded
from iotdb_cluster.rpc.call_stats import CallStats, MethodStats
from iotdb_cluster.rpc.client_records import ClientRecords, RefusalReason
from iotdb_cluster.rpc.clients.calls import ClientLimits, PortFull
from iotdb_cluster.rpc.clients.cursors import LoginState
from iotdb_cluster.rpc.clients.insert_calls import write
from iotdb_cluster.rpc.clients.methods import (
    IGNORED,
    METHODS,
    NOT_SUPPORTED,
    WITHOUT_STATUS,
    ClientMethod,
    unsupported_result,
)
from iotdb_cluster.rpc.clients.replies import (
    INTERNAL_ERROR,
    NOT_LOGGED_IN,
    PROTOCOL_ERROR,
    UNKNOWN_METHOD,
    exception_reply,
    plain_success,
    reply,
    reply_cost,
    status_of,
    status_reply,
)
from iotdb_cluster.rpc.clients.statement_calls import PYTHON_FETCH_TIMEOUT_MS
from iotdb_cluster.rpc.codec.frames import HEAD_BYTES, FramedConnection, ReceiveBudget
from iotdb_cluster.rpc.codec.idl import call_struct, client
from iotdb_cluster.rpc.codec.structs import decode
from iotdb_cluster.rpc.codec.wire import Buffer, MalformedMessage, MessageHead, MessageKind, Wire, read_head
from iotdb_cluster.rpc.deliveries import Delivery, DeliveryState
from iotdb_cluster.rpc.handler import ClientHandler, ClientRoute, Deferred, InsertKind, Redirect, Session
from iotdb_cluster.rpc.ingest.decoder import HOT_CALLS, InsertDecoder
from iotdb_cluster.rpc.ingest.values import InsertCall
from iotdb_cluster.rpc.port_limits import PROGRESS_BYTES, LimitLog, SessionLimit
from iotdb_cluster.rpc.prepared import NamedStatements, prepared_error
from iotdb_cluster.rpc.published_messages import PublishedMessages
from iotdb_cluster.rpc.rejected_writes import RejectedWrites
from iotdb_cluster.rpc.session_memory import GUARANTEED_BYTES, PortMemory, SessionMemory
from iotdb_cluster.rpc.transfer_buffers import TransferBuffers
from iotdb_cluster.rpc.zones import canonical_zone, is_offset
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.runtime.origins import Origin
from iotdb_cluster.runtime.tasks import cancel_and_wait, completes_within
from iotdb_cluster.runtime.tls import Tls, is_encrypted
from iotdb_cluster.runtime.world import ListeningServer, Pool, World

_log = logging.getLogger(__name__)
CANCEL_BYTES_MAX = 256  # a cancelOperation is never longer
REPLACEABLE_IDLE_S = 300  # on a full port, a new connection may replace one that has been idle for this long
DRAIN_POLL_MS = 1_000


class _Connection(FramedConnection):
    """One client connection, whose frames are queued and served in order by a task. Implements `CallContext`."""

    def __init__(self, service: ClientService) -> None:
        super().__init__(FRAME_BYTES_BEFORE_LOGIN_MAX, CLIENT_OUTPUT_BYTES_MAX, service.budget)
        self._service = service
        self.handler = service.handler
        self.workers = service.world.workers
        self.logins: dict[int, LoginState] = {}
        self.refusal: CallerError | None = None
        self.address = ""
        self.route = ClientRoute(("", 0), ("", 0), Origin.UNKNOWN)
        self._waiting: deque[Buffer] = deque()
        self._waiting_bytes = 0
        self._arrived: asyncio.Future[None] | None = None
        self._task: asyncio.Task[None] | None = None
        self.in_query = False  # the current call is cancelled if the client disconnects
        self.query_id = 0  # the query that the current call works on, or 0
        self._delivery: Delivery | None = None  # of the latest statement's response
        self._ended_logins: list[LoginState] = []  # closed between two calls, because a call may be using their cursors
        self._ended_dialects: dict[int, Dialect] = {}  # by session id, until the next login

    # CallContext methods

    @property
    def limits(self) -> ClientLimits:
        return self._service.limits

    @property
    def is_encrypted(self) -> bool:
        return is_encrypted(self.transport)

    def session(self, session_id: int) -> Session | None:
        return self._service.session(session_id)

    def dialect(self, request: Any) -> Dialect:
        """Return the dialect for reporting a request's errors: its session's, or the one that a login requests."""
        session_id = request.session_id if isinstance(request, InsertCall) else getattr(request, "sessionId", 0)
        login = self.logins.get(session_id)
        if login is None:
            login = next(iter(self.logins.values()), None)
        if login is not None:
            return login.session.dialect
        if self._ended_dialects:
            return self._ended_dialects.get(session_id) or next(iter(self._ended_dialects.values()))
        return self.handler.properties().dialect_for((getattr(request, "configuration", None) or {}).get("version"))

    def sessions(self) -> list[Session]:
        return self._service.sessions()

    def add_login(self, session: Session) -> None:
        limit = self.limits.connections_max
        reserve = self.limits.reserved_connections // 2 if session.account.is_administrator else 0
        owner = f"{session.user} at {client_host(self.address)}"
        if not self._service.session_limit.log_in(self, owner, limit + reserve):
            text = f"the node has reached max_concurrent_client_num ({limit}): close unused sessions or try again later"
            raise PortFull(Status.NO_CONNECTION, text)
        self._ended_dialects.clear()
        guaranteed_bytes = 0 if self.logins else GUARANTEED_BYTES  # once for each connection
        session.prepared = NamedStatements(SessionMemory(self._service.prepared_memory, owner, guaranteed_bytes))
        self.logins[session.id] = LoginState(session)

    def record_refusal(self, reason: RefusalReason, message: str, user: str = "") -> None:
        self._service.client_records.add_refusal("Session API", self.address, reason, message, user)

    def remove_login(self, session: Session) -> None:
        del self.logins[session.id]
        if not self.logins:
            self._service.session_limit.log_out(self, client_host(self.address))

    def now_ms(self) -> int:
        return self._service.world.clock.wall_ms()

    def next_session_id(self) -> int:
        return self._service.next_id("session")

    def next_statement_id(self) -> int:
        return self._service.next_id("statement")

    def next_query_id(self) -> int:
        self.query_id = self._service.next_query_id()
        return self.query_id

    def first_session(self) -> Session | None:
        return next((login.session for login in self.logins.values()), None)

    def bind_query(self, query_id: int) -> None:
        self.query_id = query_id

    def track_delivery(self) -> Delivery:
        self._delivery = Delivery(self._is_in_transit)
        if self.closed:
            self._delivery.mark_broken()
        return self._delivery

    def _is_in_transit(self) -> bool:
        return not self.closed and self._service.world.network.has_unacknowledged_data(self.transport)

    def record_failure(self, session: Session, method: str, error: CallerError, statements: Sequence[str] = ()) -> None:
        self._service.record_failure(session, method, error, statements)

    async def canonical_zone(self, text: str) -> str:
        return await self._service.canonical_zone(text)

    # FramedConnection hooks

    def on_open(self) -> None:
        peer = self.transport.get_extra_info("peername")
        self.address = f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else str(peer or "")
        local = self.transport.get_extra_info("sockname")
        if isinstance(peer, tuple) and isinstance(local, tuple):
            ends = (plain_ip(peer[0]), peer[1]), (plain_ip(local[0]), local[1])
            self.route = ClientRoute(*ends, is_encrypted=self.is_encrypted)
        refusal = self._service.admit(self)
        if refusal:
            self.record_refusal("limit", refusal)
            self.end(refusal)
            return
        self._task = asyncio.get_running_loop().create_task(self._serve_calls(), name=f"client {self.address}")

    def on_violation(self, reason: str) -> None:
        _log.info("closing the connection of client %s: %s", self.address, reason)

    def evict(self) -> None:
        self.closed = True
        self.transport.abort()

    def on_partial_frame(self) -> None:
        self._report_buffers()
        if len(self._partial) >= PROGRESS_BYTES and not self.closed:
            size = int.from_bytes(self._partial[:HEAD_BYTES])
            if self._service.buffers.must_pause(self, size, self.resume):
                self.pause()

    def _report_buffers(self) -> None:
        unsent = self.transport.get_write_buffer_size() if self.stalled else 0
        self._service.buffers.update(self, 0 if self.closed else len(self._partial) + unsent, self.address)

    def frame_received(self, frame: Buffer) -> None:
        self._service.session_limit.logged_in.touch(self)
        if self._delivery is not None:  # now, because the connection may end before this call is served
            self._delivery.mark_received()
            if self._delivery.state is DeliveryState.RECEIVED:
                self._delivery = None
        if self.query_id and len(frame) <= CANCEL_BYTES_MAX:
            self._apply_cancellation(frame)
        self._waiting.append(frame)
        self._waiting_bytes += len(frame)
        if len(frame) >= PROGRESS_BYTES and not self.closed:
            self._service.buffers.add_request(self, len(frame))
        if len(self._waiting) >= PIPELINED_CALLS_MAX or self._waiting_bytes >= MIB:
            self.pause()
        self._wake()

    def on_close(self, error: Exception | None) -> None:
        if self._delivery is not None and error is not None and not self._delivery.is_idle:
            self._delivery.mark_broken()
        elif self._delivery is not None:
            self._delivery.mark_closed(self._service.world.clock.monotonic_ms())
        self._waiting.clear()
        self._report_buffers()
        self._wake()
        if self._task is not None and self.in_query:
            self._task.cancel()  # its result is no longer needed; writes are completed
        elif self.query_id:
            self.handler.cancel(self.query_id)

    def _apply_cancellation(self, frame: Buffer) -> None:
        """Apply the frame immediately if it is a cancelOperation. Its response still follows the cancelled query's.

        A client that still waits for the first rows does not know the query's id: 0 means the running query.
        """
        try:
            wire, message = read_head(frame, HEAD_BYTES)
            if message.name != "cancelOperation":
                return
            request = decode(wire, call_struct(message.name, "args"), frame, message.body).req
        except MalformedMessage:
            return  # the error is reported when the call is served
        if request.sessionId in self.logins and request.queryId in (0, self.query_id):
            self.handler.cancel(self.query_id)

    def end_dropped_sessions(self) -> None:
        for login in [login for login in self.logins.values() if login.session.has_ended]:
            self.remove_login(login.session)
            self._ended_logins.append(login)
            self._ended_dialects[login.session.id] = login.session.dialect
            self.refusal = SessionEnded(login.session.end_reason)
            for query_id in (self.query_id, *login.cursors):
                self.handler.cancel(query_id)
            self._wake()

    async def close_logins(self) -> None:
        self._ended_logins += self.logins.values()
        self.logins.clear()
        await self._close_ended_logins()

    async def _close_ended_logins(self) -> None:
        while self._ended_logins:
            try:
                await self._ended_logins.pop().close()
            except Exception as error:
                self._service.report_unexpected(error, "releasing a session")

    def _wake(self) -> None:
        if self._arrived is not None and not self._arrived.done():
            self._arrived.set_result(None)

    async def _serve_calls(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while not self.closed:
                if self._ended_logins:
                    await self._close_ended_logins()
                    continue
                if not self._waiting:
                    self._arrived = loop.create_future()
                    await self._arrived
                    continue
                frame = self._waiting.popleft()
                size = len(frame)
                self._waiting_bytes -= size
                if not self._waiting and not self._reading:
                    self.resume()
                response = await self._service.respond(self, frame)
                del frame
                if size >= PROGRESS_BYTES:
                    self._service.buffers.end_request(self, size)
                self.send(response)
                if self._delivery is not None:
                    self._report_sent(self._delivery)
                if self._writable is not None:
                    await self._drain_or_close()
        except MalformedMessage as error:
            self.end(str(error))
        except Exception as error:
            self._service.report_unexpected(error, "responding to a client")
        finally:
            self._service.buffers.forget(self)
            await self._service.on_disconnect(self)

    def _report_sent(self, delivery: Delivery) -> None:
        if not self.transport.is_closing():
            delivery.mark_sent()
            if self._waiting:  # the next call has already arrived, and may replace this delivery
                delivery.mark_received()

    async def _drain_or_close(self) -> None:
        """Wait for the client to read its responses, and close the connection if it stalls."""
        try:
            async with asyncio.timeout(CLIENT_STALL_MS_MAX / 1000):
                while self.stalled:
                    self._report_buffers()
                    await completes_within(self.drain(), DRAIN_POLL_MS)
                self._report_buffers()
        except TimeoutError:
            self.end(f"the client has not read its responses for {CLIENT_STALL_MS_MAX} ms")

    async def stop(self) -> None:
        """Close the connection, and cancel its current call and wait for its end."""
        if self._delivery is not None:  # a client that has a result does not resend because this node stops
            self._delivery.mark_received()
        if not self.closed:
            self.transport.abort()
        if self._task is not None:
            await cancel_and_wait(self._task)


class ClientService:
    """Serves Apache IoTDB's Thrift clients on one port.

    `on_fault` is called with an `InvariantViolation` that a call raises, and may stop the node. The call fails
    with code 500, as after any other unexpected exception.
    """

    def __init__(
        self,
        world: World,
        handler: ClientHandler,
        on_fault: Callable[[Exception], None],
        connections_max: int = CONNECTIONS_MAX,
        frame_bytes_max: int = FRAME_BYTES_MAX,
        first_query_id: int = 0,
        on_failure: Callable[[Session, str, CallerError], None] = lambda *_: None,
        buffer_bytes: int = RECEIVE_BYTES_MAX,
        memory: BudgetAccount | None = None,
        id_offset: int = 0,
    ) -> None:
        """Create the service. `on_failure(session, method, error)` is called when a call fails with CallerError.

        Its buffers draw on `memory`. Session, statement and query ids count up from `id_offset`.
        """
        self.limits = ClientLimits(connections_max, frame_bytes_max)
        self._first_query_id = first_query_id
        self._id_offset = id_offset
        self.world = world
        self.handler = handler
        self.budget = ReceiveBudget()
        log = LimitLog("client")
        self.session_limit = SessionLimit(log, "max_concurrent_client_num", REPLACEABLE_IDLE_S)
        memory = memory or unlimited_account()
        statements = memory.add_child("thrift_statements", lambda: buffer_bytes, lambda: 0)
        self.prepared_memory = PortMemory(statements, "prepared statements", "close some", prepared_error)
        account = memory.add_port("thrift", max(RECEIVE_BYTES_MAX, buffer_bytes))
        self.buffers = TransferBuffers(log, account, buffer_bytes)
        self.call_stats = CallStats((*HOT_CALLS, *METHODS))
        self.rejected_writes = RejectedWrites(world.clock.wall_ms)
        self.client_records = ClientRecords(world.clock.wall_ms)
        self.published = PublishedMessages(world.clock.wall_ms)
        self._past_traffic = (0, 0)  # bytes received and sent on closed connections
        self._on_fault = on_fault
        self._on_failure = on_failure
        self._connections: dict[_Connection, None] = {}
        self._decoder = InsertDecoder()
        self._ids: dict[str, int] = {}
        self._zones: dict[str, str] = {}
        self._server: ListeningServer | None = None

    async def start(self, host: str, port: int, tls: Tls | None = None) -> int:
        """Start listening and return the bound port. Raises OSError. TLS is optional unless `limits.tls_only`."""
        client()  # reads its IDL file now, not at the first call
        self._server = await self.world.network.listen(host, port, lambda: _Connection(self), tls)
        return self._server.port

    async def close(self) -> None:
        """Stop listening, close all connections with their sessions, and cancel running calls."""
        if self._server is not None:
            await self._server.close()
            self._server = None
        for connection in list(self._connections):
            await connection.stop()

    @property
    def connections(self) -> int:
        """The number of connected clients."""
        return len(self._connections)

    def end_dropped_sessions(self) -> None:
        """End the sessions and queries of invalid credentials. Their connections stay open to report the reason."""
        for connection in self._connections:
            connection.end_dropped_sessions()

    def traffic(self) -> tuple[int, int]:
        """Return the total bytes received from clients and sent to them."""
        received, sent = self._past_traffic
        for connection in self._connections:
            received, sent = received + connection.received_bytes, sent + connection.sent_bytes
        return received, sent

    async def track_call[T](self, method: str, session: Session, work: Awaitable[T]) -> T:
        """Await a call that arrived on another port, and record its duration and errors under `method`.

        The name must not be chosen by a client, because each name gets its own statistics.
        """
        clock, stats = self.world.clock, self.call_stats.by_method.get(method)
        if stats is None:
            stats = self.call_stats.by_method[method] = MethodStats()
        began_ms = clock.monotonic_ms()
        is_deferred = False
        try:
            return await work
        except Deferred:
            is_deferred = True  # it is counted when it runs
            raise
        except CallerError as error:
            stats.record_failure(error.code)
            self._on_failure(session, method, error)
            error.drop_tracebacks()
            raise
        except Exception:
            stats.record_failure(Status.INTERNAL_SERVER_ERROR)
            raise
        finally:
            if not is_deferred:
                stats.add(clock.monotonic_ms() - began_ms)

    # called by connections

    def admit(self, connection: _Connection) -> str:
        """Register a new connection. Return the reason for refusing it, or an empty string."""
        if self.world.network.uses_reserved_descriptor(connection.transport):
            return "the process is close to its open file limit: raise it (ulimit -n)"
        capacity = self.limits.connections_max + self.limits.reserved_connections
        if not self.session_limit.connect(connection, client_host(connection.address), capacity):
            return f"the limit of {self.limits.connections_max} client connections is reached"
        self._connections[connection] = None
        return ""

    async def on_disconnect(self, connection: _Connection) -> None:
        """Close the sessions of a connection that has ended."""
        self.session_limit.disconnect(connection)
        if connection in self._connections:
            del self._connections[connection]
            received, sent = self._past_traffic
            self._past_traffic = received + connection.received_bytes, sent + connection.sent_bytes
        if not connection.closed:
            connection.transport.close()
        await connection.close_logins()

    def session(self, session_id: int) -> Session | None:
        """Return the open session with this id, whichever connection opened it."""
        logins = (connection.logins.get(session_id) for connection in self._connections)
        return next((login.session for login in logins if login is not None), None)

    def sessions(self) -> list[Session]:
        """Return all open sessions."""
        return [login.session for connection in self._connections for login in connection.logins.values()]

    def idle_times(self) -> list[tuple[Session, float]]:
        """Return each open session with the seconds since the last call on its connection."""
        logged_in = self.session_limit.logged_in
        return [
            (login.session, logged_in.connection_idle_s(connection))
            for connection in self._connections
            if connection in logged_in
            for login in connection.logins.values()
        ]

    def next_id(self, kind: str) -> int:
        """Return the next id of this kind."""
        self._ids[kind] = self._ids.get(kind, self._id_offset) + 1
        return self._ids[kind]

    def next_query_id(self) -> int:
        """Return a query id that is unique in the cluster."""
        return self._first_query_id + self.next_id("query")

    async def canonical_zone(self, text: str) -> str:
        if is_offset(text):
            return canonical_zone(text)
        zone = self._zones.get(text)
        if zone is None:  # a region's first use reads a file
            zone = self._zones[text] = await self.world.workers.run(canonical_zone, text, pool=Pool.SHORT)
        return zone

    async def respond(self, connection: _Connection, frame: Buffer) -> bytes:
        """Serve the call in a frame and return the encoded reply. Raises MalformedMessage if it is not a call."""
        wire, message = read_head(frame, HEAD_BYTES)
        if message.kind not in (MessageKind.CALL, MessageKind.ONEWAY):
            raise MalformedMessage(f"unexpected message kind {message.kind} from a client")
        clock, stats = self.world.clock, self.call_stats.of(message.name)
        began_ms = clock.monotonic_ms()
        try:
            if message.name in HOT_CALLS:
                return await self._insert(connection, wire, message, frame)
            method = METHODS.get(message.name)
            if method is not None:
                return await self._call(connection, method, wire, message, frame)
            if message.name in IGNORED:
                return status_reply(wire, message)
            if message.name in NOT_SUPPORTED:
                refusal = CallerError(Status.UNSUPPORTED_OPERATION, f"{message.name} is not supported by this server")
                return reply(
                    wire, message, unsupported_result(message.name, status_of(refusal, connection.dialect(None)))
                )
            return exception_reply(wire, message, UNKNOWN_METHOD, f"Invalid method name: '{message.name}'")
        except MalformedMessage as error:
            stats.record_failure(Status.ILLEGAL_PARAMETER)
            return exception_reply(wire, message, PROTOCOL_ERROR, f"{message.name}: {error}")
        finally:
            stats.add(clock.monotonic_ms() - began_ms)

    async def _call(
        self, connection: _Connection, method: ClientMethod, wire: Wire, message: MessageHead, frame: Buffer
    ) -> bytes:
        if len(frame) > CALL_BYTES_MAX:
            raise MalformedMessage(
                f"a call of {len(frame)} bytes exceeds the limit of {CALL_BYTES_MAX} (inserts may be longer)"
            )
        is_named_form = method.named_template_form and connection.dialect(None).named_templates
        args_type = call_struct(method.named_template_form if is_named_form else message.name, "args")
        cost = len(frame) / FRAME_INLINE_BYTES_MAX
        arguments = await run_by_cost(self.world.workers, cost, decode, wire, args_type, frame, message.body)
        request = getattr(arguments, "req", arguments)
        connection.in_query = method.is_query
        try:
            response = await method.run(connection, request)
            if response is plain_success():
                return status_reply(wire, message, text=None)
            if response is None or isinstance(response, Redirect):  # a successful insert of strings
                return status_reply(wire, message, response)
        except CallerError as error:
            statements = getattr(request, "statements", None) or [getattr(request, "statement", None) or ""]
            self.record_failure(connection.first_session(), message.name, error, statements)
            return _failure_reply(wire, message, method, request, status_of(error, connection.dialect(request)))
        except Exception as error:
            self.call_stats.of(message.name).record_failure(Status.INTERNAL_SERVER_ERROR)
            statement = without_passwords(getattr(request, "statement", None) or "")
            operation = method.operation.format(without_values(statement, None))
            text = self.report_unexpected(error, operation)
            failure = CallerError(Status.INTERNAL_SERVER_ERROR, text)
            if message.name in WITHOUT_STATUS:
                return exception_reply(wire, message, INTERNAL_ERROR, text)
            return _failure_reply(wire, message, method, request, status_of(failure, connection.dialect(request)))
        finally:
            connection.in_query, connection.query_id = False, 0
        if message.name == "openSession" and connection.logins:
            connection.frame_bytes_max = self.limits.frame_bytes_max
        encoded = await run_by_cost(self.world.workers, reply_cost(response), reply, wire, message, response)
        if len(encoded) <= RESPONSE_FRAME_BYTES_MAX:
            return encoded
        query_id = getattr(response, "queryId", None) or getattr(request, "queryId", None)
        if query_id is not None:
            for login in connection.logins.values():
                await login.close_query(query_id)
        text = (
            f"the response of {len(encoded):,} bytes exceeds the client limit of {RESPONSE_FRAME_BYTES_MAX:,}: "
            "select fewer columns"
        )
        failure = CallerError(Status.QUERY_PROCESS_ERROR, text)
        self.call_stats.of(message.name).record_failure(failure.code)
        return _failure_reply(wire, message, method, request, status_of(failure, connection.dialect(request)))

    async def _insert(self, connection: _Connection, wire: Wire, message: MessageHead, frame: Buffer) -> bytes:
        if not connection.logins:  # checked first, so that a client cannot fill the decoder's cache without a login
            refusal = connection.refusal or CallerError(Status.NOT_LOGIN, NOT_LOGGED_IN)
            self.call_stats.of(message.name).record_failure(refusal.code)
            return reply(wire, message, status_of(refusal, connection.dialect(None)))
        cost, read = len(frame) / FRAME_INLINE_BYTES_MAX, self._decoder.decode
        insert = await run_by_cost(self.world.workers, cost, read, wire, message.name, frame, message.body)
        try:
            if insert.deferred_work is not None:
                await self.world.workers.run(insert.deferred_work, pool=Pool.SHORT)
            response = await write(connection, insert)
        except CallerError as error:
            self.record_failure(connection.first_session(), message.name, error)
            response = status_of(error, connection.dialect(insert))
        except Exception as error:
            self.call_stats.of(message.name).record_failure(Status.INTERNAL_SERVER_ERROR)
            operation = _OPERATIONS[insert.kind]
            failure = CallerError(Status.INTERNAL_SERVER_ERROR, self.report_unexpected(error, operation))
            response = status_of(failure, connection.dialect(insert))
        if response is None or isinstance(response, Redirect):
            with_part = insert.kind is InsertKind.RECORDS_OF_ONE_DEVICE
            return status_reply(wire, message, response, with_part=with_part)
        return reply(wire, message, response)

    def record_failure(
        self, session: Session | None, method: str, error: CallerError, statements: Sequence[str] = ()
    ) -> None:
        """Count a failed call, and pass it to `on_failure` if the client has a session."""
        error.drop_tracebacks()
        self.call_stats.of(method).record_failure(error.code)
        if method.startswith("insert"):
            self.rejected_writes.add("Session API", session, error)
        self.rejected_writes.add_statements(statements, session, error)
        if session is not None:
            self._on_failure(session, method, error)

    def report_unexpected(self, error: Exception, operation: str) -> str:
        """Log an exception that is not the caller's fault, and return the message for the client."""
        _log.error("unexpected failure while %s", operation, exc_info=error)
        if isinstance(error, InvariantViolation):
            self._on_fault(error)
        return f"[INTERNAL_SERVER_ERROR] Exception occurred while {operation}. {type(error).__name__}: {error}"


def _failure_reply(wire: Wire, message: MessageHead, method: ClientMethod, request: Any, failure: Any) -> bytes:
    """Encode the reply to a call that failed with this TSStatus.

    The Apache Python client ignores the status of a fetch and would treat its rows as complete, so it gets an
    exception.
    """
    if message.name == "fetchResults" and request.timeout == PYTHON_FETCH_TIMEOUT_MS:
        return exception_reply(wire, message, INTERNAL_ERROR, failure.message)
    return reply(wire, message, method.wrap_failure(failure))


_OPERATIONS = {
    InsertKind.RECORD: "inserting a record",
    InsertKind.RECORDS: "inserting records",
    InsertKind.RECORDS_OF_ONE_DEVICE: "inserting records of one device",
    InsertKind.TABLET: "inserting tablet",
    InsertKind.TABLETS: "inserting tablets",
}
