"""The interface through which a query reads tables, views and information_schema.

Reads are `query.requests.Steps`: generators whose requests the coordinator sends to the data groups. Arrow types are
those of `tables.arrays`. Time bounds are inclusive, and TTLs are applied.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Protocol

import numpy as np
import pyarrow as pa
from msgspec import structs

from iotdb_cluster.common.columns import Array, BoolArray, Int64Array
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.devices.sets import DeviceSelection, MatchedMeasurementSet
from iotdb_cluster.query.requests import Needs, Steps
from iotdb_cluster.tables.arrays import integer_array, to_int64
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.scans.fragments import UNCONDITIONAL, Fragment, FragmentConditions


class ListForm(Enum):
    """How a list represents the devices that a scan needs."""

    COMPLETE = auto()  # it names each of them
    SAMPLE = auto()  # it names only the first few
    MERGED = auto()  # its one entry has the rows of all, and can be read only by `AggregateScan` and `LatestScan`


@dataclass(frozen=True, slots=True)
class DeviceFilter:
    """The devices that a scan needs: those with rows in [low, high] and these `tags` values, with only `columns`.

    A list that would be long may have the `short_form` instead. A reader that `prefers_cached` takes a cached list
    of all devices in place of a search for those with rows. One that `needs_idle` also gets the devices without rows.
    """

    tags: Mapping[str, Collection[str]]
    columns: Collection[str]
    low: int = INT64_MIN
    high: int = INT64_MAX
    short_form: ListForm = ListForm.COMPLETE
    prefers_cached: bool = False
    needs_idle: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class DeviceList:
    """Devices of a table. `labels` has a large_string array for each wanted tag and attribute, in the table's order.

    Only the reader uses `selection`.
    """

    table: Table
    labels: Mapping[str, pa.Array]
    selection: DeviceSelection
    form: ListForm = ListForm.COMPLETE

    def __len__(self) -> int:
        return len(self.selection)

    def take(self, positions: Array) -> DeviceList:
        """Return the devices at these distinct, ascending positions."""
        if len(positions) == 1:
            labels = {name: values.slice(positions.item(0), 1) for name, values in self.labels.items()}
        else:
            indexes = integer_array(positions)
            labels = {name: values.take(indexes) for name, values in self.labels.items()}
        return DeviceList(self.table, labels, self.selection.take(positions), self.form)

    def revealed(self, first: int = INT64_MIN) -> DeviceList:
        """Return a list whose reads also return the rows from `first` on that a TTL hides, unless they are erased."""
        sets = [_revealed(members, first) for members in self.selection.sets]
        return replace(self, selection=replace(self.selection, sets=sets))

    def revealed_from(self, cutoffs: Cutoffs) -> DeviceList:
        """Return a list that is `revealed` from each device's own cutoff on. This list must have all tags."""
        if cutoffs.earliest == cutoffs.latest or not len(self):
            return self.revealed(cutoffs.latest)
        tags = [self.labels[tag.name].to_pylist() for tag in self.table.tags]
        firsts = cutoffs.of_groups(range(len(tags)), zip(*tags, strict=True))
        pairs, set_of = np.unique(np.column_stack([self.selection.set_of, firsts]), return_inverse=True, axis=0)
        sets = [_revealed(self.selection.sets[number], first) for number, first in pairs.tolist()]
        return replace(self, selection=replace(self.selection, set_of=set_of, sets=sets))

    def groups(self, labels: Collection[str]) -> Int64Array:
        """Return for each device the position of the first one that has the same values of these labels."""
        if len(self) <= 1 or (self.table.view is None and all(tag.name in labels for tag in self.table.tags)):
            return np.arange(len(self))
        return label_groups((self.labels[label] for label in labels), len(self))


def _revealed(members: MatchedMeasurementSet, first: int) -> MatchedMeasurementSet:
    return structs.replace(members, visible_from=min(first, members.visible_from))


def label_groups(labels: Iterable[pa.Array], count: int) -> Int64Array:
    """Return for each of `count` positions the first one at which all arrays have the same values."""
    groups: Int64Array = np.zeros(count, np.int64)
    for number, values in enumerate(labels):
        encoded = values.dictionary_encode(null_encoding="encode")
        if number:
            encoded = integer_array(groups * count + to_int64(encoded.indices)).dictionary_encode()
        codes, firsts = to_int64(encoded.indices), np.full(len(encoded.dictionary), count)
        np.minimum.at(firsts, codes, np.arange(count))
        groups = firsts[codes]
    return groups


