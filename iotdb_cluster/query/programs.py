"""The format of a program: one bounded read of a few devices, and a function that turns its rows into a result.

Both planners emit programs for the queries that they can prove to be of this form; see docs/design/programs.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from iotdb_cluster.common.columns import Column, Int64Array, RowBatch
from iotdb_cluster.storage import ValueBounds
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.types import Point

DEVICES_MAX = 256
FILTERED_DEVICES_MAX = 2_000  # if the program has `bounds`, with which storage skips most of their rows
SERIES_MAX = 200

type Points = dict[int, Point]
"""The latest points of some series, by their positions."""


class NotAProgram(Exception):
    """Raised if a query, or the data that it meets, needs the distributed path."""


class ProgramRows(NamedTuple):
    """Rows in the order of device and time. `owners` has the position of each row's device, or is None for one."""

    owners: Int64Array | None
    times: Int64Array
    columns: list[Column]


@dataclass(slots=True)
class Program:
    """Reads the rows with low <= time <= high that have a value in one of the `series` or in the `marker`.

    * `finish` computes the result from a column for each series. It may raise Abandoned or CallerError.
    * `end_rows`: if not 0, it needs only that many first rows of each device, or last ones if it is negative.
    * `is_latest`: it needs only the last row of each device, and the last value of each series.
    * `bounds`: it drops the rows outside any of them.
    """

    devices: Sequence[str]
    series: Sequence[SeriesKey]
    low: int
    high: int
    finish: Callable[[ProgramRows], RowBatch]
    marker: SeriesKey | None = None
    end_rows: int = 0
    is_latest: bool = False
    bounds: Sequence[ValueBounds] = ()
