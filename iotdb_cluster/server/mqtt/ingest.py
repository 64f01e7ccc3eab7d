"""Passes MQTT messages to the write service, and counts and logs the outcome of each."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from typing import Any, Protocol

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import LOGGED_STATEMENT_CHARS_MAX, MQTT_ROWS_TOGETHER
from iotdb_cluster.common.outcomes import Outcome, most_severe, outcome_of
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.rpc.handler import Session, TextRow
from iotdb_cluster.rpc.service import ClientService
from iotdb_cluster.server.mqtt.payloads import read_points

logger = logging.getLogger(__name__)

METHOD = "mqtt publish"  # under which metrics count the inserts
LOGGED_IN_FULL = 10  # failures of one kind and client; after that only the 16th, 32nd and so on are logged
VALUES_TOGETHER_MAX = 1_000  # of one write, unless a single row has more
LOG_COUNTERS_MAX = 10_000
_REASONS = {
    Status.ILLEGAL_PARAMETER: "payload",
    Status.NO_PERMISSION: "permission",
    Status.PATH_ILLEGAL: "path",
    Status.EXECUTE_STATEMENT_ERROR: "path",
    Status.OUT_OF_TTL: "ttl",
    Status.STORAGE_ENGINE_ERROR: "value",
}
_NOT_SERVING = CallerError(Status.PARTITION_NOT_READY, "the node is not serving clients")
Errors = list[CallerError | None]


class Node(Protocol):
    """The node behind the port."""

    @property
    def clients(self) -> ClientService | None:
        """The service that runs requests; None while the node does not serve."""
        ...


def _chunks(rows: Sequence[tuple[int, TextRow]]) -> Iterator[list[tuple[int, TextRow]]]:
    """Split numbered rows into writes that are short enough for the node's event loop."""
    chunk: list[tuple[int, TextRow]] = []
    values = 0
    for item in rows:
        if chunk and (len(chunk) == MQTT_ROWS_TOGETHER or values + len(item[1].values) > VALUES_TOGETHER_MAX):
            yield chunk
            chunk, values = [], 0
        chunk.append(item)
        values += len(item[1].values)
    if chunk:
        yield chunk


class Ingest:
    """Runs on the MQTT port's thread. `on_node` runs a coroutine on the node's event loop."""

    def __init__(self, node: Node, on_node: Callable[[Coroutine[Any, Any, Any]], Awaitable[Any]]) -> None:
        self._node = node
        self._on_node = on_node
        self._failures: dict[tuple[str, Status], int] = {}

    async def login(self, user: str, password: str, address: str, encrypted: bool) -> Session:
        """Check a password. Raises CallerError."""
        clients = self._node.clients
        if clients is None:
            raise _NOT_SERVING
        if clients.limits.tls_only and not encrypted:
            raise CallerError(Status.NO_PERMISSION, "this server accepts passwords only over TLS")

        async def login() -> Session:
            account = await clients.handler.login(user, password, address)
            return Session(clients.next_id("session"), user, "Z", address, CURRENT_DIALECT, account=account)

        session: Session = await self._on_node(login())
        return session

    async def store(self, session: Session, client_id: str, payloads: Sequence[bytes]) -> Errors:
        """Write messages in order. Return for each None if all its points are stored, else its most severe error."""
        messages = list(map(read_points, payloads))
        errors = [message.error for message in messages]
        rows = [(index, row) for index, message in enumerate(messages) for row in message.rows]
        outage: CallerError | None = None
        for chunk in _chunks(rows):
            # After one timeout the other chunks would each wait as long; the client sends them again anyway.
            results = [outage] * len(chunk) if outage else await self._write(session, [row for _, row in chunk])
            if all(outcome_of(error) is Outcome.UNKNOWN for error in results):
                outage = results[0]
            for (index, _), error in zip(chunk, results, strict=True):
                errors[index] = most_severe((errors[index], error))
        for error in errors:
            self._record(session, client_id, error)
        return errors

    async def _write(self, session: Session, rows: Sequence[TextRow]) -> Errors:
        clients = self._node.clients
        if clients is None:
            return [_NOT_SERVING] * len(rows)

        async def write() -> CallerError | None:
            try:
                await clients.counted(METHOD, session, clients.handler.insert_published(session, rows))
            except CallerError as error:
                return error
            except Exception as error:
                return CallerError(Status.INTERNAL_SERVER_ERROR, clients.unexpected(error, "writing MQTT messages"))
            return None

        failure: CallerError | None = await self._on_node(write())
        if failure is not None and failure.parts:
            return list(failure.parts)
        if failure is None or len(rows) == 1:
            return [failure] * len(rows)
        # The batch failed as a whole, which one row may have caused: find it, so that the others are stored.
        middle = len(rows) // 2
        return await self._write(session, rows[:middle]) + await self._write(session, rows[middle:])

    def _record(self, session: Session, client_id: str, error: CallerError | None) -> None:
        """Count the outcome of a message, and log why it is not stored."""
        outcome, clients = outcome_of(error), self._node.clients
        if clients is not None:
            clients.published.outcomes[outcome] += 1
            if error is not None and outcome is Outcome.REJECTED:
                clients.published.rejections[_REASONS.get(error.code, "schema")] += 1
        if error is None:
            return
        key = client_id[:LOGGED_STATEMENT_CHARS_MAX], error.code
        count = self._failures[key] = self._failures.pop(key, 0) + 1
        if len(self._failures) > LOG_COUNTERS_MAX:
            del self._failures[next(iter(self._failures))]
        if count <= LOGGED_IN_FULL or count.bit_count() == 1:
            logger.warning(
                "an MQTT message is %s (client %r, user %s at %s, %d of this kind so far): %s",
                "rejected" if outcome.is_final else "not stored and not acknowledged",
                *(key[0], session.user, session.client, count, error.message[:LOGGED_STATEMENT_CHARS_MAX]),
            )
