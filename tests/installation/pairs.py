"""Records and reports which steps have followed and overlapped each other."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import combinations_with_replacement, product

from tests.installation.steps import STEPS

Pair = tuple[str, str]


class Pairs:
    """A step follows those that have ended before it in its round or the previous one, and overlaps running ones."""

    def __init__(self) -> None:
        self.followed: set[Pair] = set()  # the earlier step first
        self.overlapped: set[Pair] = set()  # in both orders
        self._running: list[str] = []
        self._ended: list[str] = []
        self._previous_round: list[str] = []

    def begin_round(self) -> None:
        self._previous_round = self._ended
        self._ended = []

    @contextmanager
    def running(self, name: str) -> Iterator[None]:
        self.followed.update(product(self._previous_round + self._ended, [name]))
        self.overlapped.update(product(self._running, [name]), product([name], self._running))
        self._running.append(name)
        yield
        self._running.remove(name)
        self._ended.append(name)

    def add(self, other: Pairs) -> None:
        self.followed |= other.followed
        self.overlapped |= other.overlapped

    def summary(self) -> str:
        possible = _pairs_by_conflict()[""]
        return (
            f"{len(self.followed)} of {len(STEPS) ** 2} ordered pairs of steps have followed each other, and "
            f"{len(self.overlapped.intersection(possible))} of {len(possible)} possible pairs have overlapped"
        )

    def report(self) -> str:
        """Return a matrix of all pairs, and the pairs that cannot overlap with their reasons."""

        def cell(pair: Pair) -> str:
            otherwise = "x" if STEPS[pair[0]].conflict(STEPS[pair[1]]) else "."
            return ("f" if pair in self.followed else ".") + ("o" if pair in self.overlapped else otherwise)

        width = max(map(len, STEPS))
        lines = ["f: the column's step has followed the row's; o: they have overlapped; x: they cannot; .: not yet"]
        lines.append(" " * (width + 3) + "".join(f"{number:3}" for number in range(1, len(STEPS) + 1)))
        for number, name in enumerate(STEPS, 1):
            lines.append(f"{number:2} {name:{width}} " + " ".join(cell((name, other)) for other in STEPS))
        for reason, pairs in _pairs_by_conflict().items():
            if reason:
                lines += ["", f"These cannot overlap, because {reason}:", "  " + ", ".join(map("+".join, pairs))]
        return "\n".join(lines)


def _pairs_by_conflict() -> dict[str, list[Pair]]:
    pairs = defaultdict(list)
    for first, second in combinations_with_replacement(STEPS, 2):
        pairs[STEPS[first].conflict(STEPS[second])].append((first, second))
    return pairs
