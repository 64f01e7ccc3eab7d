"""Passes MQTT messages to the write service, and counts and logs the outcome of each."""

from __future__ import annotations

import asyncio
import itertools
import logging
import re
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

from iotdb_cluster.common.errors import CallerError, CreationDenied, Status, incomplete_restore_error
from iotdb_cluster.common.kept_messages import UnstoredValues
from iotdb_cluster.common.limits import LOGGED_STATEMENT_CHARS_MAX, MQTT_BATCH_ROWS
from iotdb_cluster.common.mqtt_counts import Fate, Tally, UnstoredLines, ValueCounts, unreadable_payload
from iotdb_cluster.common.mqtt_payloads import without_rule
from iotdb_cluster.common.mqtt_rules import RuleMessage
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, most_severe, outcome_of
from iotdb_cluster.rpc.client_records import RefusalReason
from iotdb_cluster.rpc.clients.service import ClientService
from iotdb_cluster.rpc.handler import Session, TextRow
from iotdb_cluster.rpc.port_limits import SMALL_REQUEST_BYTES
from iotdb_cluster.runtime.held_writes import run_held
from iotdb_cluster.server.mqtt.keeping import Delivery, QuotaExceeded, keep_unstored
from iotdb_cluster.server.mqtt.line_counts import tally_lines
from iotdb_cluster.server.mqtt.pacing import Clock
from iotdb_cluster.server.mqtt.packets import BRIDGE_STATE_PREFIX, Publish
from iotdb_cluster.server.mqtt.payloads import ParsedPayload, read_points

logger = logging.getLogger(__name__)

# JSON in UTF-8, or in another encoding that starts with a byte order mark or has a zero among its first two bytes.
_JSON_START = re.compile(rb"\s*+[\[{]|\xef\xbb\xbf|[\xfe\xff]|.?\x00", re.DOTALL)
_Series = frozenset[bytes]  # the measurement and the tags


METHOD = "mqtt publish"  # the method name of these inserts in the metrics
LOGGED_IN_FULL = 10  # failures of one kind and client; after that only the 16th, 32nd and so on are logged
WRITE_VALUES_MAX = 1_000  # values per write, unless a single row has more
LOG_COUNTERS_MAX = 10_000
UNKNOWN_TOPIC = "(not read)"
_REASONS = {
    Status.ILLEGAL_PARAMETER: "payload",
    Status.SQL_PARSE_ERROR: "payload",
    Status.NO_PERMISSION: "permission",
    Status.PATH_ILLEGAL: "path",
    Status.EXECUTE_STATEMENT_ERROR: "path",
    Status.OUT_OF_TTL: "ttl",
    Status.STORAGE_ENGINE_ERROR: "value",
}
_NOT_SERVING = CallerError(Status.PARTITION_NOT_READY, "the node is not serving clients")
_NO_DATABASE = CallerError(Status.PATH_ILLEGAL, "the topic of line protocol must start with the name of a database")
Errors = list[CallerError | None]


def is_line_protocol(payload: bytes) -> bool:
    return _JSON_START.match(payload) is None and b"=" in payload


def database_of(topic: str) -> str:
    """Return the first level of a topic that is not empty."""
    return topic.lstrip("/").partition("/")[0]


def independent_runs(messages: Sequence[Publish]) -> Iterator[Sequence[Publish]]:
    """Split messages into consecutive runs in which no message can overwrite a row of another."""
    start, rows = 0, set[tuple[_Series, bytes]]()
    for index, message in enumerate(messages if len(messages) > 1 else ()):
        message_rows = _rows_of(message.payload)
        if index > start and not (message_rows and rows and rows.isdisjoint(message_rows)):
            yield messages[start:index]
            start, rows = index, set()
        rows |= message_rows
    yield messages[start:]


def _rows_of(payload: bytes) -> set[tuple[_Series, bytes]]:
    """Return the series and timestamp of each line, or nothing if finding them would need the parser."""
    if len(payload) > SMALL_REQUEST_BYTES or b"\\" in payload:
        return set()
    rows = set()
    for line in payload.strip().split(b"\n"):
        words = line.split()
        if len(words) < 2 or line.count(b'"') % 2:
            return set()
        # Without trailing zeros, a time has the same digits in every unit.
        rows.add((frozenset(words[0].split(b",")), words[-1].strip(b"0") if words[-1].isdigit() else b""))
    return rows


class MqttNode(Protocol):
    """The node as the MQTT port uses it."""

    @property
    def clients(self) -> ClientService | None:
        """The service that runs requests; None while the node does not serve."""
        ...


