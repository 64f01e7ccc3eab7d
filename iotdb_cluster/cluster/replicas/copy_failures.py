"""Slows down and reports the transfers of files that keep failing; see docs/design/copies.md."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.errors import NoRoom
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.runtime.world import World

logger = logging.getLogger(__name__)

# A transfer is stalled after this many failures over this time. An election or a restart is over sooner.
STALLED_FAILURES_MIN = 3
STALLED_MS_MIN = 10_000
RECOVERED_MS = 60_000  # a transfer is not reported while its latest attempt has run for longer than this
TRACKED_MAX = 4_096  # further failing transfers are not reported
SHOWN_MAX = 5
_BACKOFF = Backoff(first_ms=4_000, longest_ms=20_000)
_NO_ROOM_REMEDY = "free some space on that node, and the transfer continues; see docs/recovery.md, A stalled transfer"
_FAILURE_REMEDY = "check the logs and disks of both nodes; see docs/recovery.md, A stalled transfer"


@dataclass(slots=True)
class _FailingTransfer:
    is_needed: Callable[[], bool]
    since_ms: float
    retry_ms: float = 0.0  # when the pause after the latest failure ends
    failures: int = 0
    stalled_failures: int = 0
    reason: str = ""
    lacks_room: bool = False


class CopyFailures:
    """The consecutive failures of the transfers that a node drives, by a name such as "slot move 7"."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._failing: dict[str, _FailingTransfer] = {}

    def record(self, name: str, error: Exception, usual_pause_ms: float, is_needed: Callable[[], bool]) -> float:
        """Record a failed attempt, and return the pause before the next one in ms.

        The transfer is forgotten by `clear`, or once `is_needed()` is false.
        """
        now_ms = self._world.clock.monotonic_ms()
        if name not in self._failing and len(self._failing) >= TRACKED_MAX:
            return _BACKOFF.longest_ms
        transfer = self._failing.setdefault(name, _FailingTransfer(is_needed, now_ms))
        transfer.is_needed = is_needed
        transfer.reason = str(error) or "timed out"
        transfer.lacks_room = isinstance(error, NoRoom)
        transfer.failures += 1
        if transfer.failures >= STALLED_FAILURES_MIN and now_ms - transfer.since_ms >= STALLED_MS_MIN:
            transfer.stalled_failures += 1
            if transfer.stalled_failures == 1:
                logger.warning("%s", self._finding(name).sentence)
        pause_ms = max(usual_pause_ms, _BACKOFF.pause_ms(transfer.stalled_failures, self._world.random))
        transfer.retry_ms = now_ms + pause_ms
        return pause_ms

    def clear(self, name: str) -> None:
        """Forget the failures of a transfer that has ended or made lasting progress."""
        self._failing.pop(name, None)

    def is_due(self, name: str) -> bool:
        """Return whether the pause after a transfer's latest failure is over."""
        return name not in self._failing or self._failing[name].retry_ms <= self._world.clock.monotonic_ms()

    def forget_unneeded(self) -> None:
        self._failing = {name: transfer for name, transfer in self._failing.items() if transfer.is_needed()}

    def stalled(self) -> list[str]:
        """Return the names of the transfers that keep failing or waiting for space, oldest first."""
        oldest_ms = self._world.clock.monotonic_ms() - RECOVERED_MS
        return [name for name, item in self._failing.items() if item.stalled_failures and item.retry_ms > oldest_ms]

    def findings(self) -> Iterator[Finding]:
        """Yield a problem for each of the oldest stalled transfers, and one for all others."""
        names = self.stalled()
        yield from map(self._finding, names[:SHOWN_MAX])
        if len(names) > SHOWN_MAX:
            yield Finding.problem(f"{len(names)} transfers are stalled in all", "the node's log names the others")

    def _finding(self, name: str) -> Finding:
        transfer = self._failing[name]
        if transfer.lacks_room:
            return Finding.problem(f"{name} is waiting for disk space: {transfer.reason}", _NO_ROOM_REMEDY)
        return Finding.problem(
            f"{name} keeps failing ({transfer.failures} attempts): {transfer.reason}", _FAILURE_REMEDY
        )
