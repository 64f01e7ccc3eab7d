"""The commands of the nodetool port that set, show, resume and end the backup schedule."""

from __future__ import annotations

from msgspec import UNSET

from iotdb_cluster.backup.capture import BARRIER_MS
from iotdb_cluster.backup.job_steps import BRIEF_RETRIES, open_repository, reporting_faults
from iotdb_cluster.backup.repository.layout import Repository
from iotdb_cluster.backup.schedule import timing
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.retention import Retention
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.backup_schedule import BackupSchedule

INTERVAL_MS_MIN, INTERVAL_MS_MAX = 1_000, 366 * DAY_MS
RECENT_SNAPSHOTS_MAX = 3_000  # each backup and each prune reads all snapshots
DEFAULT_PERIODS = Retention(keep_daily=7, keep_weekly=4, keep_monthly=12)
KEEP_WITHIN_MS = 48 * HOUR_MS  # long enough to notice a mistake, and to find the last snapshot before it


class ScheduleCommands:
    """Serves the commands that concern the backup schedule."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self.commands = [
            nodetool.SetSchedule.served_by(self._set),
            nodetool.GetSchedule.served_by(self._show),
            nodetool.ResumeSchedule.served_by(self._resume),
            nodetool.EndSchedule.served_by(self._end),
        ]

    async def _set(self, request: nodetool.SetSchedule) -> nodetool.ScheduleReport:
        retention = _checked_retention(request)
        await self._node.meta.barrier(self._node.deadline(BARRIER_MS))
        repository = await open_repository(self._node, request.repository or "", BRIEF_RETRIES, create=True)
        await self._start(repository, request.interval_ms, retention)
        return nodetool.ScheduleReport(self._status(), created=repository.is_new)

    async def _resume(self, _: nodetool.ResumeSchedule) -> nodetool.ScheduleReport:
        await self._node.meta.barrier(self._node.deadline(BARRIER_MS))
        if (schedule := self._node.meta.state.backup_schedule) is None:
            text = "this cluster has no backup schedule: create one with `iotdb nodetool set-schedule`"
            raise CallerError(Status.START_UP_ERROR, text)
        if schedule.is_paused:
            repository = await open_repository(self._node, schedule.repository, BRIEF_RETRIES)
            await self._start(repository, schedule.interval_ms, schedule.retention)
        return nodetool.ScheduleReport(self._status())

    async def _start(self, repository: Repository, interval_ms: int, retention: Retention) -> None:
        """Bind the schedule to a repository that this node has opened. Its first run is due at once."""
        node = self._node
        identity = await reporting_faults(blocking(node.world, repository.ensure_identity))
        now_ms = node.world.clock.wall_ms()
        schedule = BackupSchedule(repository.location, identity, interval_ms, retention, node.id, now_ms)
        await self._decide(commands.SetBackupSchedule(schedule))

    async def _end(self, _: nodetool.EndSchedule) -> nodetool.ScheduleReport:
        await self._node.meta.barrier(self._node.deadline(BARRIER_MS))
        if self._node.meta.state.backup_schedule is not None:
            await self._decide(commands.EndBackupSchedule())
        return nodetool.ScheduleReport(None)

    async def _decide(self, command: commands.Command) -> None:
        deadline = self._node.deadline(BARRIER_MS)
        await self._node.meta.propose(command, deadline)
        await self._node.meta.settle(deadline)

    async def _show(self, _: nodetool.GetSchedule) -> nodetool.ScheduleReport:
        # Without a barrier, because an operator who has lost the quorum needs to know where the backups are.
        return nodetool.ScheduleReport(self._status())

    def _status(self) -> nodetool.ScheduleStatus | None:
        state, now_ms = self._node.meta.state, self._node.world.clock.wall_ms()
        if (schedule := state.backup_schedule) is None:
            return None
        return nodetool.ScheduleStatus(
            repository=schedule.repository,
            interval_ms=schedule.interval_ms,
            retention=schedule.retention._asdict(),
            node=schedule.node,
            paused=schedule.is_paused,
            overdue=timing.overdue_ms(schedule, now_ms) > 0,
            due_in_ms=timing.delay_ms(schedule, now_ms),
            waits_for=timing.obstacle(state),
            snapshot=schedule.snapshot,
            snapshot_age_ms=timing.age_ms(schedule.succeeded_ms, now_ms) if schedule.snapshot else None,
            failures=schedule.failures,
            error=schedule.error,
            prune_error=schedule.prune_error,
        )


def _checked_retention(request: nodetool.SetSchedule) -> Retention:
    """Return the retention of a new schedule. Raises CallerError unless it and the interval are usable."""
    if not INTERVAL_MS_MIN <= request.interval_ms <= INTERVAL_MS_MAX:
        raise CallerError(Status.ILLEGAL_PARAMETER, "--every must be between a second and a year, such as 15m or 1d")
    retention = nodetool.requested_retention(request)
    if not any(retention):
        retention = DEFAULT_PERIODS
    if request.keep_within_ms is UNSET and any(retention.counts[1:]):  # a number of snapshots alone is exact
        retention = retention._replace(keep_within_ms=KEEP_WITHIN_MS)
    if (count := retention.keep_within_ms // request.interval_ms) > RECENT_SNAPSHOTS_MAX:
        raise CallerError(
            Status.ILLEGAL_PARAMETER,
            f"this would keep {count:,} recent snapshots, but the limit is {RECENT_SNAPSHOTS_MAX:,}: "
            "give a longer --every or a shorter --keep-within",
        )
    return retention
