"""Remembers the statements that were too much work for the event loop, so that they are seldom tried there again."""

from __future__ import annotations

from collections.abc import Hashable

from iotdb_cluster.common.limits import INLINE_SKIPS_FIRST, INLINE_SKIPS_MAX, INLINE_SLOW_SHAPES_MAX


class SlowShapes:
    """Skips a shape a few times after a failure: twice as often after each further one, half as often after a success.

    A shape must include the user, because grants decide how many devices a text reads. The oldest is forgotten first.
    """

    def __init__(self) -> None:
        self._skips: dict[int, tuple[int, int]] = {}  # (skips remaining, total skips), by the hash of the shape

    def should_skip(self, shape: Hashable) -> bool:
        """Return whether a statement of this shape is skipped this time."""
        if not self._skips:
            return False
        remaining, total = self._skips.get(key := hash(shape), (0, 0))
        if remaining:
            self._skips[key] = remaining - 1, total
        return remaining > 0

    def record_success(self, shape: Hashable) -> None:
        if self._skips:
            _, before = self._skips.pop(key := hash(shape), (0, 0))
            if before > INLINE_SKIPS_FIRST:
                self._skips[key] = 0, before // 2

    def record_failure(self, shape: Hashable) -> None:
        _, before = self._skips.pop(key := hash(shape), (0, 0))
        if len(self._skips) >= INLINE_SLOW_SHAPES_MAX:
            self._skips.pop(next(iter(self._skips)))
        skips = min(2 * before or INLINE_SKIPS_FIRST, INLINE_SKIPS_MAX)
        self._skips[key] = skips, skips
