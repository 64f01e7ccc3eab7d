"""Finds columns that only repeat the time or number the rows, and so hold no values of their own."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC
from itertools import product
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.column_roles import CellShape
from iotdb_cluster.cli.import_export.files.headers import parse_header
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DateOrder
from iotdb_cluster.cli.import_export.files.times import TimeRule, parse_times
from iotdb_cluster.cli.import_export.files.values import to_mask, trim_cells, try_cast
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.time_units import DAY_MS, DAY_NS

_SAMPLE_ROWS = 200

ParsedTimes = tuple[Int64Array, BoolArray]  # times and their validity mask, as from `parse_times`


def _sample_times(layout: FileLayout, indexes: Sequence[int], order: DateOrder) -> ParsedTimes:
    rows = layout.sample[:_SAMPLE_ROWS]
    strings = [" ".join(row[index].strip() for index in indexes if index < len(row)) for row in rows]
    return parse_times(pa.array(strings, pa.string()), TimeRule(UTC, order=order))


def _days(times: ParsedTimes) -> ParsedTimes:
    return times[0] // DAY_MS, times[1]


def _are_equal(left: ParsedTimes, right: ParsedTimes) -> bool:
    """Return whether two columns have valid times in the same rows, at least one, and those times are equal."""
    valid = left[1]
    return bool(valid.any() and np.array_equal(valid, right[1]) and np.array_equal(left[0][valid], right[0][valid]))


@dataclass(slots=True)
class RedundantColumn:
    """A column that has only repeated the time or numbered the rows in all parts read so far."""

    shape: CellShape
    date_orders: tuple[tuple[DateOrder, DateOrder], ...] = tuple(product(DateOrder, DateOrder))  # its own, the time's
    next_number: int | None = None

    @property
    def reason(self) -> str:
        return "contains row numbers" if self.shape is CellShape.NUMBER else "repeats the time"

    def is_still_redundant(self, column: Any, time_strings: Any) -> bool:
        """Check the next part of the file, and return whether the column is still redundant."""
        strings = trim_cells(column)
        filled = to_mask(pc.not_equal(strings, ""))
        if not filled.any():
            return True
        strings, time_strings = strings.filter(filled), time_strings.filter(filled)
        if self.shape is CellShape.NUMBER:
            return self._continues_numbering(strings)
        if self.shape is CellShape.TIME_OF_DAY:
            strings = pc.binary_join_element_wise("1970-01-01 ", strings, "")
        while self.date_orders and not self._equals_time(strings, time_strings, *self.date_orders[0]):
            self.date_orders = self.date_orders[1:]
        return bool(self.date_orders)

    def _continues_numbering(self, strings: Any) -> bool:
        numbers = try_cast(strings, pa.int64())
        if numbers is None:
            return False
        first = numbers[0].as_py() if self.next_number is None else self.next_number
        self.next_number = first + len(numbers)
        return bool(np.array_equal(np.asarray(numbers), first + np.arange(len(numbers))))

    def _equals_time(self, strings: Any, time_strings: Any, order: DateOrder, time_order: DateOrder) -> bool:
        column_times, is_valid = parse_times(strings, TimeRule(UTC, "ns", order=order))
        times, has_time = parse_times(time_strings, TimeRule(UTC, "ns", number_unit="ms", order=time_order))
        if self.shape is CellShape.DATE:
            times = times - times % DAY_NS
        elif self.shape is CellShape.TIME_OF_DAY:
            times = times % DAY_NS
        return bool(has_time.any() and (is_valid & (column_times == times))[has_time].all())


def redundancy_candidates(
    layout: FileLayout, shapes: Sequence[CellShape], indexes: Sequence[int]
) -> dict[int, RedundantColumn]:
    """Return the columns that may be redundant. One with a declared type never is."""
    return {
        index: RedundantColumn(shapes[index])
        for index in indexes
        if parse_header(layout.names[index]).declared is None
        and (
            shapes[index] in (CellShape.DATE, CellShape.DATETIME)
            or (
                shapes[index] is CellShape.TIME_OF_DAY
                and any(":" in row[index] for row in layout.sample if index < len(row))
            )
            or (shapes[index] is CellShape.NUMBER and not layout.names[index] and len(layout.sample) > 1)
        )
    }


def order_from_other_column(layout: FileLayout, shapes: Sequence[CellShape], time: tuple[int, ...]) -> DateOrder | None:
    """Infer the order of the time column's dates from another, unambiguous date column; None if unknown."""
    for index, shape in enumerate(shapes):
        if index in time or shape not in (CellShape.DATE, CellShape.DATETIME):
            continue
        days, month_first, _ = (_days(_sample_times(layout, (index,), order)) for order in DateOrder)
        fits = [order for order in DateOrder if _are_equal(_days(_sample_times(layout, time, order)), days)]
        if len(fits) == 1 and _are_equal(days, month_first):
            return fits[0]
    return None
