"""Tells `iotdb doctor` and the console whether backups protect the cluster.

The console is not only for administrators, so these findings name no location, and quote no error that might.
"""

from __future__ import annotations

from collections.abc import Iterator

from iotdb_cluster.backup.repository.history import OTHER_HISTORY
from iotdb_cluster.backup.repository.locks import is_busy_error
from iotdb_cluster.backup.schedule import timing
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.common.wording import rounded_duration
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.backup_schedule import BackupSchedule

UNSCHEDULED_AGE_MS_MAX = 8 * DAY_MS  # a weekly timer gets no advice
FAILURES_TOLERATED = 2  # in a row, as while a node restarts; they take about half a minute
PRUNE_FAILURE_MS_MAX = DAY_MS  # for which a restore or verification on another node may keep prunes out

_SET_SCHEDULE = "run `iotdb nodetool set-schedule`; see docs/backup.md, Scheduling"
_SEE_REASON = "`iotdb nodetool schedule` shows the reason; see docs/backup.md, Scheduling"
PAUSED_SCHEDULE = Finding.advice(
    "the backup schedule is paused, because this cluster was restored",
    "if it replaces the original, run `iotdb nodetool resume-schedule`, and otherwise `iotdb nodetool end-schedule`",
)


def backup_findings(state: MetaState, now_ms: int) -> Iterator[Finding]:
    """Yield the findings about backups. Only a schedule that fails is a problem, because some clusters need none."""
    schedule, last = state.backup_schedule, state.backups.last
    if schedule is not None:
        yield from _schedule_findings(state, schedule, now_ms)
    elif last is None:
        yield Finding.advice("the cluster has no backup, and replicas do not protect against a mistake", _SET_SCHEDULE)
    elif (age_ms := timing.age_ms(last.taken_ms, now_ms)) > UNSCHEDULED_AGE_MS_MAX:
        yield Finding.advice(f"the last backup is {rounded_duration(age_ms)} old", _SET_SCHEDULE)
    if state.backups.is_on_data_disk:
        description = "the last backup is on the same file system as a node's data, so one failure can destroy both"
        yield Finding.advice(description, "back up to another disk, a network mount or S3; see docs/backup.md")


def _schedule_findings(state: MetaState, schedule: BackupSchedule, now_ms: int) -> Iterator[Finding]:
    if schedule.is_paused:
        yield PAUSED_SCHEDULE
    elif OTHER_HISTORY in schedule.error:
        yield Finding.problem(f"the backup schedule takes no snapshots: its repository {OTHER_HISTORY}", _SEE_REASON)
    elif timing.overdue_ms(schedule, now_ms):
        age = rounded_duration(timing.age_ms(schedule.succeeded_ms or schedule.since_ms, now_ms))
        latest = f"its last snapshot is {age} old" if schedule.snapshot else f"it has taken no snapshot in {age}"
        waiting = f", and it waits for {obstacle}" if (obstacle := timing.obstacle(state)) else ""
        yield Finding.problem(f"the backup schedule is overdue: {latest}{waiting}", _SEE_REASON)
    elif schedule.failures:
        description = "the last scheduled backup has failed, and will be repeated"
        yield Finding(schedule.failures > FAILURES_TOLERATED, description, _SEE_REASON)

    if schedule.prune_error:
        failing_ms = schedule.succeeded_ms - max(schedule.pruned_ms, schedule.since_ms)
        description = "the backup schedule could not prune its repository, which therefore grows"
        is_passing = is_busy_error(schedule.prune_error) and failing_ms <= PRUNE_FAILURE_MS_MAX
        yield Finding(not is_passing, description, _SEE_REASON)
