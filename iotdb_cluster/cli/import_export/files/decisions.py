"""The order of evidence by which import chooses between the possible readings of a file."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum


class Basis(IntEnum):
    """The kinds of evidence, from the strongest to the weakest."""

    OPTION = 1
    STATEMENT = 2  # a header, a line above the table, or another column
    VALUES = 3  # they rule out a reading, as 13 rules out a month
    CONVENTION = 4
    PATTERN = 5  # a regularity that could be a coincidence


@dataclass(frozen=True)
class Decision[Reading]:
    """The readings that the evidence leaves, and those that overruled evidence supports instead."""

    remaining: tuple[Reading, ...]
    basis: Basis | None  # the evidence that left one reading
    overruled: Mapping[Basis, tuple[Reading, ...]]

    @property
    def reading(self) -> Reading:
        return self.remaining[0]

    @property
    def is_open(self) -> bool:
        return len(self.remaining) > 1

    @property
    def is_guess(self) -> bool:
        """Whether neither an option nor the file proves the reading."""
        return self.is_open or self.basis in (Basis.CONVENTION, Basis.PATTERN)


def is_majority(results: Iterable[object]) -> bool:
    """Return whether more than half of the results of a test are true, which is not so if there are none."""
    return sum(1 if result else -1 for result in results) > 0


def decide[Reading](
    readings: Iterable[Reading],
    *,
    option: Collection[Reading] = (),
    stated: Collection[Reading] = (),
    possible: Collection[Reading] = (),
    usual: Collection[Reading] = (),
    pattern: Collection[Reading] = (),
) -> Decision[Reading]:
    """Narrow the readings by each kind of evidence in turn. Each argument has the readings that it supports, if any.

    Evidence that supports none of the remaining readings changes nothing. The caller can only ask about it.
    """
    candidates = remaining = tuple(dict.fromkeys(readings))
    decisive = None
    overruled = {}
    for basis, supported in zip(Basis, (option, stated, possible, usual, pattern), strict=True):
        if narrowed := tuple(reading for reading in remaining if reading in supported):
            remaining = narrowed
            if decisive is None and len(remaining) == 1:
                decisive = basis
        elif others := tuple(reading for reading in candidates if reading in supported):
            overruled[basis] = others
    return Decision(remaining, decisive, overruled)
