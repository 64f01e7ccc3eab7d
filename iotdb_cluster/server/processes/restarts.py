"""Decides whether, and when, a process that has ended is started again."""

from __future__ import annotations

from dataclasses import dataclass

from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DATA_UNUSABLE, REFUSED, UNREACHABLE

DELAY_S_MIN, DELAY_S_MAX = 0.1, 30.0
STABLE_S = 60.0  # a process that ran this long starts again with the shortest delay


@dataclass(frozen=True, slots=True)
class Exit:
    """The outcome of one run of a supervised process."""

    code: int  # negative: the signal that killed it
    seconds: float
    served: bool = False
    timed_out_joining: bool = False  # it waited for admission until the start timeout
    first_start: bool = False  # it is not a member yet, and no process of the machine has served


def should_restart(ended: Exit) -> bool:
    """Return whether restarting the process could succeed without an operator's intervention."""
    if ended.code == REFUSED:
        return ended.timed_out_joining  # another membership change can take hours
    if ended.code == UNREACHABLE:
        return not ended.first_start
    if ended.code in (BAD_ARGUMENTS, DATA_UNUSABLE):
        return ended.served
    return True


def next_delay_s(previous_s: float, ended: Exit) -> float:
    """Return the delay before the next start; `previous_s` is 0 before the first restart."""
    if ended.seconds >= STABLE_S:
        return DELAY_S_MIN
    return min(max(2 * previous_s, DELAY_S_MIN), DELAY_S_MAX)
