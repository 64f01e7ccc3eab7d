"""Counts what happened to every value that an import read."""

from __future__ import annotations

from dataclasses import astuple, dataclass


@dataclass(slots=True)
class ValueCounts:
    """The numbers of values that an import read, and of each of their four outcomes.

    A value is a cell outside the time and tag columns. `read` is counted independently, as a cross-check.
    """

    read: int = 0
    stored: int = 0
    empty: int = 0
    rejected: int = 0
    excluded: int = 0  # left out because of an option

    def __add__(self, other: ValueCounts) -> ValueCounts:
        return ValueCounts(*(left + right for left, right in zip(astuple(self), astuple(other), strict=True)))

    @property
    def is_balanced(self) -> bool:
        return self.read == self.stored + self.empty + self.rejected + self.excluded

    def __str__(self) -> str:
        return (
            f"{self.read:,} values read = {self.stored:,} stored + {self.empty:,} empty + {self.rejected:,} rejected"
            f" + {self.excluded:,} excluded by an option"
        )
