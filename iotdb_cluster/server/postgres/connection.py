"""The life of a PostgreSQL connection: negotiation, login, the session, and the error that ends it."""

from __future__ import annotations

import logging
import secrets
import ssl
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

from iotdb_cluster.cluster.transport.messages import SignalBackend
from iotdb_cluster.common.addresses import client_host, is_loopback
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import POSTGRES_LOGIN_MS_MAX, POSTGRES_STARTUP_BYTES_MAX
from iotdb_cluster.common.postgres.queries import BackendActivity
from iotdb_cluster.common.postgres.zones import fixed_zone_name, session_zone
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.rpc.client_records import PORT_FULL, RefusalReason
from iotdb_cluster.rpc.clients.service import REPLACEABLE_IDLE_S, ClientService
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.port_limits import FILE_LIMIT, RESERVED_CONNECTIONS, LimitLog, SessionLimit
from iotdb_cluster.rpc.transfer_buffers import TransferBuffers
from iotdb_cluster.rpc.zones import is_offset, zone_info
from iotdb_cluster.runtime.tasks import Tasks
from iotdb_cluster.runtime.tls import describe_handshake_failure
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.server.local_zone import machine_zone
from iotdb_cluster.server.postgres import messages
from iotdb_cluster.server.postgres.channel import ClientChannel
from iotdb_cluster.server.postgres.errors import FatalError, SqlState, retryable_timeouts
from iotdb_cluster.server.postgres.interrupts import Interrupts
from iotdb_cluster.server.postgres.protocol import QueryProtocol
from iotdb_cluster.server.postgres.queries import PipelinedIndexes, SessionQueries
from iotdb_cluster.server.postgres.resources import PortResources, SessionResources
from iotdb_cluster.server.postgres.settings import SessionSettings, startup_settings

logger = logging.getLogger(__name__)

MAINTENANCE_DATABASE = "postgres"  # tools connect to it to list the others; it is empty unless it has been created
_KEY = "postgres_max_connections"
_REFUSAL_REASONS: dict[SqlState, RefusalReason] = {
    SqlState.WRONG_PASSWORD: "password",
    SqlState.LOGIN_REFUSED: "tls_required",
    SqlState.TOO_MANY_CONNECTIONS: "limit",
}


def _default_zone() -> str:
    name = machine_zone()
    if is_offset(name):
        offset = zone_info(name).utcoffset(None)
        name = fixed_zone_name(int(offset.total_seconds())) if offset else "UTC"
    return session_zone(name.removeprefix("posix/").removeprefix("right/"))[0]


class PostgresServer:
    """The state that the connections of the port share.

    `allowance` is given the number of open connections, and returns how many the open file limit allows.
    """

    def __init__(self, node: ClusterNode, allowance: Callable[[int], int]) -> None:
        log, buffer_bytes = LimitLog("PostgreSQL"), node.settings.client_buffer_bytes
        self.node = node
        self.zone = _default_zone()
        self.start_ms = time.time_ns() // 1_000_000
        self.limit = SessionLimit(log, _KEY, REPLACEABLE_IDLE_S)
        self.buffers = TransferBuffers(log, node.memory.buffers.add_port("postgres", 4 * buffer_bytes), buffer_bytes)
        self.resources = PortResources(node.memory.buffers, buffer_bytes)
        self.tasks = Tasks(lambda error: logger.error("unexpected failure on the PostgreSQL port", exc_info=error))
        self._allowance = allowance

    def connections_max(self) -> int:
        configured, allowed = self.node.settings.postgres_connections_max, self._allowance(len(self.limit))
        self.limit.key = _KEY if configured <= allowed else FILE_LIMIT
        return min(configured, allowed)


