"""Finds columns that only repeat the time or number the rows, and so hold no values of their own."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC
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
from iotdb_cluster.common.time_units import DAY_NS


@dataclass(slots=True)
class RedundantColumn:
    """A column that has only repeated the time or numbered the rows in all parts read so far."""

    shape: CellShape
    time_order: DateOrder
    date_orders: tuple[DateOrder, ...] = tuple(DateOrder)  # those that its own dates may have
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
        while self.date_orders and not self._equals_time(strings, time_strings, self.date_orders[0]):
            self.date_orders = self.date_orders[1:]
        return bool(self.date_orders)

    def _continues_numbering(self, strings: Any) -> bool:
        numbers = try_cast(strings, pa.int64())
        if numbers is None:
            return False
        first = numbers[0].as_py() if self.next_number is None else self.next_number
        self.next_number = first + len(numbers)
        return bool(np.array_equal(np.asarray(numbers), first + np.arange(len(numbers))))

    def _equals_time(self, strings: Any, time_strings: Any, order: DateOrder) -> bool:
        column_times, is_valid = parse_times(strings, TimeRule(UTC, "ns", order=order))
        times, has_time = parse_times(time_strings, TimeRule(UTC, "ns", number_unit="ms", order=self.time_order))
        if self.shape is CellShape.DATE:
            times = times - times % DAY_NS
        elif self.shape is CellShape.TIME_OF_DAY:
            times = times % DAY_NS
        return bool(has_time.any() and (is_valid & (column_times == times))[has_time].all())


def redundancy_candidates(
    layout: FileLayout, shapes: Sequence[CellShape], indexes: Sequence[int], time_order: DateOrder
) -> dict[int, RedundantColumn]:
    """Return the columns that may be redundant. One with a declared type never is."""
    return {
        index: RedundantColumn(shapes[index], time_order)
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
