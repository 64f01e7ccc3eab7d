"""Reserves the memory of a query that DuckDB's own limit does not cover: its vectors and the strings in them.

DuckDB computes 2,048 rows at a time and cannot be interrupted within such a vector, so a long string that is repeated
on every row must be refused before it is copied.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import pyarrow as pa

from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.table_sql.execute.engine import VECTOR_ROWS, EngineInput, QueryProfile
from iotdb_cluster.table_sql.execute.inputs import OpenInput
from iotdb_cluster.table_sql.execute.string_bytes import string_bytes
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.generate.string_sizes import StringSizes
from iotdb_cluster.table_sql.plan.nodes import EXPANSION
from iotdb_cluster.table_sql.plan.scans import Reduction, StateColumns
from iotdb_cluster.table_sql.planner import Translation
from iotdb_cluster.tables.arrays import string_lengths

BATCH_BYTES = 4 * MIB  # target size of a result batch; a fetch returns fewer rows rather than more bytes
FETCH_BYTES_MAX = 3 * BATCH_BYTES
BATCH_ROWS_MAX = 16_384
COLUMN_PLAN_BYTES = 8 * KIB
EXPRESSION_PLAN_BYTES = 200  # for each character of generated SQL
SMALL_DATA_BYTES = 8 * MIB
BUFFERED_BYTES_MAX = 128 * MIB  # per vector that leaves a sort or hash table, which DuckDB's limit bounds

# Parts of the names in `Translation.operations`.
_REPEATING = (EXPANSION, "join", "subquery", "window", "fill")
_COPYING = ("asof", "fill")
_BUFFERING = ("sort", "aggregate", "distinct", "union", "intersect", "except")


@dataclass(slots=True)
class _StringStats:
    """Size statistics of the strings read so far from one column."""

    longest: int = 0
    total_bytes: int = 0
    vector_bytes: int = 0  # the most that one vector may hold


class Footprint:
    """Reserves memory for a query's vectors, estimated from its first input and again when longer strings arrive."""

    def __init__(self, query: Translation, inputs: Mapping[str, OpenInput]) -> None:
        self._query, self._inputs = query, inputs
        self._sizes = StringSizes(query.statement, query.used_column_count)
        self._operations = " ".join(query.operations)
        self._rows_max: float = math.inf  # upper bound for any intermediate result
        is_complete = all(opened.is_complete for opened in inputs.values())
        if is_complete and not self._has("gap fill", EXPANSION, "grouping sets", "table function"):
            self._rows_max = self._sizes.constant_rows * math.prod(opened.rows + 1 for opened in inputs.values())
        self._vector_rows = int(min(VECTOR_ROWS, self._rows_max))
        self._width = max(len(query.columns), sum(len(opened.schema) for opened in inputs.values()))
        self._strings: dict[str, _StringStats] = {}
        self._built = Reservation("the strings that it computes")
        self._plan = Reservation("its expressions and literals", EXPRESSION_PLAN_BYTES * query.code_chars)
        self._vectors = Reservation("its columns", self._width * (COLUMN_PLAN_BYTES + 8 * self._vector_rows))
        for opened in inputs.values():
            for batch in opened.ahead:
                self._measure(opened, batch)
        self._reserve()

    def profile(self, types: Sequence[ClientType] = ()) -> QueryProfile:
        """Return the profile of the query, or of a stage whose result has these types."""
        types = types or [kind for _, kind in self._query.columns]
        _, longest = self._sizes.per_row({name: strings.longest for name, strings in self._strings.items()})
        is_string = [not kind.stored_type.width for kind in types]
        row_bytes = 8 * len(is_string) + sum(is_string) * longest
        is_small = self._rows_max * (row_bytes + 8 * self._width) <= SMALL_DATA_BYTES
        batch_rows = min(VECTOR_ROWS if any(is_string) else BATCH_ROWS_MAX, BATCH_BYTES // row_bytes)
        return QueryProfile(max(1, batch_rows), self._width, types, is_small)

    def release(self) -> None:
        for reservation in (self._built, self._plan, self._vectors):
            reservation.release()

    def track_inputs(self, sources: Mapping[str, EngineInput]) -> dict[str, EngineInput]:
        """Return inputs that reserve memory for each batch before DuckDB gets it."""
        return {
            name: replace(source, batches=partial(self._batches, name, source)) if source.is_large else source
            for name, source in sources.items()
        }

    def _has(self, *operations: str) -> bool:
        return any(operation in self._operations for operation in operations)

    def _batches(self, name: str, source: EngineInput) -> Iterator[pa.RecordBatch]:
        for batch in source.batches():
            if self._measure(self._inputs[name], batch):
                self._reserve()
            yield batch

    def _measure(self, opened: OpenInput, batch: pa.RecordBatch) -> bool:
        """Record the lengths of a batch's strings. Return whether a vector may now be larger."""
        has_grown = False
        for name, array in zip(batch.schema.names, batch.columns, strict=True):
            longest, size = string_bytes(array)
            if not longest:
                continue
            strings = self._strings.setdefault(_column_name(opened, name), _StringStats())
            strings.longest, strings.total_bytes = max(strings.longest, longest), strings.total_bytes + size
            if self._sizes.has_subquery and self._has(*_BUFFERING):
                size = max(size, min(strings.total_bytes, BUFFERED_BYTES_MAX))
            repeated = strings.longest * self._vector_rows
            size = repeated if self._has(*_REPEATING) else min(size, repeated)
            if size > strings.vector_bytes:
                strings.vector_bytes, has_grown = size, True
        return has_grown

    def _reserve(self) -> None:
        averages = {name: -(-strings.vector_bytes // self._vector_rows) for name, strings in self._strings.items()}
        built, _ = self._sizes.per_row(averages)
        self._built.resize(self._vector_rows * (built + (sum(averages.values()) if self._has(*_COPYING) else 0)))


def plan_bytes(sql: str, width: int, vector_rows: int) -> int:
    """Estimate the memory of a query's plan, and of its vectors without their strings."""
    return EXPRESSION_PLAN_BYTES * len(sql) + width * (COLUMN_PLAN_BYTES + 8 * vector_rows)


def _column_name(opened: OpenInput, sql_name: str) -> str:
    """Return the table's column from which an input column comes."""
    plan = opened.plan
    form = plan.form
    if isinstance(form, StateColumns) and sql_name in form.columns:  # such as "last_0"
        return list(form.fields)[int(form.columns[sql_name].rpartition("_")[2])]
    if isinstance(form, Reduction) and plan.fragment is not None and sql_name in form.types:
        definitions = {name: sql for sql, name in (form.aggregates | form.keys).items()}
        definition = definitions[sql_name]
        names = (definition if isinstance(definition, Sql) else definition.value).columns
        sources = {column.name: column.operand for column in plan.neighbors.columns} if plan.neighbors else {}
        read = [sources.get(name, name) for name in reversed(names)]  # a FILTER comes before the value
        columns = [plan.fragment.inputs[name] for name in read if name in plan.fragment.inputs]
        return next((column.name for column in columns if not column.type.stored_type.width), sql_name)
    return plan.columns[sql_name].name if sql_name in plan.columns else sql_name


def fitting_rows(table: pa.Table, rows: int) -> int:
    """Return how many leading rows fit in one fetch, once dictionary-encoded values are repeated on each row."""
    label_bytes = sum(
        max(int(string_lengths(chunk.dictionary).max(initial=0)) for chunk in table.column(index).chunks)
        for index, kind in enumerate(table.schema.types)
        if pa.types.is_dictionary(kind)
    )
    rows = min(rows, table.num_rows)
    if table.get_total_buffer_size() + rows * label_bytes > FETCH_BYTES_MAX:
        while rows > 1 and table.slice(0, rows).nbytes + rows * label_bytes > FETCH_BYTES_MAX:
            rows //= 2
    return rows
