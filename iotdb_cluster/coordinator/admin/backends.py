"""Finds the sessions of the PostgreSQL port on all nodes, to list them, cancel their statements or end them.

A cancel request arrives on a new connection, which a supervisor or a load balancer may give to any node. The high bits
of a process id therefore identify the session's node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.postgres.queries import BackendActivity

PIDS_PER_NODE = 1 << 18
PID_PREFIXES = (1 << 31) // PIDS_PER_NODE
CALL_TIMEOUT_MS = 5_000


class _Backend(NamedTuple):
    activity: BackendActivity
    secret: int
    on_signal: Callable[[bool], None]


class PostgresBackends:
    """The PostgreSQL sessions of one node."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._backends: dict[int, _Backend] = {}
        node.calls.serve(messages.SIGNAL_BACKEND, self._serve_signal)
        node.calls.serve(messages.LIST_BACKENDS, self._serve_list)

    def __len__(self) -> int:
        return len(self._backends)

    def activities(self) -> list[BackendActivity]:
        return [backend.activity for backend in self._backends.values()]

    @contextmanager
    def register(
        self, session_id: int, activity: BackendActivity, secret: int, on_signal: Callable[[bool], None]
    ) -> Iterator[int]:
        """Give a session a process id for the duration of the block. `on_signal` gets True if the session must end."""
        first = self._node.id % PID_PREFIXES * PIDS_PER_NODE
        candidates = (first + (session_id + step) % PIDS_PER_NODE for step in range(PIDS_PER_NODE))
        activity.pid = pid = next(pid for pid in candidates if pid not in self._backends)
        self._backends[pid] = _Backend(activity, secret, on_signal)
        try:
            yield pid
        finally:
            del self._backends[pid]

    async def visible_to(self, user: str) -> list[BackendActivity]:
        """Return a user's sessions on the nodes that respond, or all sessions if the user may run SHOW QUERIES."""
        node = self._node
        request = messages.ListBackends(None if node.meta.state.auth.permits(user, "SHOW_NODES") else user)
        responses = await node.calls.collect_responses(
            list(node.registered), messages.LIST_BACKENDS, request, node.deadline(CALL_TIMEOUT_MS)
        )
        return [activity for activities in responses.values() for activity in activities]

    async def _serve_list(self, request: messages.ListBackends, _: Deadline) -> list[BackendActivity]:
        return [activity for activity in self.activities() if request.user in (None, activity.user)]

    async def signal(self, request: messages.SignalBackend) -> bool:
        """Deliver a signal to a session on any node, and return whether the session exists. Raises CallerError."""
        node = self._node
        for owner in list(self._node.registered):
            if owner % PID_PREFIXES == request.pid // PIDS_PER_NODE and await node.calls.call(
                owner, messages.SIGNAL_BACKEND, request, node.deadline(CALL_TIMEOUT_MS)
            ):
                return True
        return False

    async def _serve_signal(self, request: messages.SignalBackend, _: Deadline) -> bool:
        backend = self._backends.get(request.pid)
        if backend is None or (request.user is None and request.secret != backend.secret):
            return False
        if request.user not in (None, backend.activity.user, self._node.meta.state.auth.administrator):
            raise CallerError(Status.NO_PERMISSION, "only the administrator can signal the session of another user")
        backend.on_signal(request.terminates)
        return True
