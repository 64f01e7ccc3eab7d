"""One MQTT connection. A message is acknowledged only when it is stored, kept for a replay or rejected for good.

For any other outcome the connection is closed, because that is what makes a client send the message again.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import cast

from iotdb_cluster.common.addresses import client_host, format_host_ports
from iotdb_cluster.common.errors import CallerError, CreationDenied, Status
from iotdb_cluster.common.limits import (
    CLIENT_OUTPUT_BYTES_MAX,
    CLIENT_STALL_MS_MAX,
    KIB,
    MQTT_CONNECT_MS_MAX,
    MQTT_MESSAGES_OPEN_MAX,
)
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.rpc.client_records import PORT_FULL, RefusalReason
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.mqtt_clients import Resumption
from iotdb_cluster.rpc.port_limits import SMALL_REQUEST_BYTES
from iotdb_cluster.runtime.tls import is_encrypted
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.server.mqtt import packets
from iotdb_cluster.server.mqtt.copies import AcknowledgedMessages
from iotdb_cluster.server.mqtt.ingest import Errors
from iotdb_cluster.server.mqtt.keeping import QuotaExceeded
from iotdb_cluster.server.mqtt.pacing import Pace
from iotdb_cluster.server.mqtt.packets import Packet, PacketType, ProtocolError, Publish, Reason, Version
from iotdb_cluster.server.mqtt.pings import EarlyPings
from iotdb_cluster.server.mqtt.receipts import SavedReceipts
from iotdb_cluster.server.mqtt.replays import ReplayPeriod
from iotdb_cluster.server.mqtt.server import MqttServer
from iotdb_cluster.server.mqtt.sessions import MqttSessionState

logger = logging.getLogger(__name__)

HEADER_BYTES_MAX = 128 * KIB  # size of a packet without its payload: topic, properties or CONNECT fields
SMALL_WRITE_MESSAGES = 10
FINISH_QUIET_S = 0.1  # for what a client has sent to arrive, when the node stops
_LOGIN_REFUSALS = {Status.WRONG_LOGIN_PASSWORD: Reason.BAD_CREDENTIALS, Status.NO_PERMISSION: Reason.NOT_AUTHORIZED}
_REFUSAL_REASONS: dict[Reason, RefusalReason] = {
    Reason.BAD_CREDENTIALS: "password",
    Reason.NOT_AUTHORIZED: "tls_required",
}


class _PortFullError(ProtocolError):
    """The port has no room for another client."""


@dataclass(slots=True)
class _Client:
    """A client that has logged in."""

    id: str
    session: Session
    state: MqttSessionState[MqttConnection]
    keep_alive_s: int
    expiry_s: int
    is_bridge: bool
    replay_period: ReplayPeriod | None  # of a bridge, until it is over
    receipts: SavedReceipts | None  # of a persistent session

    def outcome_of(self, message: Publish) -> Reason | None:
        """Return the outcome of the earlier copy of a QoS 2 message, or None if the message is new."""
        reason = self.state.unreleased.outcome_of(message)
        return self.receipts.outcome_of(message) if reason is None and self.receipts is not None else reason


class MqttConnection(asyncio.Protocol):
    """An MQTT client's connection. One task handles its buffered packets in order, even after the socket closes."""

    def __init__(self, server: MqttServer[MqttConnection]) -> None:
        self._server = server
        self._body_bytes_max = server.message_bytes_max + HEADER_BYTES_MAX
        self._buffer = bytearray()
        self._received_bytes = 0
        self._pings = EarlyPings()
        self._acknowledged = AcknowledgedMessages()
        self._pace = Pace(server.ticks)
        self._backlog_bytes = 0  # this connection's share of the server's backlog
        self._loop = asyncio.get_running_loop()
        self._waiter: asyncio.Future[None] | None = None  # set while the task waits for a packet
        self._timer_s = math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._is_paused = False
        self._version = Version.V3_1_1
        self._reading = True
        self._is_finishing = False
        self._is_accepted = False
        self._acknowledging = True  # until a message is skipped: acknowledgements must keep their order (MQTT-4.6.0-2)
        self._closing_reason: Reason | None = None
        self._completions = b""  # PUBCOMP packets that wait until their receipts are removed

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        server = self._server
        peer = transport.get_extra_info("peername") or ("", 0)
        self._address = format_host_ports(*peer[:2])
        if not server.connect(self, client_host(self._address)):
            server.ingest.record_refusal(self._address, "limit", PORT_FULL)
            self._transport.abort()
            return
        self._task = self._loop.create_task(self._serve())
        server.tasks[self._task] = self
        self._task.add_done_callback(server.tasks.pop)

    def evict(self) -> None:
        if self._is_accepted:
            self._stop_reading(Reason.SERVER_BUSY)
        else:
            self._server.limit.disconnect(self)
            self._transport.abort()
            self._task.cancel()

    def finish(self) -> None:
        """End the connection after the messages that the client has already sent."""
        self._is_finishing = True
        self._pace.release()
        self._loop.call_later(FINISH_QUIET_S, self._stop_unless_paused)

    def _stop_unless_paused(self) -> None:
        if not self._is_paused:  # otherwise more is waiting in the socket, and resuming calls `finish` again
            self._stop_reading(Reason.SERVER_SHUTTING_DOWN)

    def data_received(self, data: bytes) -> None:
        if not self._reading:
            return
        self._buffer += data
        self._received_bytes += len(data)
        self._server.limit.logged_in.touch(self)
        if self._waiter is None:
            self._add_backlog(len(data))
            self._pace.release()
        self._wake()
        if len(self._buffer) > self._body_bytes_max + HEADER_BYTES_MAX:
            self._pause()

    def _pause(self) -> None:
        if not (self._is_paused or self._transport.is_closing()):
            self._is_paused = True
            self._transport.pause_reading()

    def _resume(self) -> None:
        self._is_paused = False
        self._transport.resume_reading()
        if self._is_finishing:
            self.finish()

    def _add_backlog(self, size: int) -> None:
        """Count bytes that wait for the node. Slow the client down, or disconnect it, if the port holds too many."""
        server = self._server
        others = server.backlog_bytes - self._backlog_bytes
        self._backlog_bytes += size
        server.backlog_bytes += size
        if others and not server.backlog.fits(4 * others):
            self._pause()
            if self._backlog_bytes > SMALL_REQUEST_BYTES and not server.backlog.fits_briefly(others):
                server.log.reached("client_buffer_memory_mb", "closing connections that have a backlog", self._address)
                self._buffer.clear()
                self._stop_reading(Reason.SERVER_BUSY)

    def _end_backlog(self) -> None:
        self._server.backlog_bytes -= self._backlog_bytes
        self._backlog_bytes = 0

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def eof_received(self) -> bool:
        """Keep a half-closed connection open for the acknowledgements, which TLS does not allow."""
        self._stop_reading()
        return not is_encrypted(self._transport)

    def connection_lost(self, _: Exception | None) -> None:
        self._stop_reading()

    def _stop_reading(self, reason: Reason | None = None) -> None:
        """End the connection after the packets that have arrived: QoS 0 messages among them are not sent again."""
        self._reading = False
        self._closing_reason = self._closing_reason or reason
        self._pace.release()  # the client may continue on another connection
        self._wake()

    def _end_session(self) -> None:
        """Disconnect a client whose credential has become invalid, without storing its buffered messages."""
        self._buffer.clear()
        self._stop_reading(Reason.NOT_AUTHORIZED)

    def _send(self, data: bytes) -> None:
        if not data or self._transport.is_closing():
            return
        self._transport.write(data)
        if self._transport.get_write_buffer_size() > CLIENT_OUTPUT_BYTES_MAX:  # the client does not read
            self._transport.abort()

    # --- the life of a connection -------------------------------------------------------------------------------------

    async def _serve(self) -> None:
        try:
            client = await self._connect()
            if client is not None:
                with (
                    client.session.credential.watch(lambda: self._loop.call_soon_threadsafe(self._end_session)),
                    self._server.ingest.record_connection(client.session, client.id),
                ):
                    await self._serve_client(client)
        except Exception:
            logger.exception("unexpected failure on the MQTT connection of %s", self._address)
        finally:
            self._end_backlog()
            if self._timer is not None:
                self._timer.cancel()
            self._server.limit.disconnect(self)
            if self._transport.get_write_buffer_size():  # `close` would wait for a peer that may never read
                self._transport.abort()
            else:
                self._transport.close()

    async def _connect(self) -> _Client | None:
        """Handle CONNECT. Return None if the connection is refused."""
        names: tuple[str, ...] = ()
        packet_bytes_max = 0.0
        try:
            packet = await self._wait_for_packet(MQTT_CONNECT_MS_MAX / 1000)
            if packet is None:
                return None
            self._version = packets.read_version(packet)
            packets.check_header(packet, self._version)
            connect = packets.read_connect(packet, self._version)
            names, packet_bytes_max = (connect.user, connect.client_id), connect.packet_bytes_max
            session = await self._login(connect)
            self._admit(session, connect.client_id)
            return await self._open_session(session, connect)
        except ProtocolError as error:
            logger.info("refused the MQTT connection from %s: %s", self._address, error)
            reason = "limit" if isinstance(error, _PortFullError) else _REFUSAL_REASONS.get(error.reason, "other")
            self._server.ingest.record_refusal(self._address, reason, str(error), *names)
            explanation = str(error) if error.reason is Reason.BAD_CREDENTIALS else ""
            self._send(packets.refuse(self._version, error.reason, explanation, packet_bytes_max))
            return None

    async def _open_session(self, session: Session, connect: packets.Connect) -> _Client:
        """Take over the client's identifier and its session, and send CONNACK."""
        server = self._server
        assigned_id = "" if connect.client_id else f"iotdb-assigned-{session.id}"
        client_id = connect.client_id or assigned_id
        expiry_s = min(connect.expiry_s, packets.SESSION_EXPIRY_S_MAX)
        replaced = server.sessions.owner(session.account.id, client_id)
        state = server.sessions.attach(session.account.id, client_id, self)
        if replaced is not None:
            replaced._stop_reading(Reason.SESSION_TAKEN_OVER)
        try:
            resumption = await server.records.open_session(session, client_id, expiry_s, resumes=connect.resumes)
        except CallerError as error:
            server.sessions.detach(state, persists=True)
            raise ProtocolError(Reason.SERVER_UNAVAILABLE, error.message) from None
        is_resumed = connect.resumes and resumption is not Resumption.NONE
        self._send(packets.accept(self._version, is_resumed, server.message_bytes_max, assigned_id, connect.expiry_s))
        if replaced is not None:
            await asyncio.wait([replaced._task])  # its messages are older than those of this connection
        if not connect.resumes or resumption is not Resumption.HERE:  # another node may have received PUBREL
            state.unreleased.clear()
        period = ReplayPeriod() if connect.is_bridge else None
        receipts = None
        if expiry_s:
            is_v5 = self._version is Version.V5
            receipts = SavedReceipts(server.records, session, client_id, is_resumed=is_resumed, has_refusals=is_v5)
        return _Client(client_id, session, state, connect.keep_alive_s, expiry_s, connect.is_bridge, period, receipts)

    def _admit(self, session: Session, client_id: str) -> None:
        server, host = self._server, client_host(self._address)
        replaced = server.sessions.owner(session.account.id, client_id)
        if replaced is not None:  # a device can replace its own connection even if the port is full
            server.limit.log_out(replaced, host)
        self._quota_owner = f"{session.user} at {host}"
        if not server.limit.log_in(self, self._quota_owner, server.connections_max):
            text = f"the node has reached {server.limit.key}: {server.connections_max} connections"
            raise _PortFullError(Reason.SERVER_UNAVAILABLE, text)
        self._is_accepted = True

    async def _login(self, connect: packets.Connect) -> Session:
        encrypted = is_encrypted(self._transport)
        try:
            return await self._server.ingest.login(connect.user, connect.password, self._address, encrypted)
        except CallerError as error:
            raise ProtocolError(_LOGIN_REFUSALS.get(error.code, Reason.SERVER_UNAVAILABLE), error.message) from None

    async def _serve_client(self, client: _Client) -> None:
        is_persistent = client.expiry_s > 0
        try:
            while (packet := await self._next_packet(client)) is not None:
                if not await self._handle_arrived(client, packet):
                    break
                del packet  # an idle connection must not keep its last message in memory
                self._acknowledged.forget_before(self._position)
                if self._buffer:
                    self._answer_waiting_pings(client)
        except ProtocolError as error:
            logger.warning("MQTT client %r at %s was disconnected: %s", client.id, self._address, error)
            self._closing_reason = error.reason
        finally:
            self._server.sessions.detach(
                client.state, persists=client.expiry_s > 0 and not client.session.account.is_dropped
            )
            if is_persistent:
                self._server.records.close_session(client.session, client.id, client.expiry_s)
            if self._buffer and (unread := packets.count_unrepeatable(self._buffer)):
                self._server.ingest.record_unread(client.session, client.id, unread)
        if self._closing_reason is not None:
            self._send(packets.disconnect(self._version, self._closing_reason))

    def _next_packet(self, client: _Client) -> Awaitable[Packet | None]:
        wait = self._wait_for_packet(client.keep_alive_s * 1.5 or None)
        return wait if client.replay_period is None else self._time_wait(client, client.replay_period, wait)

    async def _time_wait(self, client: _Client, period: ReplayPeriod, wait: Awaitable[Packet | None]) -> Packet | None:
        began_s = self._loop.time()
        packet = await wait
        period.add_wait(self._loop.time() - began_s)
        if period.is_over:
            client.replay_period = None
        return packet

    @property
    def _position(self) -> int:
        """The number of received bytes that precede the buffer."""
        return self._received_bytes - len(self._buffer)

    def _answer_waiting_pings(self, client: _Client) -> None:
        blind_s = client.keep_alive_s / 2 if self._is_paused and client.keep_alive_s else math.inf
        self._send(packets.PINGRESP * self._pings.take_due(self._buffer, self._position, self._loop.time(), blind_s))

    async def _wait_for_packet(self, timeout_s: float | None) -> Packet | None:
        """Return the next packet, or None at the end. Without a timeout, only a packet that has begun must finish."""
        self._end_backlog()
        deadline_s = math.inf if timeout_s is None else self._loop.time() + timeout_s
        is_partial = has_resumed = False
        try:
            while not packets.has_packet(self._buffer, self._body_bytes_max):
                if self._buffer:
                    is_partial = True
                    oversized = packets.take_oversized(
                        self._buffer, self._body_bytes_max, may_publish=self._is_accepted
                    )
                    if oversized is not None:
                        return await self._skip_payload(oversized, timeout_s or CLIENT_STALL_MS_MAX / 1000)
                    self._server.buffers.update(self, len(self._buffer), self._address)
                    if deadline_s == math.inf:
                        deadline_s = self._loop.time() + CLIENT_STALL_MS_MAX / 1000
                if not self._reading:
                    return None
                if self._buffer and self._server.buffers.must_pause(self, len(self._buffer), self._wake):
                    self._pause()
                elif self._is_paused and not self._transport.is_closing():
                    self._resume()
                    has_resumed = True
                elif not has_resumed:
                    self._pings.busy_since_s = None
                await self._next_event(deadline_s)
        finally:
            self._waiter = None
            if is_partial:
                self._server.buffers.update(self, 0, self._address)
                self._server.buffers.end_upload(self)
        self._add_backlog(len(self._buffer))
        return packets.take_packet(self._buffer, self._body_bytes_max)

    async def _skip_payload(self, packet: Packet, silence_s_max: float) -> Packet | None:
        """Drop the rest of an oversized packet as it arrives. Return the packet, or None if the connection ends."""
        self._server.buffers.update(self, len(packet.body), self._address)
        self._server.buffers.end_upload(self)
        missing = packet.skipped_bytes
        deadline_s = self._loop.time() + silence_s_max
        while len(self._buffer) < missing:
            if self._buffer:  # on a slow link, the whole packet takes longer than the keep-alive interval
                deadline_s = self._loop.time() + silence_s_max
                self._server.buffers.record_progress(self)
            missing -= len(self._buffer)
            self._buffer.clear()
            if not self._reading:
                return None
            if self._is_paused and not self._transport.is_closing():
                self._resume()
            await self._next_event(deadline_s)
        del self._buffer[:missing]
        self._add_backlog(len(self._buffer))
        return packet

    def _next_event(self, deadline_s: float) -> Awaitable[None]:
        """Wait for input, at most until the deadline. An earlier timer is kept, so most packets need no new one."""
        if self._loop.time() >= deadline_s:
            raise ProtocolError(Reason.KEEP_ALIVE_TIMEOUT, "no complete packet arrived in time")
        if deadline_s < self._timer_s:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._timer_s = self._loop.call_at(deadline_s, self._on_timer), deadline_s
        self._waiter = self._loop.create_future()
        return self._waiter

    def _on_timer(self) -> None:
        self._timer, self._timer_s = None, math.inf
        self._wake()

    # --- packets ------------------------------------------------------------------------------------------------------

    async def _handle_arrived(self, client: _Client, first: Packet) -> bool:
        """Handle this packet and those that follow it in the buffer. Return False if the connection has to end."""
        messages: list[Publish] = []
        open_ids: set[int] = set()  # of the QoS 1 and 2 messages among them
        packet: Packet | None = first
        try:
            for _ in range(MQTT_MESSAGES_OPEN_MAX):
                packet = packet or packets.take_packet(self._buffer, self._body_bytes_max)
                if packet is None:
                    break
                packets.check_header(packet, self._version)
                if packet.kind == PacketType.DISCONNECT:
                    self._update_expiry(client, packet)
                    await self._store(client, messages)
                    return False
                if packet.kind == PacketType.PUBLISH:
                    if not await self._collect(client, packet, messages, open_ids):
                        return False
                elif packet.kind == PacketType.PUBREL:
                    packet_id = packets.read_release(packet, self._version)
                    # PUBCOMP must follow the write.
                    if packet_id in open_ids and not await self._store_now(client, messages, open_ids):
                        return False
                    await self._release(client, packet_id)
                else:
                    self._respond(packet)
                packet = None
        except ProtocolError:
            await self._store(client, messages)  # they came before the invalid packet
            raise
        return await self._store(client, messages, may_hold=self._reading and not (self._buffer or self._is_finishing))

    async def _collect(self, client: _Client, packet: Packet, messages: list[Publish], open_ids: set[int]) -> bool:
        """Add a PUBLISH to the messages, or acknowledge it as a QoS 1 copy. Return False if the connection must end."""
        message = packets.read_publish(packet, self._version, self._server.message_bytes_max)
        if message.qos == 2:
            await self._load_receipts(client)
        packet_id = message.packet_id
        position = self._position - len(packet.body) - packet.skipped_bytes
        may_be_copy = (
            message.qos == 1 and message.is_resent and (packet_id in open_ids or packet_id in self._acknowledged)
        )

        # A copy is recognized only after the original's write, and acknowledgements must keep their order.
        must_store = may_be_copy or (message.qos == 2 and packet_id in open_ids)
        if must_store and not await self._store_now(client, messages, open_ids):
            return False
        if may_be_copy and (reason := self._acknowledged.outcome_of(message, position)) is not None:
            self._server.ingest.count_skipped(1)
            self._send(packets.acknowledge(self._version, PacketType.PUBACK, packet_id, reason))
            return True
        if message.qos:
            open_ids.add(packet_id)
        messages.append(message)
        return True

    async def _load_receipts(self, client: _Client) -> None:
        try:
            if client.receipts is not None:
                await client.receipts.load()
        except CallerError as error:
            raise ProtocolError(Reason.SERVER_BUSY, f"its QoS 2 state cannot be read: {error.message}") from None

    async def _release(self, client: _Client, packet_id: int) -> None:
        """Handle PUBREL. After PUBCOMP the client can use the id for a new message, so no receipt may remain."""
        await self._load_receipts(client)
        client.state.unreleased.release(packet_id)
        if client.receipts is not None:
            client.receipts.release(packet_id)
        completion = packets.acknowledge(self._version, PacketType.PUBCOMP, packet_id)
        if client.receipts is not None and client.receipts.has_changes:
            self._completions += completion
        else:
            self._send(completion)

    async def _send_when_saved(self, client: _Client, responses: bytes) -> bool:
        """Send the waiting completions and these responses. Return False if the receipts cannot be saved first."""
        if client.receipts is not None and client.receipts.has_changes:
            try:
                await client.receipts.save()
            except CallerError as error:
                logger.info("the QoS 2 state of MQTT client %r was not saved: %s", client.id, error.message)
                self._acknowledging = False
                self._stop_reading(Reason.SERVER_BUSY)
                return False
        self._send(self._completions + responses)
        self._completions = b""
        return True

    async def _store_now(self, client: _Client, messages: list[Publish], open_ids: set[int]) -> bool:
        """Store the collected messages and empty both collections. Return whether all of them are acknowledged."""
        is_available = await self._store(client, messages)
        messages.clear()
        open_ids.clear()
        return is_available and self._acknowledging

    def _update_expiry(self, client: _Client, disconnect: Packet) -> None:
        if (expiry_s := packets.read_disconnect(disconnect, self._version)) is not None:
            if expiry_s and not client.expiry_s:
                raise ProtocolError(
                    Reason.PROTOCOL_ERROR, "DISCONNECT sets a session expiry interval, but CONNECT did not"
                )
            client.expiry_s = min(expiry_s, packets.SESSION_EXPIRY_S_MAX)

    def _respond(self, packet: Packet) -> None:
        if packet.kind == PacketType.PINGREQ:
            if not self._pings.is_answered():
                self._send(packets.PINGRESP)
        elif packet.kind == PacketType.CONNECT:
            raise ProtocolError(Reason.PROTOCOL_ERROR, "a second CONNECT packet")
        else:
            self._send(packets.acknowledge_subscription(packet, self._version))

    async def _store(self, client: _Client, messages: Sequence[Publish], *, may_hold: bool = False) -> bool:
        """Write and acknowledge messages. Return False if the cluster cannot take any more for now."""
        if not messages:
            await next_turn()  # a flood of other packets must not starve the other connections
            return await self._send_when_saved(client, b"")

        # No await may precede the hold, or it would miss the events that release it.
        is_single = may_hold and len(messages) == 1 and self._backlog_bytes <= SMALL_REQUEST_BYTES
        held_ns = await self._pace.hold() if self._pace.begin_write(self._loop.time(), is_single=is_single) else 0
        may_have_copies = client.state.unreleased or client.receipts or client.replay_period
        known = await self._find_copies(client, messages) if may_have_copies else {}
        new = [message for index, message in enumerate(messages) if index not in known] if known else messages
        results = iter(await self._write(client, new, held_ns))
        self._pace.end_write(self._loop.time())

        responses, available = [], True
        for index, message in enumerate(messages):
            error = None if index in known else next(results)
            if error is None or outcome_of(error).is_final:
                reason = known.get(index, Reason.SUCCESS) if error is None else _reason_of(error)
                response = self._acknowledge(client, message, reason)
                if self._acknowledging:
                    responses.append(response)
                continue
            if message.qos:
                self._acknowledging = False
            if not isinstance(error, CreationDenied):
                self._stop_reading(Reason.SERVER_BUSY)
                available = False
            elif message.qos:
                self._stop_reading(Reason.NOT_AUTHORIZED)
        return await self._send_when_saved(client, b"".join(responses)) and available

    async def _find_copies(self, client: _Client, messages: Sequence[Publish]) -> dict[int, Reason]:
        """Return the outcomes of the messages that must not be stored again, by their index."""
        known = {
            index: reason
            for index, message in enumerate(messages)
            if message.qos == 2 and (reason := client.outcome_of(message)) is not None
        }
        if client.replay_period is not None:
            client.replay_period.add_messages(len(messages))
            others = {index: message for index, message in enumerate(messages) if index not in known}
            known |= dict.fromkeys(await self._server.records.find_replays(client.session, others), Reason.SUCCESS)
        self._server.ingest.count_skipped(len(known))
        return known

    async def _write(self, client: _Client, messages: Sequence[Publish], held_ns: int) -> Errors:
        """Decode and store published messages under a write permit, because decoding multiplies their size."""
        server, owner = self._server, self._quota_owner
        is_small = self._backlog_bytes <= SMALL_REQUEST_BYTES and len(messages) <= SMALL_WRITE_MESSAGES
        pool = server.small_writes if is_small else server.other_writes
        ingest = server.ingest.after_hold(held_ns) if held_ns else server.ingest
        if not pool.try_acquire(owner):
            await pool.wait(owner)
        try:
            errors = await ingest.store(client.session, client.id, messages, is_bridge=client.is_bridge)
        finally:
            pool.release(owner)
        server.batches_written += 1
        if client.is_bridge:
            server.records.remember_retained(client.session, messages, errors)
        return errors

    def _acknowledge(self, client: _Client, message: Publish, reason: Reason) -> bytes:
        """Return the acknowledgement for a message with a final outcome, and remember that outcome for its copies."""
        if not message.qos:
            return b""
        if message.qos == 1:
            self._acknowledged.add(message, reason, self._received_bytes)
            return packets.acknowledge(self._version, PacketType.PUBACK, message.packet_id, reason)
        expects_release = reason is Reason.SUCCESS or self._version is not Version.V5
        client.state.unreleased.add(message, reason, expects_release=expects_release)
        if client.receipts is not None:
            client.receipts.add(message, reason)
        return packets.acknowledge(self._version, PacketType.PUBREC, message.packet_id, reason)


def _reason_of(rejection: CallerError) -> Reason:
    if isinstance(rejection, QuotaExceeded):
        return Reason.QUOTA_EXCEEDED
    return Reason.NOT_AUTHORIZED if rejection.code is Status.NO_PERMISSION else Reason.INVALID_PAYLOAD
