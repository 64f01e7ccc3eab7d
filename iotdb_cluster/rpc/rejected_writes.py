"""Counts the write requests that failed on each interface, and keeps the latest error of each kind."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Literal, NamedTuple, TypeAlias

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.dialects.write_outcomes import most_severe
from iotdb_cluster.rpc.handler import Session

WriteInterface: TypeAlias = Literal["Session API", "SQL", "REST", "Line protocol", "MQTT"]
MESSAGE_CHARS_MAX = 300
_INSERT = re.compile(r"\s*insert\b", re.IGNORECASE)


class RejectedKind(NamedTuple):
    """The failed requests of one interface and status code. The last three fields describe the latest of them."""

    interface: str
    code: int
    requests: int
    last_ms: int
    sender: str
    message: str


class RejectedWrites:
    """The writes that failed in full or in part since the node started. There are only as many kinds as status codes.

    Only one thread records each interface, and entries are replaced whole, so no lock is needed.
    """

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._kinds: dict[tuple[str, int], RejectedKind] = {}

    def add(self, interface: WriteInterface, sender: Session | str | None, error: CallerError) -> None:
        """Count a failed request. `sender` is the client's session, or else its address."""
        cause = most_severe(error.parts) or error
        key = interface, int(CURRENT_DIALECT.status.code(cause))
        requests = self._kinds[key].requests + 1 if key in self._kinds else 1
        name = f"{sender.user} at {sender.client}" if isinstance(sender, Session) else sender or "an unknown client"
        # A message can quote invalid Unicode from the request, which JSON cannot encode.
        message = (cause.message or cause.code.name)[:MESSAGE_CHARS_MAX].encode(errors="replace").decode()
        self._kinds[key] = RejectedKind(*key, requests, self._wall_ms(), name, message)

    def add_statement(self, sql: str, session: Session | None, error: CallerError) -> None:
        """Count a failed statement if it is an INSERT."""
        if _INSERT.match(sql):
            self.add("SQL", session, error)

    def kinds(self) -> list[RejectedKind]:
        return list(self._kinds.values())
