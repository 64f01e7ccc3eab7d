"""Formats the progress of a membership change for the commands that wait for one."""

from __future__ import annotations

import math

from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.nodetool import Migration


def format_time_left(seconds: float) -> str:
    """Format an estimate such as `40 s`, `12 min` or `3 h 5 min`, rounding up."""
    if seconds < 100:
        return f"{max(1, math.ceil(seconds))} s"
    hours, minutes = divmod(math.ceil(seconds / 60), 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min"


def format_work_left(status: Migration) -> str:
    """Format the slots, bytes and time that are left."""
    text = f"{status.slots_left} slot{'' if status.slots_left == 1 else 's'} left"
    if status.bytes_left:
        text += f", {status.bytes_left / MIB:,.1f} MiB to copy"
        if status.left_s is not None and status.bytes_per_s is not None:
            text += f" at {status.bytes_per_s / MIB:.1f} MiB/s, about {format_time_left(status.left_s)} remaining"
    return text
