"""The result of planning a statement: its header, and a plan that produces its rows on demand."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, tzinfo
from functools import cached_property
from typing import Any

import numpy as np

from iotdb_cluster.common.addresses import HostPort
from iotdb_cluster.common.columns import Column, RowBatch, concat_rows
from iotdb_cluster.common.limits import QUERY_SERIES_MAX, RESPONSE_BYTES_MAX, RESULT_COLUMNS_MAX
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects import DEFAULT_DIALECT, Dialect
from iotdb_cluster.query.budget import Reservation, batch_bytes, scale_to_budget
from iotdb_cluster.query.operators.basic import Memory, Operator
from iotdb_cluster.query.operators.states import StateReader
from iotdb_cluster.query.requests import Request, Steps

PARTS_JOINED_MAX = tunable(64, tests=(2,))  # a fetch concatenates this many batches at a time


@dataclass(frozen=True)
class QueryContext:
    """The session and node settings that a statement's result depends on, besides the data.

    `zone` is the session's time zone, for calendar months, and `precision` is the unit of timestamps. `now_ms` is when
    the statement arrived.
    """

    zone: tzinfo = UTC
    precision: str = "ms"
    series_max: int = QUERY_SERIES_MAX
    dialect: Dialect = DEFAULT_DIALECT
    now_ms: int = 0
    user: str = ""
    records_loads: bool = False  # a SELECT INTO can be undone if it changes a stored value
    state_reader: StateReader | None = None  # set by the planner for a part of a plan
    announced_nodes: Mapping[int, HostPort] = field(default_factory=dict, hash=False)  # that the client can use, by id

    @property
    def columns_max(self) -> int:
        """The maximum number of result columns.

        A `series_max` equal to the default counts as unset, because released configuration files state it explicitly.
        """
        return RESULT_COLUMNS_MAX if self.series_max == QUERY_SERIES_MAX else self.series_max


@dataclass(frozen=True)
class PlanHeader:
    """The column names and types of a result set.

    `columns` and `types` follow the statement and keep duplicates. The rows hold one *physical* column for each
    distinct name, in order of first mention; column i shows `physical[i]`.

    * `name_index`: maps names to physical columns, if the protocol sends that map.
    * `ignore_time`: the rows' timestamps are meaningless.
    * `non_align`: the columns are sent one by one, without nulls (DISABLE ALIGN).
    * `type_names`: the type names for 1.0+ clients, if a series was declared with a type such as DATE.
    * `positions`: overrides `physical`, for example if columns with the same name differ.
    """

    columns: tuple[str, ...]
    types: tuple[DataType, ...]
    ignore_time: bool
    operation: str
    name_index: dict[str, int] | None = None
    non_align: bool = False
    type_names: tuple[str, ...] | None = None
    positions: tuple[int, ...] | None = None
    _detailed: dict[tuple[str, bool, bool], PlanHeader] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    @property
    def physical(self) -> tuple[int, ...]:
        if self.positions is not None:
            return self.positions
        positions: dict[str, int] = {}
        return tuple(positions.setdefault(name, len(positions)) for name in self.columns)

    @cached_property
    def physical_types(self) -> tuple[DataType, ...]:
        types = dict(reversed(tuple(zip(self.physical, self.types, strict=True))))
        return tuple(types[position] for position in sorted(types))

    def with_legacy_fields(self, operation: str, has_name_index: bool, non_align: bool) -> PlanHeader:
        """Return the header with the fields of the older dialects. Cached select lists reuse the result."""
        key = operation, has_name_index, non_align
        if key not in self._detailed:
            names = {name: index for index, name in enumerate(dict.fromkeys(self.columns))} if has_name_index else None
            ignore_time = self.ignore_time or operation == "AGGREGATION"
            self._detailed[key] = replace(
                self, operation=operation, ignore_time=ignore_time, name_index=names, non_align=non_align
            )
        return self._detailed[key]


def header_of(columns: Sequence[tuple[str, DataType]], operation: str, *, ignore_time: bool = False) -> PlanHeader:
    """Build a header from (name, type) pairs. Columns with the same name share the first one's data and type."""
    types: dict[str, DataType] = {}
    for name, kind in columns:
        types.setdefault(name, kind)
    names = tuple(name for name, _ in columns)
    return PlanHeader(names, tuple(types[name] for name in names), ignore_time, operation)


class QueryPlan:
    """A prepared query. Its methods are generators that are driven like `prepare`. It must always be closed."""

    def __init__(self, header: PlanHeader, source: Operator) -> None:
        self.header = header
        self.description = ""  # for EXPLAIN
        self._types = header.physical_types  # computed now, because wide plans are built on a worker
        self._source = source
        self._rest: RowBatch | None = None
        self._ended = False
        self._reservation = Reservation("a block of results")

    def fetch(self, rows: int) -> Steps[RowBatch]:
        """Return up to `rows` (at least 1) further rows, or an empty batch after the end of the result.

        Fewer rows are returned only at the end, or if they already fill a response.
        """
        runs: list[RowBatch] = []  # concatenated in steps, because one large step could block the event loop
        parts: list[RowBatch] = []
        row_count = size = 0
        size_max = scale_to_budget(RESPONSE_BYTES_MAX)
        while row_count < rows and size < size_max:
            batch, self._rest = self._rest, None
            if batch is None:
                batch = None if self._ended else (yield from self._source.pull())
                if batch is None:
                    self._ended = True
                    break
            if row_count + len(batch) > rows:
                batch, self._rest = batch[: rows - row_count], batch[rows - row_count :]
            parts.append(batch)
            row_count += len(batch)
            size += batch.nbytes
            self._reservation.resize(2 * size + batch_bytes(self._rest))  # the parts and their concatenation
            if len(parts) == PARTS_JOINED_MAX:
                runs.append(_concat_or_empty(parts, self._types))
                parts = []
        if self._ended:
            yield from self._source.close()
        block = _concat_or_empty([*runs, *parts], self._types)
        # The part of a full block that does not fit in a response waits in the client's cursor.
        self._reservation.resize(batch_bytes(self._rest) + (size if size >= RESPONSE_BYTES_MAX else 0))
        return block

    @property
    def source(self) -> Operator:
        """The root operator of the plan."""
        return self._source

    @property
    def ended(self) -> bool:
        """True if the result is known to have no rows left."""
        return self._ended and self._rest is None

    def close(self) -> Steps[None]:
        """Release the query's cursors and memory. This may be called more than once."""
        self._ended, self._rest = True, None
        self._reservation.release()
        yield from self._source.close()


def _concat_or_empty(parts: list[RowBatch], types: Sequence[DataType]) -> RowBatch:
    return concat_rows(parts) if parts else RowBatch(np.zeros(0, np.int64), [Column.nulls(kind, 0) for kind in types])


def in_memory_plan(header: PlanHeader, rows: RowBatch | None) -> QueryPlan:
    """Return a plan whose result is the given rows."""
    return QueryPlan(header, Memory(header.physical_types, rows))


def drive[T](steps: Steps[T], respond: Callable[[Request], Any]) -> T:
    """Run query steps to completion, serving each request synchronously with `respond`, and return their result."""
    try:
        request = next(steps)
        while True:
            try:
                response = respond(request)
            except Exception as failure:
                request = steps.throw(failure)
            else:
                request = steps.send(response)
    except StopIteration as stop:
        result: T = stop.value
        return result
