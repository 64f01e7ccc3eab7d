"""Counts the write requests that failed on each interface, and keeps the latest error of each kind."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from itertools import product
from typing import Literal, NamedTuple, get_args

from iotdb_cluster.common.errors import CallerError, CreationDenied, Status
from iotdb_cluster.common.findings import PROBLEM_MS, REPORTED_MS, Finding
from iotdb_cluster.common.terminal import printable
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.dialects.write_outcomes import most_severe, outcome_of
from iotdb_cluster.rpc.handler import Session

WriteInterface = Literal["Session API", "SQL", "REST", "Line protocol", "MQTT", "PostgreSQL"]
MESSAGE_CHARS_MAX = 300
_INSERT = re.compile(r"\s*insert\b", re.IGNORECASE)
_REMEDIES = {
    "permission": "GRANT the missing privilege to the sender's user, and send the rows again",
    "invalid": "correct the sender or the schema, and send the rows again",
}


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
        self._dropped: dict[tuple[str, str], RejectedKind] = {}
        self._repeated_ms: dict[tuple[str, str], int] = {}  # when a rejection last followed another within an hour
        # The requests with rows that can never be stored, by interface and reason.
        self.final_counts: dict[tuple[str, str], int] = dict.fromkeys(product(get_args(WriteInterface), _REMEDIES), 0)

    def add(
        self,
        interface: WriteInterface,
        sender: Session | str | None,
        error: CallerError,
        *,
        is_final: bool | None = None,
        is_itemized: bool = False,
    ) -> None:
        """Count a failed request. `sender` is the client's session, or else its address.

        If the error `is_final`, which by default follows from its outcome, the sender drops the rows. It then becomes a
        finding, unless it `is_itemized` in the findings on lines or topics.
        """
        cause = most_severe(error.parts) or error
        name = f"{sender.user} at {sender.client}" if isinstance(sender, Session) else sender or "an unknown client"
        # A message can quote invalid Unicode from the request, which JSON cannot encode.
        message = (cause.message or cause.code.name)[:MESSAGE_CHARS_MAX].encode(errors="replace").decode()
        latest = RejectedKind(interface, int(CURRENT_DIALECT.status.code(cause)), 1, self._wall_ms(), name, message)
        self._kinds[interface, latest.code] = _after(self._kinds.get((interface, latest.code)), latest)
        if is_final is None:
            is_final = isinstance(cause, CreationDenied) or outcome_of(cause).is_final
        if is_final:
            key = interface, "permission" if cause.code is Status.NO_PERMISSION else "invalid"
            self.final_counts[key] += 1
            if not is_itemized:
                earlier = self._dropped.get(key)
                if earlier is not None and latest.last_ms - earlier.last_ms < PROBLEM_MS:
                    self._repeated_ms[key] = latest.last_ms
                self._dropped[key] = _after(earlier, latest)

    def add_statements(self, statements: Sequence[str], session: Session | None, error: CallerError) -> None:
        """Count a request with one statement or a batch, if an INSERT among them has failed."""
        parts = error.parts if len(error.parts) == len(statements) else [error] * len(statements)
        outcomes = zip(statements, parts, strict=True)
        if cause := most_severe(
            part for sql, part in outcomes if part is not None and _INSERT.match(part.prepared_text or sql)
        ):
            self.add("SQL", session, cause)

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each interface and reason with a recent final rejection.

        A single one is only advice, because it is probably a typing error whose author has seen the response.
        """
        for (interface, reason), kind in list(self._dropped.items()):
            if (age_ms := max(self._wall_ms() - kind.last_ms, 0)) < REPORTED_MS:
                message = printable(kind.message)
                summary = f"{count_of(kind.requests, 'writes')} rejected ({interface}, {reason})"
                text = f"{summary}; last {age_ms // 60_000} min ago, from {kind.sender}: {message}"
                is_repeated = self._repeated_ms.get((interface, reason)) == kind.last_ms
                yield Finding(is_repeated and age_ms < PROBLEM_MS, text, _REMEDIES[reason])

    def kinds(self) -> list[RejectedKind]:
        return list(self._kinds.values())


def _after(earlier: RejectedKind | None, latest: RejectedKind) -> RejectedKind:
    return latest if earlier is None else latest._replace(requests=earlier.requests + 1)
