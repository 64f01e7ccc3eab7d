"""The position of a node, which its peers remember in order to detect an older copy of its directories."""

from __future__ import annotations

import msgspec


class LogPosition(msgspec.Struct, frozen=True, array_like=True):
    """A point in a node's life: one of its starts, and the number of a batch that its log had synced in that start."""

    incarnation: int
    start: int
    token: int
    sequence: int
