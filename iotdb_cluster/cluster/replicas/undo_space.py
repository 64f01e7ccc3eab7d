"""Decides whether the disks have room for the state that UNDO needs."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from iotdb_cluster.cluster.config import Settings

# These are multiples of `disk_free_min_bytes`, below which inserts are refused.
RESERVES_MIN = 1.5
URGENT_RESERVES = 1.125
NEGLIGIBLE_RESERVES = 1 / 16


def is_short_of_space(free_bytes: int, settings: Settings) -> bool:
    """Return whether a disk is too full to keep what statements remove."""
    return free_bytes < RESERVES_MIN * settings.disk_free_min_bytes


def is_nearly_full(free_bytes: int, settings: Settings) -> bool:
    """Return whether a node is about to refuse inserts."""
    return free_bytes < URGENT_RESERVES * settings.disk_free_min_bytes


def negligible_bytes(settings: Settings) -> float:
    """Return how much a node keeps even on a full disk, since removing it would not help."""
    return NEGLIGIBLE_RESERVES * settings.disk_free_min_bytes


@dataclass(slots=True)
class UndoSpace:
    """The room on all running nodes. `free_bytes()` returns their free space by node.

    Until `waived_until_ms`, on the monotonic clock, this node also runs statements for whose undo there is no room.
    """

    free_bytes: Callable[[], Mapping[int, int]] = dict
    waived_until_ms: float = -math.inf

    def short_nodes(self, settings: Settings) -> list[int]:
        return sorted(node for node, size in self.free_bytes().items() if is_short_of_space(size, settings))
