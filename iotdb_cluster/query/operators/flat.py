"""A tree of operators as a flat list of steps, each of which takes all rows at once and keeps no state."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Column, RowBatch, concat_rows
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation.windows import WindowBounds
from iotdb_cluster.query.programs import Points
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.runtime.cancellation import interruptible

PLACEHOLDER = "root.device_of_a_program"  # the device for which a flat plan is compiled


class FlatArguments(NamedTuple):
    """What differs between the runs of a flat plan: the device as results show it, and the windows to aggregate."""

    device: str
    windows: WindowBounds


type FlatStep = Callable[[RowBatch, FlatArguments], RowBatch]


@dataclass(slots=True)
class FlatPlan:
    """The series that a plan reads, and its steps, which get their rows joined by time in ascending order.

    `window_range` is set for an aggregation: whether its windows descend, and `low` and `high` of `WindowRuns`.
    For `end_rows`, see `Program`. With `last_rows`, the steps get what it makes of the latest points and the device.
    """

    series: Sequence[SeriesInfo] = ()
    low: int = INT64_MIN
    high: int = INT64_MAX
    descending: bool = False
    end_rows: int = 0
    last_rows: Callable[[Points, str], RowBatch] | None = None
    window_range: tuple[bool, int, int | None] | None = None
    keeps_rows: bool = True  # no step so far adds or drops rows
    steps: list[FlatStep] = field(default_factory=list)

    def add(self, step: Callable[[RowBatch], RowBatch], types: Sequence[DataType], *, keeps_rows: bool) -> None:
        """Add a step that returns columns of these types. It is called only if there are rows."""
        no_columns = [Column.nulls(kind, 0) for kind in types]
        self.steps.append(lambda rows, _: step(rows) if len(rows.times) else RowBatch(rows.times, no_columns))
        self.keeps_rows &= keeps_rows


def concat_batches(batches: Iterable[RowBatch], types: Sequence[DataType]) -> RowBatch:
    """Join any number of batches with columns of these types."""
    if listed := list(interruptible(batches)):
        return concat_rows(listed)
    return RowBatch(np.zeros(0, np.int64), [Column.nulls(kind, 0) for kind in types])


def reversed_rows(rows: RowBatch) -> RowBatch:
    return rows[np.arange(len(rows.times) - 1, -1, -1)]
