"""The attribute values that come with the rows of a write."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, TextColumn, pick, text_words
from iotdb_cluster.common.errors import InvariantViolation

WORDS_BYTES_MAX = 32  # values up to this length are compared as 64-bit words

type LastValues = dict[str, dict[str, bytes]]  # by attribute key and device


class CarriedAttributes(NamedTuple):
    """Rows in the order of their write. Row i belongs to the device `names[numbers[i]]`, and `columns` are by key."""

    names: Sequence[str]
    numbers: Int64Array
    times: Int64Array
    columns: dict[str, Column]

    def rows_with(self, key: str, among: BoolArray | None = None) -> Int64Array:
        """Return the rows that have a value of an attribute."""
        valid = self.columns[key].valid
        if among is not None:
            valid = among if valid is None else valid & among
        return np.arange(len(self.numbers)) if valid is None else np.flatnonzero(valid)

    def _last_rows(self, rows: Int64Array) -> Int64Array:
        """Return for each device the last of these rows, or -1."""
        last = np.full(len(self.names), -1)
        np.maximum.at(last, self.numbers[rows], rows)
        return last

    def last_values(self, among: BoolArray | None = None) -> LastValues:
        """Return the last value of each attribute and device."""
        values = {}
        for key, column in self.columns.items():
            rows = self.rows_with(key, among)
            if len(self.names) < len(self.numbers):
                rows = (last := self._last_rows(rows))[last >= 0]
            values[key] = dict(zip(pick(self.names, self.numbers[rows]), column.values[rows].tolist(), strict=True))
        return values

    def varying_devices(self, key: str) -> set[str]:
        """Return the devices whose rows have several values of an attribute."""
        if len(self.names) == len(self.numbers):
            return set()
        column, rows = self.columns[key], self.rows_with(key)
        if not isinstance(texts := column.values, TextColumn):
            raise InvariantViolation("the values of an attribute are not texts")
        own, numbers = (texts, self.numbers) if column.valid is None else (texts[rows], self.numbers[rows])
        examples = np.zeros(len(self.names), np.int64)
        examples[numbers] = np.arange(len(rows))  # any row of each device
        examples, lengths = examples.take(numbers), own.lengths
        differs = lengths != lengths.take(examples)
        if (longest := int(lengths.max(initial=0))) <= WORDS_BYTES_MAX:
            for word in text_words(own, longest) if longest else ():
                differs |= word != word.take(examples)
        elif own.packed() != (others := own[examples]).packed():
            differs |= np.array(own.tolist(), object) != np.array(others.tolist(), object)
        return set(pick(self.names, np.unique(numbers[differs]))) if differs.any() else set()

    def first_times(self, key: str) -> dict[str, int]:
        """Return the earliest time at which each device has a value of an attribute."""
        rows = self.rows_with(key)
        first = np.full(len(self.names), np.iinfo(np.int64).max)
        np.minimum.at(first, self.numbers[rows], self.times[rows])
        return dict(zip(self.names, first.tolist(), strict=True))
