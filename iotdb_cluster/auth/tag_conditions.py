"""The conditions of grants by tag, such as `site IN ('north', 'east') AND unit = current_user`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.common.sql_names import sql_name


class TagTest(NamedTuple):
    """A test that a tag has one of the sorted `values`, or with `has_user` the name of the current user."""

    tag: str
    values: tuple[str, ...]
    has_user: bool = False

    @classmethod
    def of(cls, tag: str, choices: Iterable[str | None]) -> TagTest:
        """Return the test for these values, among which None stands for `current_user`."""
        distinct = set(choices)
        return cls(tag, tuple(sorted(value for value in distinct if value is not None)), None in distinct)

    @property
    def choices(self) -> set[str | None]:
        """The values, with None for `current_user`."""
        return {*self.values, None} if self.has_user else {*self.values}

    def __str__(self) -> str:
        name = sql_name(self.tag)
        values = [quote_string(value) for value in self.values] + ["current_user"] * self.has_user
        return f"{name} = {values[0]}" if len(values) == 1 else f"{name} IN ({', '.join(values)})"


type TagCondition = tuple[TagTest, ...]
"""Tests of different tags, all of which must hold."""


def condition_text(condition: TagCondition) -> str:
    return " AND ".join(map(str, condition))


def tags_of(condition: TagCondition) -> tuple[str, ...]:
    return tuple(test.tag for test in condition)


def with_tags(condition: TagCondition, names: Sequence[str]) -> TagCondition:
    return tuple(test._replace(tag=name) for test, name in zip(condition, names, strict=True))


def for_user(condition: TagCondition, user: str) -> TagCondition:
    """Replace `current_user` with a user's name."""
    return tuple(TagTest.of(test.tag, (*test.values, user)) if test.has_user else test for test in condition)


def split(condition: TagCondition, other: TagCondition) -> tuple[TagCondition | None, TagCondition | None]:
    """Divide a condition into a part that implies `other`, and the rest. None is an empty part.

    Only one list of values is divided. If that does not suffice, the whole condition is the rest.
    """
    choices = {test.tag: test.choices for test in condition}
    if any(test.choices.isdisjoint(choices.get(test.tag, ())) for test in other):
        return None, condition
    narrower = [test for test in other if not choices[test.tag] <= test.choices]
    if not narrower:
        return condition, None
    if len(narrower) > 1:
        return None, condition
    (divider,) = narrower

    def part(values: set[str | None]) -> TagCondition:
        return tuple(TagTest.of(test.tag, values) if test.tag == divider.tag else test for test in condition)

    return part(choices[divider.tag] & divider.choices), part(choices[divider.tag] - divider.choices)
