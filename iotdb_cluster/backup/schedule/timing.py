"""Decides when the backup schedule runs next, and when it is overdue."""

from __future__ import annotations

from random import Random

from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.backup_schedule import BackupSchedule, ScheduledRun
from iotdb_cluster.meta.grace import STEP_MS_MIN

RETRIES_MAX = 10  # after a failed run; the next attempt then waits for a whole interval
RETRY_PAUSES = Backoff(10_000, HOUR_MS)
# A backup may be late by one interval, within these limits, before the schedule is overdue.
LATENESS_MS_MIN, LATENESS_MS_MAX = 600_000, 2 * HOUR_MS


def obstacle(state: MetaState) -> str:
    """Return what a backup must wait for, or an empty string. Such a wait does not use up the retries."""
    if state.restoring:
        return "the end of a restore"
    return "the end of a slot move" if state.moves else ""


def delay_ms(schedule: BackupSchedule, now_ms: int) -> int:
    """Return the time until the next run. It is 0 if the clock has been set back since that run was planned."""
    left_ms = schedule.due_ms - now_ms
    return left_ms if 0 < left_ms <= schedule.interval_ms + STEP_MS_MIN else 0


def next_due_ms(schedule: BackupSchedule, run: ScheduledRun, now_ms: int, random: Random, *, is_changing: bool) -> int:
    """Return the Unix time of the run after one that has just ended.

    While the membership `is_changing`, the retries do not end, because each new slot move fails a running backup.
    """
    if run.snapshot:
        return run.began_ms + schedule.interval_ms
    retry = (schedule.failures + 1) % (RETRIES_MAX + 1) or (RETRIES_MAX if is_changing else 0)
    pause_ms = RETRY_PAUSES.pause_ms(retry, random) if retry else schedule.interval_ms
    return now_ms + int(min(pause_ms, schedule.interval_ms))


def age_ms(time_ms: int, now_ms: int) -> int:
    """Return the age of a backup. One that a wrong clock has dated in the future must not count as fresh."""
    return abs(now_ms - time_ms)


def overdue_ms(schedule: BackupSchedule | None, now_ms: int) -> int:
    """Return for how long a schedule has been overdue, or 0."""
    if schedule is None or schedule.is_paused:
        return 0
    allowed_ms = min(max(schedule.interval_ms, LATENESS_MS_MIN), LATENESS_MS_MAX)
    if schedule.snapshot:
        return max(0, age_ms(schedule.succeeded_ms, now_ms) - schedule.interval_ms - allowed_ms)
    return max(0, age_ms(schedule.since_ms, now_ms) - allowed_ms)
