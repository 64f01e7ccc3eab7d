"""The commands of the nodetool port that set, show, resume and end the backup schedule."""

from __future__ import annotations

from msgspec import UNSET, structs

from iotdb_cluster.backup.capture import BARRIER_MS
from iotdb_cluster.backup.destinations import check_destination
from iotdb_cluster.backup.job_steps import BRIEF_RETRIES, open_destination, open_repository, reporting_faults
from iotdb_cluster.backup.repository.history import cluster_id_of
from iotdb_cluster.backup.repository.layout import Repository
from iotdb_cluster.backup.repository.pruning import expired_snapshots
from iotdb_cluster.backup.repository.stores import parse_location
from iotdb_cluster.backup.schedule import timing
from iotdb_cluster.backup.schedule.runs import open_scheduled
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
SNAPSHOTS_SHOWN_MAX = 100
_REMOVES_NONE = "this retention is shorter; it removes no snapshot yet, but will remove them earlier"
_NEEDS_OPTIONS = "this cluster has no backup schedule yet: give both --repository and --every"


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
        node = self._node
        await node.meta.barrier(node.deadline(BARRIER_MS))
        current = node.meta.state.backup_schedule
        interval_ms, retention = _checked_options(request, current)
        if request.repository is UNSET:  # this node need not have the repository, unless it must list snapshots
            current = _schedule_to_change(current)
            if _is_shorter(retention, current.retention) and not request.confirmed:
                raise _unconfirmed(await self._preview(current, retention))
            now_ms = node.world.clock.wall_ms()
            changed = BackupSchedule(
                current.repository, current.repository_id, interval_ms, retention, current.node, now_ms
            )
            await self._decide(commands.SetBackupSchedule(changed))
            return nodetool.ScheduleReport(self._status())

        await reporting_faults(check_destination(node, parse_location(request.repository)))
        repository = await open_destination(node, request.repository, BRIEF_RETRIES, may_replace=request.new_repository)
        if not request.confirmed:
            await self._check_retention(repository, retention, current)
        await self._start(repository, interval_ms, retention)
        return nodetool.ScheduleReport(self._status(), created=repository.is_new)

    async def _check_retention(
        self, repository: Repository, retention: Retention, current: BackupSchedule | None
    ) -> None:
        """Raise CallerError if a retention is shorter than the repository's, or is its first and removes snapshots."""
        identity = await reporting_faults(blocking(self._node.world, repository.identity))
        if current is not None and identity and identity == current.repository_id:
            if _is_shorter(retention, current.retention):
                raise _unconfirmed(await self._describe_removal(repository, retention) or _REMOVES_NONE)
        elif removal := await self._describe_removal(repository, retention):
            raise _unconfirmed(removal)

    async def _preview(self, schedule: BackupSchedule, retention: Retention) -> str:
        try:
            repository = await open_scheduled(self._node, schedule, BRIEF_RETRIES)
        except CallerError as error:
            return f"this retention is shorter, and only node {schedule.node} may list its effect ({error.message})"
        return await self._describe_removal(repository, retention) or _REMOVES_NONE

    async def _describe_removal(self, repository: Repository, retention: Retention) -> str:
        """Return a list of the snapshots that the next run would remove, or "" if there are none."""
        node = self._node
        snapshots, _ = await reporting_faults(blocking(node.world, repository.snapshots))
        history = [snapshot for snapshot in snapshots if snapshot.cluster_id == cluster_id_of(node.meta.state)]
        if history:  # the run first takes another
            history.append(structs.replace(history[-1], id="", taken_ms=node.world.clock.wall_ms()))
        if not (removed := expired_snapshots(retention, history)):
            return ""
        shown = ", ".join(removed[:SNAPSHOTS_SHOWN_MAX])
        if more := removed[SNAPSHOTS_SHOWN_MAX:]:
            shown += f", and {len(more):,} more up to {more[-1]}"
        return f"this retention would at once remove {len(removed):,} of {len(history) - 1:,} snapshots: {shown}"

    async def _resume(self, _: nodetool.ResumeSchedule) -> nodetool.ScheduleReport:
        await self._node.meta.barrier(self._node.deadline(BARRIER_MS))
        if (schedule := self._node.meta.state.backup_schedule) is None:
            text = "this cluster has no backup schedule: create one with `iotdb nodetool set-schedule`"
            raise CallerError(Status.START_UP_ERROR, text)
        if schedule.is_paused:
            await reporting_faults(check_destination(self._node, schedule.repository))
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


def _schedule_to_change(current: BackupSchedule | None) -> BackupSchedule:
    if current is None:
        raise CallerError(Status.ILLEGAL_PARAMETER, _NEEDS_OPTIONS)
    if current.is_paused:
        text = "the backup schedule is paused: give --repository to start it, or run `iotdb nodetool resume-schedule`"
        raise CallerError(Status.ILLEGAL_PARAMETER, text)
    return current


def _is_shorter(retention: Retention, earlier: Retention) -> bool:
    return any(new < old for new, old in zip(retention, earlier, strict=True))


def _unconfirmed(effect: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, f"{effect}. The schedule is unchanged: to apply this, add --yes")


def _checked_options(request: nodetool.SetSchedule, current: BackupSchedule | None) -> tuple[int, Retention]:
    """Return the interval and retention after a request. Raises CallerError unless they are usable."""
    if current is None and not request.interval_ms:
        raise CallerError(Status.ILLEGAL_PARAMETER, _NEEDS_OPTIONS)
    interval_ms = request.interval_ms or (current.interval_ms if current else 0)
    if not INTERVAL_MS_MIN <= interval_ms <= INTERVAL_MS_MAX:
        raise CallerError(Status.ILLEGAL_PARAMETER, "--every must be between a second and a year, such as 15m or 1d")
    if unknown := set(request.dropped_rules).difference(Retention._fields):
        raise CallerError(Status.ILLEGAL_PARAMETER, f"{min(unknown)!r} is not a rule of a retention")

    given = {name: value for name, value in nodetool.requested_retention(request)._asdict().items() if value}
    if current is not None:
        retention = current.retention._replace(**given)
    else:
        retention = Retention(**given) if given else DEFAULT_PERIODS
        if any(retention.counts[1:]):  # a number of snapshots alone is exact
            retention = retention._replace(keep_within_ms=KEEP_WITHIN_MS)
    if request.keep_within_ms is not UNSET:
        retention = retention._replace(keep_within_ms=request.keep_within_ms)
    retention = retention._replace(**dict.fromkeys(request.dropped_rules, 0))

    if not any(retention):
        raise CallerError(Status.ILLEGAL_PARAMETER, "a schedule needs at least one --keep option that is not 0")
    if (count := retention.keep_within_ms // interval_ms) > RECENT_SNAPSHOTS_MAX:
        raise CallerError(
            Status.ILLEGAL_PARAMETER,
            f"this would keep {count:,} recent snapshots, but the limit is {RECENT_SNAPSHOTS_MAX:,}: "
            "give a longer --every or a shorter --keep-within",
        )
    return interval_ms, retention
