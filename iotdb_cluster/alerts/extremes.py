"""Derives from a condition a test of the least and greatest values that a device has in a time range."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from iotdb_cluster.alerts.condition_text import Clause, Word, Words, comparisons, outermost
from iotdb_cluster.common.postgres.quoting import quote_name

_OTHER_OPERATORS = ("IS", "=", "<>", "!=", "IN", "LIKE", "ILIKE", "BETWEEN", "<", "<=", ">", ">=", "ANY", "ALL", "SOME")


class ExtremesTest(NamedTuple):
    """A test that holds if any row meets the condition. If it `is_exact`, it holds only then."""

    text: str
    is_exact: bool
    has_field: bool


_UNKNOWN = ExtremesTest("true", is_exact=False, has_field=False)


def extremes_test(
    clause: Clause, extremes: Mapping[str, tuple[str, str]], variable: Collection[str], numeric: Collection[str]
) -> ExtremesTest:
    """Return the test for rows without null or NaN. `extremes` names the two columns for each field of numbers.

    The `variable` columns are those that can differ between a device's rows. The `numeric` labels are converted.
    """
    if clause.parts:
        parts = [extremes_test(part, extremes, variable, numeric) for part in clause.parts]
        if clause.is_or and _UNKNOWN in parts:
            return _UNKNOWN
        field_count = sum(part.has_field for part in parts)  # two of them can hold in different rows
        is_exact = all(part.is_exact for part in parts) and (clause.is_or or field_count <= 1)
        text = (" OR " if clause.is_or else " AND ").join(part.text for part in parts)
        return ExtremesTest(f"({text})", is_exact, field_count > 0)
    if not (words := [word for word in clause.words if word.name in variable]):
        return ExtremesTest(clause.text(numeric), is_exact=True, has_field=False)
    if len(words) > 1 or words[0].name not in extremes or not _has_limit(clause, words[0]):
        return _UNKNOWN

    # If any value is beyond a limit, so is the least or the greatest.
    def with_column(name: str) -> str:
        column = Word(f" {quote_name(name)}", "")
        return clause._replace(words=[column if word is words[0] else word for word in clause.words]).text(numeric)

    return ExtremesTest(f"({' OR '.join(map(with_column, extremes[words[0].name]))})", is_exact=True, has_field=True)


def _has_limit(test: Clause, field: Word) -> bool:
    """Return whether a test only asks whether a field itself is above or below something."""

    def is_field(side: Words) -> bool:
        return len(side) == 1 and side[0] is field

    compared = list(comparisons(test))
    return bool(compared) and all(
        any(map(is_field, sides)) and not any(outermost(side, _OTHER_OPERATORS) for side in sides) for sides in compared
    )
