"""Keeps leadership away from a node for a while after it was sick or lost a group, and for longer after a relapse."""

from __future__ import annotations

from dataclasses import dataclass

PROBATION_MS_MAX = 16 * 60_000
FORGOTTEN_MS = 30 * 60_000  # a setback this long after the previous one counts as the first


@dataclass(slots=True)
class _Record:
    since_ms: float
    duration_ms: float


class Probation:
    """The probation periods of the members, as this node has observed them."""

    def __init__(self) -> None:
        self._records: dict[int, _Record] = {}

    def begin(self, node: int, now_ms: float, first_ms: float) -> None:
        """Start a node's probation again. It lasts `first_ms`, or twice as long as one that had already ended."""
        record = self._records.get(node)
        duration_ms = first_ms
        if record is not None and now_ms - record.since_ms < FORGOTTEN_MS:
            factor = 1 if self.is_running(node, now_ms) else 2
            duration_ms = min(max(first_ms, factor * record.duration_ms), PROBATION_MS_MAX)
        self._records[node] = _Record(now_ms, duration_ms)

    def is_running(self, node: int, now_ms: float, limit_ms: float = PROBATION_MS_MAX) -> bool:
        """Return whether a node is on probation, which is taken to last at most `limit_ms`."""
        record = self._records.get(node)
        return record is not None and now_ms - record.since_ms < min(record.duration_ms, limit_ms)

    def forget(self, node: int) -> None:
        """End a node's probation and forget its history."""
        self._records.pop(node, None)
