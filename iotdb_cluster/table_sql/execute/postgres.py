"""Describes and runs PostgreSQL queries, whose results are Arrow batches."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.postgres.queries import PostgresColumn, QueryDescription
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.table_sql.execute.execution import Execution
from iotdb_cluster.table_sql.execute.options import TableQueryOptions
from iotdb_cluster.table_sql.execute.plan_cache import planned_query
from iotdb_cluster.table_sql.expressions.types import (
    CHAR,
    INSTANTS,
    INT16,
    INTERVAL,
    JSON_TYPES,
    LOCAL_TIMESTAMP,
    NAME,
    NUMERIC,
    OID,
    STRING,
    TEXT,
    TIME_OF_DAY,
    TIMESTAMP,
    VARCHAR,
    ArrayType,
    DecimalType,
    Type,
)
from iotdb_cluster.table_sql.parse.names import decode_names
from iotdb_cluster.table_sql.postgres.type_names import postgres_type, type_of_oid
from iotdb_cluster.tables.arrays import ARROW_TYPES, Cells, arrow_of, single_array, to_arrow
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.scans.interface import TableReader

_ARROW_TYPES: dict[Type, pa.DataType] = {
    **{kind: arrow for kind, arrow in ARROW_TYPES.items() if kind is not TIMESTAMP},
    **dict.fromkeys((None, NAME, CHAR, VARCHAR, *JSON_TYPES, NUMERIC), pa.large_string()),
    **dict.fromkeys(INSTANTS, pa.timestamp("us", "UTC")),
    INT16: pa.int16(),
    OID: pa.int64(),
    LOCAL_TIMESTAMP: pa.timestamp("us"),
    TIME_OF_DAY: pa.time64("us"),
    INTERVAL: pa.struct([("months", pa.int64()), ("days", pa.int64()), ("micros", pa.int64())]),
}


@dataclass(slots=True)
class ArrowRows(RowBatch):
    """A batch whose cells are in `arrow` instead of `columns`, because not all of their types can be stored."""

    arrow: pa.RecordBatch


class PostgresExecution(Execution):
    """A running query whose fetches return `ArrowRows`."""

    def program_rows(self, count: int, columns: list[Cells]) -> ArrowRows:
        arrays = [
            to_arrow(cells, kind) if isinstance(cells, Column) and cells.type is kind.stored_type else arrow_of(cells)
            for cells, (_, kind) in zip(columns, self.columns, strict=True)
        ]
        return self._arrow_rows(count, arrays)

    def _row_batch(self, table: pa.Table) -> ArrowRows:
        return self._arrow_rows(table.num_rows, list(map(single_array, table.columns)))

    def _arrow_rows(self, count: int, columns: Sequence[pa.Array]) -> ArrowRows:
        precision = self._options.times.precision
        unit = (
            "ns" if precision == "ns" and self._options.target_id is not None else "us"
        )  # a stored result stays exact
        arrays = [
            _result_array(column, kind, precision, unit) for column, kind in zip(columns, self.types, strict=True)
        ]
        batch = pa.RecordBatch.from_arrays(arrays, names=[decode_names(name) for name, _ in self.columns])
        return ArrowRows(np.zeros(count, np.int64), [], batch)


def describe(text: str, reader: TableReader, options: TableQueryOptions) -> QueryDescription:
    """Return a query's parameter types and result columns without running it. Raises CallerError."""
    query = planned_query(text, replace(options, is_describing=True, pushdown=False), reader.table)
    statement = query.statement
    used = {int(literal.text[1:]) for literal in statement.literals if literal.kind == "parameter"}
    types: dict[int, Type] = {**dict.fromkeys(used, STRING), **query.parameter_types}
    for number, parameter in enumerate(options.parameters, 1):
        if (declared := type_of_oid(parameter.oid)) is not None:
            types[number] = declared
    numbers = range(1, max((len(options.parameters), *used)) + 1)
    if missing := [number for number in numbers if number not in types]:
        raise semantic_error(f"could not determine data type of parameter ${missing[0]}", "42P18")
    columns = (
        result_columns([(options.dialect.clauses.plan_titles[statement.analyze], TEXT)], [TEXT])
        if statement.explain
        else result_columns(query.columns, query.types)
    )
    return QueryDescription([postgres_type(types[number]) for number in numbers], columns)


def result_columns(columns: Sequence[tuple[str, ClientType]], types: Sequence[Type]) -> list[PostgresColumn]:
    return [
        PostgresColumn(decode_names(name), postgres_type(kind)) for (name, _), kind in zip(columns, types, strict=True)
    ]


def _arrow_type(kind: Type) -> pa.DataType:
    if isinstance(kind, ArrayType):
        return pa.large_list(_arrow_type(kind.element))
    return _ARROW_TYPES[NUMERIC if isinstance(kind, DecimalType) else kind]


def _result_array(array: pa.Array, kind: Type, precision: str, unit: str) -> pa.Array:
    if kind is not TIMESTAMP:
        target = _arrow_type(kind)
        return array if array.type == target or pa.types.is_dictionary(array.type) else array.cast(target)
    times = (
        array.view(pa.timestamp(precision)) if isinstance(array, pa.Int64Array) else array.cast(pa.timestamp(precision))
    )
    if unit == "ns":
        return times.cast(pa.timestamp(unit, "UTC"))
    try:
        return (pc.floor_temporal(times, unit="microsecond") if precision == "ns" else times).cast(_ARROW_TYPES[kind])
    except pa.ArrowInvalid:
        raise semantic_error("timestamp out of range: exclude the row with a condition on its time", "22008") from None
