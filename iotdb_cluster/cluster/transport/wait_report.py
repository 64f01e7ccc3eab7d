"""Records what a statement has waited for, to explain slow statements in the log."""

from __future__ import annotations

SLOW_MS = 1_000  # statements that take longer are logged with their waits
REASONS_MAX = 8
REASON_CHARS_MAX = 120
WAIT_MS_MIN = 20.0  # shorter waits are not recorded


class Waits:
    """The time that a statement has waited, in ms by reason. Concurrent waits are each counted in full.

    For a traced statement, `calls` has the count and total ms of its calls, by (node, method).
    """

    __slots__ = ("_ms", "calls")

    def __init__(self) -> None:
        self._ms: dict[str, float] = {}
        self.calls: dict[tuple[int, str], tuple[int, float]] | None = None

    def record_call(self, node: int, method: str, ms: float) -> None:
        if self.calls is not None:
            count, before = self.calls.get((node, method), (0, 0.0))
            self.calls[node, method] = count + 1, before + ms

    def add(self, reason: str, ms: float) -> None:
        """Record a wait, unless it is short or would add a reason beyond `REASONS_MAX`."""
        if ms < WAIT_MS_MIN:
            return
        reason = reason[:REASON_CHARS_MAX]
        if reason in self._ms or len(self._ms) < REASONS_MAX:
            self._ms[reason] = self._ms.get(reason, 0.0) + ms

    def __str__(self) -> str:
        """Format the waits, longest first."""
        parts = sorted(self._ms.items(), key=lambda item: (-item[1], item[0]))
        return "; ".join(f"{ms:.0f} ms: {reason}" for reason, ms in parts) or "no recorded waits"
