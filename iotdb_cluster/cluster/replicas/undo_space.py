"""Decides whether the disks have room for the state that UNDO needs."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from iotdb_cluster.cluster.config import Settings

RESERVES_MIN = 1.5  # kept state goes before inserts are refused


def is_short_of_space(free_bytes: int, settings: Settings) -> bool:
    """Return whether a disk is too full to keep what statements remove."""
    return free_bytes < RESERVES_MIN * settings.disk_free_min_bytes


@dataclass(slots=True)
class UndoSpace:
    """The room on all running nodes. `free_bytes()` returns their free space by node.

    Until `waived_until_ms`, on the monotonic clock, this node also runs statements for whose undo there is no room.
    """

    free_bytes: Callable[[], Mapping[int, int]] = dict
    waived_until_ms: float = -math.inf

    def short_nodes(self, settings: Settings) -> list[int]:
        return sorted(node for node, size in self.free_bytes().items() if is_short_of_space(size, settings))