def _chunks(rows: Sequence[TextRow]) -> Iterator[Sequence[TextRow]]:
    """Split rows into writes that are short enough for the node's event loop. Each has at least one row."""
    totals, start = [0, *itertools.accumulate([len(row.values) for row in rows])], 0
    while start < len(rows):
        stop = min(bisect_right(totals, totals[start] + WRITE_VALUES_MAX, start + 2) - 1, start + MQTT_BATCH_ROWS)
        yield rows[start:stop]
        start = stop


async def _error_of(clients: ClientService, session: Session, write: Awaitable[None]) -> CallerError | None:
    try:
        await clients.track_call(METHOD, session, write)
    except CallerError as error:
        return error
    except Exception as error:
        return CallerError(Status.INTERNAL_SERVER_ERROR, clients.report_unexpected(error, "writing MQTT messages"))
    return None


async def _write_by_rules(clients: ClientService, session: Session, messages: Sequence[RuleMessage]) -> Errors:
    failure = await _error_of(clients, session, clients.handler.insert_by_rules(session, messages))
    return list(failure.parts) if failure is not None and failure.parts else [failure] * len(messages)


def _is_ignored(message: RuleMessage | None) -> bool:
    """Return whether a message is unwanted. An empty topic may stand for an alias of any topic."""
    return message is not None and message.topic != "" and message.rule.ignores(message.topic)


def _joined(errors: Errors) -> CallerError | None:
    """Return one error for the rows of a message, with all their repairable values."""
    if len(errors) == 1:
        return errors[0]
    unstored = [error for error in errors if isinstance(error, UnstoredValues)]
    other = most_severe(error for error in errors if not isinstance(error, UnstoredValues))
    return UnstoredValues.of_rows(unstored, other) if unstored and outcome_of(other).is_final else other


def _tree_tally(message: ParsedPayload, errors: Errors) -> Tally:
    """Count a message in the JSON of Apache IoTDB, given the error of each of its rows."""
    if not (message.partial or message.unused or any(errors)):
        values = sum([len(row.values) for row in message.rows])
        return Tally(stored_lines=len(message.rows), stored_values=values)
    tally = Tally()
    for index, (row, error) in enumerate(zip(message.rows, errors, strict=True)):
        stored = 0 if error else len(row.values)
        if isinstance(error, UnstoredValues) and error.fault is None:
            stored = len(row.values) - len(error.content.rows[0].values)
        tally.add_line(message.partial.get(index) or ValueCounts(len(row.values)), stored)
    for counts in message.unused:
        tally.add_line(counts, 0)
    return tally


def _count_failure(clients: ClientService, session: Session, delivery: Delivery, error: CallerError) -> None:
    published = clients.published
    message = delivery.message
    rule = None if delivery.ruled is None else delivery.ruled.rule
    is_final = outcome_of(error).is_final
    clients.rejected_writes.add("MQTT", session, error, is_final=is_final, is_itemized=True)
    if is_final:
        published.rejections["quota" if isinstance(error, QuotaExceeded) else _REASONS.get(error.code, "schema")] += 1

    # A kept message is listed from its table, so that it disappears with its replay.
    if delivery.is_kept:
        published.count_error(message.topic, rule, error, is_kept=True)
    elif is_final or not message.qos or isinstance(error, CreationDenied):
        published.add_dropped(message.topic, message.payload, rule, _sender(session), delivery.fault or error)


def _count(clients: ClientService, session: Session, delivery: Delivery) -> None:
    """Count a message. One that its sender will repeat has no fate yet."""
    published = clients.published
    outcome = outcome_of(delivery.error)
    published.outcomes[outcome] += 1
    tally = delivery.tally or unreadable_payload()
    if delivery.error is None:
        fate = tally.fate_without_error
        if delivery.ruled is not None:
            published.add_accepted(delivery.ruled, fate)
    else:
        fate = Fate.KEPT if delivery.is_kept else Fate.REJECTED
        _count_failure(clients, session, delivery, delivery.error)
    if outcome.is_final or not delivery.message.qos:
        published.fates.add(fate, tally)


def _sender(session: Session) -> str:
    return f"{session.user} at {session.client}"


