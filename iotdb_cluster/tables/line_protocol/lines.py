"""Parsed lines, and the reasons for which lines are rejected."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Int32Array, Int64Array, TextColumn
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Category

UNSIGNED_SUFFIX = "__uint64"  # names the STRING field for values from 2^63, which no numeric type holds
REASONS_SHOWN_MAX = 20
LINES_SHOWN_MAX = 100  # for each reason


class LineKey(NamedTuple):
    """A tag or field, with its name as the line spells it."""

    name: str
    category: Category
    type: ClientType


@dataclass(slots=True)
class Lines:
    """Lines of one measurement, in order. Value i belongs to line `rows[i]` and to `keys[columns[i]]`.

    `values` holds an integer, a boolean, the bits of a double, or `start << 32 | length` of a string in `data`.
    `remainders` are the nanoseconds that were cut off `times`. Rejecting a line clears its `accepted` flag.
    """

    measurement: str
    numbers: Int64Array
    times: Int64Array
    remainders: Int64Array
    accepted: BoolArray
    keys: list[LineKey]
    rows: Int32Array
    columns: Int32Array
    values: Int64Array
    data: bytes
    has_backslashes: bool = True  # False if `data` is known to have no two in a row

    @property
    def table(self) -> str:
        return self.measurement.lower()

    def strings(self, values: Int64Array) -> TextColumn:
        return TextColumn.gather(self.data, values >> 32, values & 0xFFFFFFFF)

    def is_tag(self) -> BoolArray:
        """Return for each value whether it is that of a tag."""
        return np.array([key.category is Category.TAG for key in self.keys], np.bool_).take(self.columns)

    def reject(self, rows: Array, error: CallerError, rejections: Rejections) -> None:
        """Reject those of the rows that are still accepted."""
        rows = np.unique(rows[self.accepted[rows]])
        self.accepted[rows] = False
        rejections.add(self.numbers[rows], error)


class Rejections:
    """Line numbers, grouped by the error that rejects them."""

    def __init__(self) -> None:
        self._groups: dict[str, tuple[CallerError, list[Int64Array]]] = {}

    def add(self, numbers: Int64Array, error: CallerError) -> None:
        if len(numbers):
            self._groups.setdefault(error.message, (error, []))[1].append(numbers)

    def extend(self, other: Rejections) -> None:
        for error, numbers in other.groups():
            self.add(numbers, error)

    def __bool__(self) -> bool:
        return bool(self._groups)

    def groups(self) -> list[tuple[CallerError, Int64Array]]:
        """Return each error with its ascending line numbers, in the order of the first lines."""
        groups = [(error, np.sort(np.concatenate(parts))) for error, parts in self._groups.values()]
        return sorted(groups, key=lambda group: group[1][0])

    def first_lines(self) -> list[tuple[int, str]]:
        """Return the numbers and messages of the first rejected lines."""
        groups = self.groups()[:LINES_SHOWN_MAX]
        lines = [(number, error.message) for error, numbers in groups for number in numbers[:LINES_SHOWN_MAX].tolist()]
        return sorted(lines)[:LINES_SHOWN_MAX]

    def summary(self) -> str:
        """Describe the rejections. Telegraf recognizes "partial write" and does not send the lines again."""
        groups = self.groups()
        parts = [f"{_format_line_numbers(numbers)}: {error.message}" for error, numbers in groups[:REASONS_SHOWN_MAX]]
        if len(groups) > REASONS_SHOWN_MAX:
            others = np.sort(np.concatenate([numbers for _, numbers in groups[REASONS_SHOWN_MAX:]]))
            parts.append(f"{_format_line_numbers(others)}: other errors")
        return f"partial write: {'; '.join(parts)} dropped={sum(len(numbers) for _, numbers in groups)}"


def _format_line_numbers(numbers: Int64Array) -> str:
    more = f" and {len(numbers) - LINES_SHOWN_MAX} more" if len(numbers) > LINES_SHOWN_MAX else ""
    return f"line{'s' * (len(numbers) > 1)} {', '.join(map(str, numbers[:LINES_SHOWN_MAX].tolist()))}{more}"
