"""Which rows a statement selects, whether or not they exist. This is a stored format since cluster level 12."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from itertools import product

import msgspec

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.schema import Glob, PathPattern, join_path

RECORD_CHARS_MAX = 4_000  # of all selections of a statement; more are replaced by their bounds
_FIXED_CHARS = 60  # of a selection without its paths


class Effect(IntEnum):
    """What a statement does to the rows that it selects. The numbers are stored."""

    DELETES_POINTS = 1  # all that it selects
    DELETES_SERIES = 2  # all that it selects, with their points and attributes
    LOADS = 3  # writes values that do not depend on the stored ones
    SETS_FIELDS = 4
    SETS_ATTRIBUTES = 5
    OTHER = 6  # anything else, such as a delete of the rows with some values
    MERGES = 7  # fills empty cells with the values of a backup

    @property
    def deletes_all(self) -> bool:
        """Whether the selection alone says which points the statement removes."""
        return self in (Effect.DELETES_POINTS, Effect.DELETES_SERIES)

    @property
    def writes_rows(self) -> bool:
        """Whether the statement can add rows."""
        return self in (Effect.LOADS, Effect.MERGES)


class Selection(msgspec.Struct, frozen=True, array_like=True):
    """The points from `low` to `high` of the series that match one of the `globs`, or without any of all series.

    `columns` has the ids of the fields and attributes that the statement reads or sets, or is None for all of them.
    """

    database_id: int
    effect: Effect = Effect.OTHER
    low: int = INT64_MIN
    high: int = INT64_MAX
    globs: tuple[str, ...] = ()
    columns: tuple[int, ...] | None = None

    def includes(self, other: Selection) -> bool:
        """Return whether a record with this selection evidently needs no other one."""
        stands_for_all = self.effect is Effect.OTHER and self.columns is None
        return (
            self.database_id == other.database_id
            and self.low <= other.low <= other.high <= self.high
            and (not self.globs or self.globs == other.globs)
            and (stands_for_all or (self.effect, self.columns) == (other.effect, other.columns))
        )

    def may_meet(self, other: Selection) -> bool:
        """Return False only if no row can be in both."""
        if self.database_id != other.database_id or self.low > other.high or other.low > self.high:
            return False
        if not self.globs or not other.globs:
            return True
        mine, theirs = ([Glob.parse(text).enclosing_pattern.nodes for text in item.globs] for item in (self, other))
        return any(_may_match_same_path(*pair) for pair in product(mine, theirs))


def _may_match_same_path(left: Sequence[str], right: Sequence[str]) -> bool:
    return all(a == b or "*" in (a, b) for a, b in zip(left, right, strict=False))


def globs_of(patterns: Iterable[PathPattern]) -> tuple[str, ...]:
    """Return globs that match the same series as some patterns."""

    def globs(pattern: PathPattern) -> Iterator[Sequence[str]]:
        *parent, last = pattern.nodes
        if pattern.below and last == "*":
            yield [*parent, "**"]
            return
        yield pattern.nodes
        if pattern.below:
            yield [*pattern.nodes, "**"]

    return tuple(join_path(nodes) for pattern in patterns for nodes in globs(pattern))


def enclosing(selections: Sequence[Selection]) -> Selection:
    """Return one selection that has all rows of some selections of one database."""
    is_load = all(item.effect is Effect.LOADS for item in selections)
    low, high = min(item.low for item in selections), max(item.high for item in selections)
    return Selection(selections[0].database_id, Effect.LOADS if is_load else Effect.OTHER, low, high)


def within_limit(selections: Iterable[Selection]) -> tuple[Selection, ...]:
    """Return the selections of one statement or, if they are too long for its record, one for each database."""
    distinct = tuple(dict.fromkeys(selections))
    if sum(_FIXED_CHARS + sum(map(len, item.globs)) for item in distinct) <= RECORD_CHARS_MAX:
        return distinct
    by_database: dict[int, list[Selection]] = {}
    for item in distinct:
        by_database.setdefault(item.database_id, []).append(item)
    return tuple(map(enclosing, by_database.values()))
