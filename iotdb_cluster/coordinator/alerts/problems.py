"""Runs the checks of `iotdb doctor` on the leader of the meta group, for the receivers that want its problems."""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Awaitable, Callable

from iotdb_cluster.alerts.message_facts import digest
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.findings import LocatedFinding
from iotdb_cluster.coordinator.jobs.scheduler import JobScheduler, RecurringJob

logger = logging.getLogger(__name__)

INTERVAL_MS = 120_000
RECHECK_MS = 30_000  # a change counts only if the next checkup confirms it, so that a restart sends nothing
PROBLEMS_MAX = 100
_FIGURES = re.compile(r"\b\d[\d.,:]*(?: (?:ms|s|min|h|days|[KMGT]iB)\b)?")


def _identifier(finding: LocatedFinding) -> str:
    """Return what identifies a problem while its figures and its latest error change."""
    return digest(finding.node, _FIGURES.sub("", re.split("[:;]", finding.what)[0]))


class ProblemWatch:
    """Keeps the cluster's confirmed `problems` by identifier. They are None until this leader knows them.

    `checkups` counts the confirmations. The node's assembly sets `checkup`, which returns the findings of `doctor`.
    """

    checkup: Callable[[], Awaitable[list[LocatedFinding]]]

    def __init__(self, node: NodeContext, scheduler: JobScheduler) -> None:
        self._node = node
        self._due_ms = -math.inf
        self._previous: dict[str, LocatedFinding] | None = None
        self.problems: dict[str, LocatedFinding] | None = None
        self.checkups = 0
        scheduler.sources.append(self._jobs)

    def _jobs(self) -> list[RecurringJob]:
        receivers = self._node.meta.state.receivers.all()
        is_wanted = any(receiver.options.wants_problems and receiver.is_active for receiver in receivers)
        if not (is_wanted and self._node.meta.leads):
            self._previous = self.problems = None
            self._due_ms = -math.inf
        if not is_wanted:
            return []
        return [
            RecurringJob("problems", self._due_ms - self._node.world.clock.monotonic_ms(), self._check, writes=False)
        ]

    async def _check(self) -> None:
        try:
            findings = await self.checkup()
        except CallerError as error:
            logger.info("the checkup for receivers failed: %s", error.message)
            findings = [LocatedFinding(True, "", f"the checkup failed: {error.message}", "run iotdb doctor")]
        wrong = [finding for finding in findings if finding.wrong]
        current = {_identifier(finding): finding for finding in wrong[:PROBLEMS_MAX]}
        if (previous := self._previous) is not None:
            known = self.problems or {}
            # A problem begins, and ends, with two checkups in a row.
            lasting = {key: finding for key, finding in current.items() if key in previous or key in known}
            self.problems = {key: finding for key, finding in previous.items() if key in known} | lasting
            self.checkups += 1
        self._previous = current
        is_confirmed = self.problems is not None and self.problems.keys() == current.keys()
        self._due_ms = self._node.world.clock.monotonic_ms() + (INTERVAL_MS if is_confirmed else RECHECK_MS)
