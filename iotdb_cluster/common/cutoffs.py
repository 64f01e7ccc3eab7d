"""Times before which rows have expired, for the devices of a table or of a view over the tree."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import Intervals, unite

type TagPath = tuple[str | None, ...]  # the values of the first tags


def shifted_cutoff(cutoff: int, duration: int) -> int:
    """Add a duration to a cutoff, unless it says that nothing has expired."""
    return cutoff if cutoff == INT64_MIN else max(INT64_MIN, min(cutoff + duration, INT64_MAX))


class Cutoffs:
    """A time for each device: that of the longest path in `by_path` with which its tags begin."""

    def __init__(self, by_path: Mapping[TagPath, int]) -> None:
        self.by_path: dict[TagPath, int] = {(): by_path.get((), INT64_MIN)}
        for path in sorted(by_path, key=len):
            if by_path[path] != self._of(path):
                self.by_path[path] = by_path[path]
        self.earliest, self.latest = min(self.by_path.values()), max(self.by_path.values())

    @classmethod
    def uniform(cls, time: int) -> Cutoffs:
        return cls({(): time})

    def _of(self, path: TagPath) -> int:
        while path not in self.by_path:
            path = path[:-1]
        return self.by_path[path]

    def __or__(self, other: Cutoffs) -> Cutoffs:
        """Return the later time for each device."""
        return Cutoffs({path: max(self._of(path), other._of(path)) for path in self.by_path | other.by_path})

    def __and__(self, other: Cutoffs) -> Cutoffs:
        """Return the earlier time for each device."""
        return Cutoffs({path: min(self._of(path), other._of(path)) for path in self.by_path | other.by_path})

    def until(self, later: Cutoffs) -> Intervals:
        """Return the times that lie, for some device, from this time up to that in `later`."""
        pairs = {(self._of(path), later._of(path)) for path in self.by_path | later.by_path}
        return unite([((low, end - 1),) for low, end in pairs if low < end])

    def shifted(self, duration: int) -> Cutoffs:
        if not duration:
            return self
        return Cutoffs({path: shifted_cutoff(time, duration) for path, time in self.by_path.items()})

    def lowered(self, expected: Cutoffs, targets: Cutoffs) -> Cutoffs:
        """Return the earlier of this time and the target for each device that has the expected time."""
        times = {path: self._of(path) for path in self.by_path | expected.by_path | targets.by_path}
        return Cutoffs(
            {path: min(time, targets._of(path)) if time == expected._of(path) else time for path, time in times.items()}
        )

    def covers(self, other: Cutoffs) -> bool:
        """Return whether no device has a later time in `other`."""
        return (self | other).by_path == self.by_path

    def of_groups(self, positions: Sequence[int], groups: Iterable[TagPath]) -> list[int]:
        """Return for each group a time that no device in it exceeds. It is exact if the positions are the first ones.

        A group consists of the values of the tags at `positions`, which are ascending.
        """
        leading = sum(index == position for index, position in enumerate(positions))
        possible: dict[TagPath, int] = {}  # the paths that also depend on other tags, by their values at `positions`
        for path, time in self.by_path.items():
            if len(path) > leading:
                values = tuple(path[position] for position in positions if position < len(path))
                possible[values] = max(time, possible.get(values, time))
        lengths = set(map(len, possible))
        return [
            max([self._of(group[:leading]), *(possible.get(group[:length], INT64_MIN) for length in lengths)])
            for group in groups
        ]