class Ingest:
    """Logs MQTT clients in and writes their messages. It runs on the port's thread, and uses `on_node` to run
    coroutines on the node's event loop.
    """

    def __init__(self, node: MqttNode, on_node: Callable[[Coroutine[Any, Any, Any]], Awaitable[Any]]) -> None:
        self._node = node
        self._on_node = on_node
        self._failures: dict[tuple[str, Status], int] = {}

    def clock(self) -> Clock | None:
        """Return the node's clock, or None while the node does not serve."""
        clients = self._node.clients
        return None if clients is None else clients.world.clock

    def after_hold(self, held_ns: int) -> Ingest:
        """Return an `Ingest` for messages that the port has held back for this long."""
        ingest = Ingest(self._node, lambda write: self._on_node(run_held(write, held_ns)))
        ingest._failures = self._failures
        return ingest

    async def login(self, user: str, password: str, address: str, encrypted: bool) -> Session:
        """Authenticate a client and return its session. Raises CallerError."""
        clients = self._node.clients
        if clients is None:
            raise CallerError(_NOT_SERVING.code, _NOT_SERVING.message)  # a shared one would collect tracebacks
        if clients.handler.is_restoring:  # its account and its session may not be restored yet
            raise incomplete_restore_error()
        if clients.limits.tls_only and not encrypted:
            raise CallerError(Status.NO_PERMISSION, "this server accepts passwords only over TLS")

        async def login() -> Session:
            credential = await clients.handler.login(user, password, address, "MQTT")
            return Session(clients.next_id("session"), user, "Z", address, CURRENT_DIALECT, credential=credential)

        session: Session = await self._on_node(login())
        return session

    def record_refusal(self, address: str, reason: RefusalReason, message: str, *names: str) -> None:
        """List a client as refused. `names` are its user and identifier, if it has sent them."""
        if (clients := self._node.clients) is not None:
            clients.client_records.add_refusal("MQTT", address, reason, message, *names)

    def record_connection(self, session: Session, client_id: str) -> AbstractContextManager[None]:
        """List a client as connected until the block ends."""
        if (clients := self._node.clients) is None:
            return nullcontext()
        return clients.client_records.mqtt_connection(session.client, session.user, client_id)

    async def store(
        self, session: Session, client_id: str, messages: Sequence[Publish], *, is_bridge: bool = False
    ) -> Errors:
        """Write messages. Return for each None if all its points are stored, else its most severe error.

        That is `UnstoredValues` only if the message has been kept for a replay.
        """
        clients = self._node.clients
        is_restoring = clients is not None and clients.handler.is_restoring  # before any rule is looked up
        deliveries = [Delivery(message) for message in messages]
        by_rule: list[tuple[Delivery, RuleMessage]] = []
        others: list[Delivery] = []
        counted: list[Delivery] = []
        for delivery in deliveries:
            message = delivery.message
            if clients is not None and (rule := clients.handler.mqtt_rule(message.topic)) is not None:
                delivery.ruled = RuleMessage(rule, message.topic, message.payload)
            if message.defect and not _is_ignored(delivery.ruled):
                delivery.error = CallerError(Status.ILLEGAL_PARAMETER, message.defect)
            elif delivery.ruled is not None:
                by_rule.append((delivery, delivery.ruled))
            elif message.topic.startswith(BRIDGE_STATE_PREFIX) and message.payload in (b"0", b"1"):
                self.count_skipped(1)
                continue
            else:
                others.append(delivery)
            counted.append(delivery)

        if clients is None or is_restoring:  # the rules are unknown, so no message may be rejected for lacking one
            for delivery in counted:
                delivery.error = _NOT_SERVING if clients is None else incomplete_restore_error()
        else:
            if by_rule:
                errors = await self._on_node(_write_by_rules(clients, session, [ruled for _, ruled in by_rule]))
                for (delivery, ruled), error in zip(by_rule, errors, strict=True):
                    delivery.error = error
                    delivery.tally = ruled.tally
            if others:
                await self._store_by_format(session, others)
            unstored = [delivery for delivery in counted if delivery.error and delivery.must_be_kept]
            if unstored:
                await self._on_node(keep_unstored(clients, session, unstored, is_bridge=is_bridge))
        for delivery in counted:
            self._record(session, client_id, delivery)
        return [delivery.error for delivery in deliveries]

    def count_skipped(self, messages: int) -> None:
        """Count messages that are acknowledged without being read, such as copies."""
        if (clients := self._node.clients) is not None:
            clients.published.fates.add_unread(Fate.SKIPPED, messages)

    def record_unread(self, session: Session, client_id: str, count: int) -> None:
        """Report QoS 0 messages that had arrived when their connection ended, and that were not decoded."""
        reason = f"the connection ended before {count} messages with QoS 0 were stored: publish with QoS 1"
        logger.warning("MQTT client %r at %s: %s", client_id[:LOGGED_STATEMENT_CHARS_MAX], session.client, reason)
        if (clients := self._node.clients) is not None:
            clients.published.outcomes[WriteOutcome.RETRYABLE] += count
            clients.published.fates.add_unread(Fate.REJECTED, count)
            error = CallerError(Status.WRITE_PROCESS_REJECT, f"{reason} (client {client_id!r})")
            clients.published.add_dropped(UNKNOWN_TOPIC, b"", None, _sender(session), error)

    async def _store_by_format(self, session: Session, deliveries: Sequence[Delivery]) -> None:
        """Write messages without a rule in order, as line protocol or in the JSON format of Apache IoTDB."""
        last_error: CallerError | None = None
        for is_lines, group in itertools.groupby(deliveries, lambda item: is_line_protocol(item.message.payload)):
            same_format = list(group)
            messages = [delivery.message for delivery in same_format]
            pending = iter(same_format)
            for length in map(len, independent_runs(messages) if is_lines else (messages,)):
                run = list(itertools.islice(pending, length))
                if outcome_of(last_error) is WriteOutcome.UNKNOWN:  # each further write would wait as long
                    for delivery in run:
                        delivery.error = last_error
                elif is_lines:
                    await self._store_lines(session, run)
                else:
                    await self._store_json(session, run)
                last_error = run[-1].error

    async def _store_lines(self, session: Session, run: Sequence[Delivery]) -> None:
        writes: list[tuple[Publish, UnstoredLines]] = [(delivery.message, {}) for delivery in run]
        errors = await self._on_node(self._write_lines(session, writes))
        for delivery, (message, unstored), error in zip(run, writes, errors, strict=True):
            delivery.error = error
            delivery.tally = tally_lines(message.payload, None if error and not unstored else unstored)

    async def _write_lines(self, session: Session, writes: Sequence[tuple[Publish, UnstoredLines]]) -> Errors:
        """Write messages concurrently, so that they can share a batch. Runs on the node's loop."""
        if len(writes) == 1:
            return [await self._write_message(session, *writes[0])]
        return await asyncio.gather(*(self._write_message(session, *write) for write in writes))

    async def _write_message(self, session: Session, message: Publish, unstored: UnstoredLines) -> CallerError | None:
        clients, database = self._node.clients, database_of(message.topic)
        if clients is None:
            return _NOT_SERVING
        if not database:
            return without_rule(_NO_DATABASE, message.payload, has_other_format=True)
        write = clients.handler.insert_published_lines(session, database, message.payload, unstored)
        return await _error_of(clients, session, write)

    async def _store_json(self, session: Session, run: Sequence[Delivery]) -> None:
        messages = [read_points(delivery.message.payload) for delivery in run]
        errors: Errors = []
        outage: CallerError | None = None
        for chunk in _chunks(list(itertools.chain.from_iterable([message.rows for message in messages]))):
            # After one timeout the other chunks would each wait as long; the client sends them again anyway.
            results = [outage] * len(chunk) if outage else await self._write(session, chunk)
            if all(results) and all(outcome_of(error) is WriteOutcome.UNKNOWN for error in results):
                outage = results[0]
            errors += results
        by_row = iter(errors)
        for delivery, message in zip(run, messages, strict=True):
            own = list(itertools.islice(by_row, len(message.rows)))
            delivery.error = _joined([message.error, *own]) if any(own) else message.error
            delivery.tally = _tree_tally(message, own)

    async def _write(self, session: Session, rows: Sequence[TextRow]) -> Errors:
        clients = self._node.clients
        if clients is None:
            return [_NOT_SERVING] * len(rows)

        async def write() -> CallerError | None:
            return await _error_of(clients, session, clients.handler.insert_published(session, rows))

        failure: CallerError | None = await self._on_node(write())
        if failure is not None and failure.parts:
            return list(failure.parts)
        if failure is None or len(rows) == 1:
            return [failure] * len(rows)
        # The batch failed as a whole, which one row may have caused: find it, so that the others are stored.
        middle = len(rows) // 2
        return await self._write(session, rows[:middle]) + await self._write(session, rows[middle:])

    def _record(self, session: Session, client_id: str, delivery: Delivery) -> None:
        """Count the outcome of a message, and log why it is not stored."""
        if (clients := self._node.clients) is not None:
            _count(clients, session, delivery)
        if (error := delivery.error) is None:
            return

        fate = "rejected" if outcome_of(error).is_final else "not stored and not acknowledged"
        if isinstance(error, UnstoredValues):
            fate = "rejected, and kept for a replay"
        elif delivery.is_kept:
            fate = "rejected, and its payload is kept"
        key = client_id[:LOGGED_STATEMENT_CHARS_MAX], error.code
        count = self._failures[key] = self._failures.pop(key, 0) + 1
        if len(self._failures) > LOG_COUNTERS_MAX:
            del self._failures[next(iter(self._failures))]
        if count <= LOGGED_IN_FULL or count.bit_count() == 1:
            logger.warning(
                "an MQTT message is %s (topic %r, client %r, user %s at %s, %d of this kind so far): %s",
                fate,
                delivery.message.topic[:LOGGED_STATEMENT_CHARS_MAX],
                *(key[0], session.user, session.client, count, error.message[:LOGGED_STATEMENT_CHARS_MAX]),
            )
