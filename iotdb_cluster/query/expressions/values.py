"""Compiled expressions, which have a name, a type and a computation on columns, and helpers for those columns."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, TextColumn
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.query.budget import Reservation, column_bytes
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.sql.ast.expressions import Expression

SEMANTIC_ERROR, EXECUTE_ERROR = 701, 301  # status codes for 1.0+ clients
TEXT_OBJECT_BYTES = 160  # a string as a Python object in a list and a dict, without its characters


class ValueKind(NamedTuple):
    """The stored type of a column and its declared name; for example, a DATE is stored as INT32."""

    type: DataType
    name: str

    @property
    def is_number(self) -> bool:
        return self.name in NUMBERS

    @property
    def is_text(self) -> bool:
        return self.name in ("TEXT", "STRING")


NUMBERS = ("INT32", "INT64", "FLOAT", "DOUBLE")
BOOLEAN, INT32, INT64, FLOAT, DOUBLE, TEXT = (
    ValueKind(kind, kind.name)
    for kind in (DataType.BOOLEAN, DataType.INT32, DataType.INT64, DataType.FLOAT, DataType.DOUBLE, DataType.TEXT)
)
TIMESTAMP, DATE, BLOB, STRING = (
    ValueKind(kind.stored_type, kind.name)
    for kind in (ClientType.TIMESTAMP, ClientType.DATE, ClientType.BLOB, ClientType.STRING)
)
KINDS = {kind.name: kind for kind in (BOOLEAN, INT32, INT64, FLOAT, DOUBLE, TEXT, TIMESTAMP, DATE, BLOB, STRING)}

type Leaf = Hashable
"""An input of a compiled expression: a series, an aggregation or a call of a series function."""


@dataclass(frozen=True, slots=True)
class InputFrame:
    """Rows to compute on: their times, and a column for each leaf."""

    times: Int64Array
    columns: Mapping[Leaf, Column]

    def __len__(self) -> int:
        return len(self.times)


class ExpressionSource(NamedTuple):
    """An expression and the series of each of its paths, from which a data group can compile it again."""

    node: Expression
    series: Mapping[str, tuple[SeriesInfo, ...]]


@dataclass(frozen=True, eq=False)
class CompiledValue:
    """A compiled expression.

    * `leaves`: the inputs that `compute` reads.
    * `precedence`: that of the outermost operator, for parentheses in column names.
    * `constant`, `series`, `aggregate`: set if the whole expression is one literal, series or aggregation.
    * `source`: set for a computed argument of an aggregation that data groups can evaluate.
    """

    name: str
    kind: ValueKind
    compute: Callable[[InputFrame], Column]
    leaves: tuple[Leaf, ...] = ()
    precedence: int = 100
    constant: str | None = None
    reads_time: bool = False
    series: SeriesInfo | None = None
    aggregate: Leaf | None = None
    source: ExpressionSource | None = None


def compute_all(computations: Sequence[Callable[[InputFrame], Column]], frame: InputFrame) -> list[Column]:
    """Compute several columns; each result counts against the budget while the others are computed."""
    interruption_point()
    if len(computations) == 1:
        return [computations[0](frame)]
    columns = []
    with Reservation("computed columns") as reservation:
        for compute in computations:
            columns.append(compute(frame))
            reservation.add(column_bytes(columns[-1]))
    return columns


def invalid_query(message: str, detailed_code: int = SEMANTIC_ERROR) -> CallerError:
    """Return a semantic error: 701 for current clients, 411 for older ones."""
    return CallerError(Status.QUERY_PROCESS_ERROR, message, detailed_code=detailed_code)


def wrong_type(value: CompiledValue, *expected: str) -> CallerError:
    return invalid_query(
        f"Invalid input expression data type. expression: {value.name}, actual data type: {value.kind.name}, "
        f"expected data type(s): [{', '.join(expected)}]."
    )


def both_valid(left: Column, right: Column) -> BoolArray | None:
    """Return the rows in which both columns have a value; None means all."""
    if left.valid is None or right.valid is None:
        return right.valid if left.valid is None else left.valid
    return left.valid & right.valid


def doubles(column: Column) -> np.ndarray[Any, np.dtype[np.float64]]:
    return np.asarray(column.values).astype(np.float64)


def string_cells(column: Column) -> list[bytes]:
    """Return the cells of a text column; null cells have arbitrary contents."""
    values = column.values
    return values.tolist() if isinstance(values, TextColumn) else [b""] * len(column)


def text_ranks(column: TextColumn) -> Int64Array:
    """Return the rank of each string among the distinct ones."""
    with Reservation("sorting strings", 2 * column.nbytes + TEXT_OBJECT_BYTES * len(column)):
        cells = column.tolist()
        rank = {cell: index for index, cell in enumerate(sorted(set(cells)))}
        return np.fromiter(map(rank.__getitem__, cells), np.int64, len(cells))


def constant_column(kind: ValueKind, cell: Any, count: int) -> Column:
    """Return a column that repeats one value."""
    if kind.type is not DataType.TEXT:
        return Column(kind.type, np.full(count, cell, kind.type.dtype))
    with Reservation("string constants", count * len(cell)):
        return Column(kind.type, TextColumn.full(count, cell))
