"""Sends schema and account changes to the target of a migration."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any

from iotdb_cluster.cli.client.connection import RequestRefused, ServerConnection, first_failure
from iotdb_cluster.cli.import_export.import_session import CONNECTION_ERRORS, ImportSession
from iotdb_cluster.dialects import CURRENT_DIALECT

PARALLEL_CALLS = 16
TargetCall = tuple[str, Callable[[int], Any]]  # a method, and its request for a session id


class MigrationTarget:
    """Sends changes to a migration's target, retrying until they are accepted or permanently refused.

    Methods raise `RetriesExhausted` if neither happens in time.
    """

    def __init__(self, connect: Callable[[], ServerConnection], retry_s: float) -> None:
        self._sessions = [ImportSession(connect, retry_s) for _ in range(PARALLEL_CALLS)]
        self.session = self._sessions[0]

    def close(self) -> None:
        for session in self._sessions:
            session.disconnect()

    def call(self, call: TargetCall) -> str | None:
        """Make one call on the target. Return the reason if it is refused, otherwise None."""
        return self.session.change(*call)

    def execute(self, statement: str) -> str | None:
        """Execute a statement on the target. Return the reason if it is refused, otherwise None."""
        return self.session.execute(statement)

    def call_all(self, calls: Iterable[TargetCall]) -> bool:
        """Run independent calls on several connections, so that they share commits. Return whether all succeeded."""
        pending, succeeded = iter(calls), True
        while group := list(islice(pending, PARALLEL_CALLS)):
            try:
                sent = list(zip(self._sessions, group, strict=False))
                for session, (method, request) in sent:
                    session.connection.send(method, request(session.connection.session))
                statuses = [session.connection.receive(method) for session, (method, _) in sent]
                failed = [
                    call for call, status in zip(group, statuses, strict=True) if first_failure(status, CURRENT_DIALECT)
                ]
            except (*CONNECTION_ERRORS, RequestRefused):
                self.close()
                failed = group
            succeeded &= not any([self.call(call) for call in failed])  # noqa: C419 - all of them must run
        return succeeded
