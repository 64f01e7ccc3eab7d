"""Statistics of client calls by method: their number, durations and error codes."""

from __future__ import annotations

from collections.abc import Iterable

from iotdb_cluster.common.histogram import Durations

OTHERS = "other"  # methods that are unknown or do nothing


class MethodStats(Durations):
    """The durations and failures of one method's calls."""

    __slots__ = ("failures",)

    def __init__(self) -> None:
        super().__init__()
        self.failures: dict[int, int] = {}  # by status code

    def record_failure(self, code: int) -> None:
        """Count a failure with this status code. The call's duration is recorded separately, by `add`."""
        self.failures[code] = self.failures.get(code, 0) + 1


class CallStats:
    """The call statistics of all methods. Unknown method names share one entry."""

    def __init__(self, methods: Iterable[str]) -> None:
        self.by_method = {name: MethodStats() for name in (*methods, OTHERS)}
        self._others = self.by_method[OTHERS]

    def of(self, method: str) -> MethodStats:
        return self.by_method.get(method, self._others)

    @property
    def count(self) -> int:
        return sum(stats.count for stats in self.by_method.values())

    @property
    def failed(self) -> int:
        return sum(sum(stats.failures.values()) for stats in self.by_method.values())