class PostgresConnection:
    """One client of the PostgreSQL port."""

    def __init__(self, server: PostgresServer, channel: ClientChannel) -> None:
        self._server, self._channel, self._node = server, channel, server.node
        self._host = client_host(channel.address)
        self._interrupts = Interrupts(channel.has_input)

    def end(self, reason: str) -> None:
        """End the session, and send the reason to the client."""
        self._interrupts.end(SqlState.SHUTDOWN, f"terminating connection {reason}")

    def evict(self) -> None:
        self.end(f"because the node has reached {self._server.limit.key}")
        self._channel.evict()

    async def serve(self) -> None:
        """Serve the client until either side ends the connection."""
        server = self._server
        try:
            if not server.limit.connect(self, self._host, server.connections_max() + RESERVED_CONNECTIONS):
                self._record_refusal("limit", PORT_FULL)
                self._channel.evict()
                return
            if (login := await self._open_session()) is not None:
                await self._serve_session(*login)
        except CallerError as error:
            logger.debug("closing the PostgreSQL connection of %s: %s", self._channel.address, error.message)
            self._channel.send(messages.error_response(error, "FATAL"))
        except OSError as error:
            logger.debug("lost the PostgreSQL connection of %s: %r", self._channel.address, error)
        finally:
            server.limit.log_out(self, self._host)
            try:
                await self._channel.close()
            finally:
                server.limit.disconnect(self)

    async def _open_session(self) -> tuple[Session, SessionSettings] | None:
        """Negotiate and log in, or record why that failed. Return None after a cancel request."""
        user = ""
        try:
            # A disconnect does not interrupt a login: the delay after a wrong password must not be avoidable.
            async with self._interrupts.step(POSTGRES_LOGIN_MS_MAX, SqlState.CANNOT_CONNECT, "the login has timed out"):
                if (options := await self._negotiate()) is None:
                    return None
                user = options.get("user", "")
                with retryable_timeouts():
                    return await self._log_in(options)
        except CallerError as error:
            reason = _REFUSAL_REASONS.get(error.state) if user and isinstance(error, FatalError) else None
            self._record_refusal(reason or "other", error.message, user)
            raise
        except ssl.SSLError as error:
            self._record_refusal("tls_handshake", describe_handshake_failure(error))
            raise

    def _record_refusal(self, reason: RefusalReason, message: str, user: str = "") -> None:
        if (clients := self._node.clients) is not None:
            clients.client_records.add_refusal("PostgreSQL", self._channel.address, reason, message, user)

    def _clients(self) -> ClientService:
        if (clients := self._node.clients) is None:
            raise FatalError(SqlState.CANNOT_CONNECT, "the node is starting or stopping: try again")
        return clients

    def _client_name(self, session: Session) -> str:
        return f"{session.user} at {self._host}"

    async def _negotiate(self) -> dict[str, str] | None:
        """Return the options of the startup message, or None if the connection only carried a cancel request."""
        channel, tls = self._channel, self._node.settings.credentials.client_tls
        allowed_requests = {messages.TLS_REQUEST, messages.GSS_REQUEST}
        while True:
            body = await channel.read_body(POSTGRES_STARTUP_BYTES_MAX)
            fields = messages.FieldReader(body)
            if (code := fields.uint32()) not in allowed_requests:
                break
            allowed_requests.remove(code)
            if code == messages.TLS_REQUEST and tls is not None:
                await channel.start_tls(tls.server_context)
            else:
                channel.send(b"N")
        if code == messages.CANCEL_REQUEST:
            with suppress(CallerError):  # the protocol has no response, not even for a failure
                self._clients()
                await self._node.coordinator.backends.signal(SignalBackend(fields.uint32(), fields.uint32()))
            return None
        major, minor = divmod(code, 1 << 16)
        if major != 3:
            raise FatalError(SqlState.NOT_SUPPORTED, f"protocol {major}.{minor} is not supported: use 3.0")
        options = messages.read_startup_options(body[4:])
        extensions = [name for name in options if name.startswith("_pq_.")]
        if minor or extensions:
            channel.send(messages.negotiate_version(extensions))
        return options

    async def _log_in(self, options: Mapping[str, str]) -> tuple[Session, SessionSettings]:
        server, session = self._server, await self._authenticate(options.get("user", ""))
        clients, limit = self._clients(), server.connections_max()
        database = options.get("database") or session.user
        await clients.track_call("postgres connect", session, self._select_database(session, database))
        server_values = {
            "default_transaction_read_only": "on" if self._node.settings.postgres_read_only else "off",
            "is_superuser": "on" if session.account.is_administrator else "off",
            "max_connections": str(limit),
            "session_authorization": session.user,
            "ssl": "off" if self._node.settings.credentials.client_tls is None else "on",
            "timezone": server.zone,
        }
        create_settings = partial(SessionSettings, server_values, startup_settings(options))
        settings = await clients.world.workers.run(create_settings, pool=Pool.SHORT)
        if not server.limit.log_in(self, self._client_name(session), limit):
            reason = f"the node has reached {server.limit.key} ({limit}): close unused connections or try again later"
            raise FatalError(SqlState.TOO_MANY_CONNECTIONS, reason)
        return session, settings

    async def _authenticate(self, user: str) -> Session:
        channel, clients = self._channel, self._clients()
        if not user:
            raise FatalError(SqlState.LOGIN_REFUSED, "the startup message has no user name")
        is_local = is_loopback(channel.address.rpartition(":")[0])
        if not (channel.is_encrypted or is_local or self._node.settings.web_plain_passwords):
            raise FatalError(
                SqlState.LOGIN_REFUSED,
                "this port accepts passwords from other machines only over TLS: set rpc_tls_certificate and connect "
                "with sslmode=require (or set web_plain_passwords)",
            )
        channel.send(messages.PASSWORD_REQUEST)
        _, body = await channel.read_message(b"p", POSTGRES_STARTUP_BYTES_MAX)
        try:
            password = messages.read_string(body)
            credential = await self._clients().handler.login(user, password, channel.address, "PostgreSQL")
        except CallerError as error:
            if error.code is not Status.WRONG_LOGIN_PASSWORD:
                raise
            reason = f'password authentication failed for user "{user}": {error.message}'  # tools match the first part
            raise FatalError(SqlState.WRONG_PASSWORD, reason.removesuffix(": Authentication failed.")) from None
        channel.send(messages.AUTHENTICATION_OK)
        session_id = clients.next_id("session")
        return Session(session_id, user, "Z", channel.address, CURRENT_DIALECT, tables=True, credential=credential)

    async def _select_database(self, session: Session, name: str) -> None:
        """Set the session's database. The login has just brought this node's catalog up to date."""
        session.database = name.lower()
        if name == MAINTENANCE_DATABASE:
            return
        try:
            TableAccess(self._node.context, session).database(session.database)
        except CallerError as error:
            if error.code in (Status.NO_PERMISSION, Status.STORAGE_GROUP_NOT_READY):
                raise
            reason = f'database "{name}" does not exist: connect to a table database, or to "postgres" to list them'
            raise FatalError(SqlState.UNKNOWN_DATABASE, reason) from None

    async def _serve_session(self, session: Session, settings: SessionSettings) -> None:
        server, channel, coordinator = self._server, self._channel, self._node.coordinator
        channel.on_lost = lambda: self.end("because the client has disconnected")
        secret, world = secrets.randbits(32), self._clients().world
        activity = BackendActivity(
            session.user, session.database or "", channel.address, world.clock.wall_ms(), channel.cipher
        )
        with (
            session.credential.watch(lambda: self.end(f"because {session.end_reason}")),
            coordinator.backends.register(session.id, activity, secret, self._on_signal) as pid,
        ):
            for name, value in settings.take_reports():
                channel.send(messages.parameter_status(name, value))
            channel.send(messages.backend_key(pid, secret))
            queries = SessionQueries(
                coordinator,
                session,
                activity,
                server.tasks,
                server.start_ms,
                PipelinedIndexes(channel),
                self._node.settings.postgres_read_only,
            )
            resources = SessionResources(server.resources, self._client_name(session), world.workers)
            protocol = QueryProtocol(channel, self._interrupts, queries, settings, resources)
            await protocol.serve(lambda: server.limit.logged_in.touch(self))

    def _on_signal(self, terminates: bool) -> None:
        if terminates:
            self.end("due to administrator command")
        else:
            self._interrupts.cancel()