@dataclass(frozen=True, slots=True, eq=False)
class RowScan:
    """A request for the `columns` of every row of `devices` in [low, high], even if all its fields are null.

    Tags and attributes are `arrays.LABEL_TYPE`. Name at least one column. The rows of each device ascend in time, but
    devices are in no particular order. `rows_each`, unless it is 0: only that many first rows of each device are
    needed, or last rows if it is negative; more may be returned. `rows_max`, unless it is 0: any that many rows
    are enough. If it `is_bounded`, the rows have been counted, and fit in memory together.

    `with_positions` adds a last column with each row's position in `devices`. The rows of a device are consecutive.
    """

    devices: DeviceList
    columns: tuple[str, ...]
    low: int = INT64_MIN
    high: int = INT64_MAX
    rows_each: int = 0
    rows_max: int = 0
    is_bounded: bool = False
    with_positions: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class EdgeRows:
    """Collects the edges of a fragment with neighbors. All rows of a device that `is_shared` are edges."""

    is_shared: BoolArray
    batches: list[pa.RecordBatch] = field(default_factory=list)
    held: Reservation = field(default_factory=lambda: Reservation("the rows of a window function"))

    def add(self, batch: pa.RecordBatch) -> None:
        self.held.add(batch.nbytes)
        self.batches.append(batch)


@dataclass(frozen=True, slots=True, eq=False)
class FragmentScan:
    """A request to run a SQL fragment over the rows of `devices` in [low, high]. The results are unordered.

    The column `device` is a position in `devices`: of the row's device, or if rows are grouped, its entry in `groups`.
    With `conditions`, reading the first batch may raise FragmentDeclinedError.
    """

    devices: DeviceList
    fragment: Fragment
    groups: Int64Array
    low: int
    high: int
    conditions: FragmentConditions = UNCONDITIONAL
    edges: EdgeRows | None = None
    is_bounded: bool = False  # as for `RowScan`


@dataclass(frozen=True, slots=True, eq=False)
class AggregateScan:
    """A request for partial aggregates, with exactly one result row for each (group, window) that has rows.

    Window i is starts[i] <= time <= ends[i]; windows ascend and do not overlap. The columns are:

    * `device`: int32, an entry of `groups`, which come from `DeviceList.groups`; `time`: the start of the window;
    * `rows`: int64, the number of table rows; `first_time`, `last_time`: int64, of the first and last row;
    * for `fields[i]`, over its non-null values: `count_i` (int64, may be 0); with `Needs.SUM`, `sum_i` (float64) and,
      for integers, its rounding error `remainder_i` (float64); with
      `Needs.EXTREMES`, `min_i` and `max_i`; with `Needs.ENDS`, `first_i`, `last_i`, `first_time_i` and `last_time_i`.
      These are null if the count is 0. SUM and EXTREMES need a type stored as a number. NaN is the greatest value.

    For a view, `rows` counts the points of all fields. Without `row_times`, `first_time` and `last_time` are
    meaningless. Of a group's first or last values with equal times, any may be returned.
    """

    devices: DeviceList
    fields: tuple[tuple[str, Needs], ...]
    starts: Int64Array
    ends: Int64Array
    groups: Int64Array
    row_times: bool = True


@dataclass(frozen=True, slots=True, eq=False)
class LatestScan:
    """A request for the first or last values of each device that has a row in [low, high], one result row each.

    The columns are `device` and `last_time`, and for `fields[i]` `last_i` and `last_time_i`, as in `AggregateScan`. The
    last row of a device has the value `last_i` if `last_time_i = last_time`, and null otherwise. That is for the end
    "last"; the columns of "first" are named accordingly.

    If `any_device` suffices, those may be left out whose row is farther from that end than all returned rows.
    """

    devices: DeviceList
    fields: tuple[str, ...]
    low: int = INT64_MIN
    high: int = INT64_MAX
    ends: tuple[str, ...] = ("last",)
    any_device: bool = False


TableScan = RowScan | FragmentScan | AggregateScan | LatestScan


class BatchCursor(Protocol):
    """Reads batches of a bounded size. It need not be closed: the end of the statement closes its scans."""

    @property
    def schema(self) -> pa.Schema: ...

    def next(self) -> Steps[pa.RecordBatch | None]:
        """Return the next non-empty batch, or None at the end."""
        ...


class TableReader(Protocol):
    """A statement's access to the tables that its user may read."""

    @property
    def partition_interval(self) -> int:
        """The length of a time partition."""
        ...

    def table(self, database: str | None, name: str) -> Table:
        """Return a table that the user may SELECT from; None is the session's database. Raises CallerError.

        A `name` that was quoted keeps its capitals; see `spellings.stored_name`.
        """
        ...

    def devices(self, table: Table, wanted: DeviceFilter) -> Steps[DeviceList]:
        """Return the wanted devices of a table or view, and possibly others."""
        ...

    def partition_span(self, devices: DeviceList, low: int, high: int) -> Steps[tuple[int, int] | None]:
        """Return the extent of the time partitions in which the devices may have rows in [low, high], if any."""
        ...

    def scan(self, request: TableScan) -> BatchCursor: ...

    def warning_about(self, table: Table, low: int, high: int) -> WarningText | None:
        """Return what a query must be told about the rows of a table in [low, high], if anything."""
        ...

    def counters(self) -> Steps[Counter[str]]:
        """Return how many shards and pages the statement has read and skipped."""
        ...

    def system_rows(self, table: Table) -> Steps[pa.Table]:
        """Return all rows of a table of information_schema that the user may see."""
        ...
