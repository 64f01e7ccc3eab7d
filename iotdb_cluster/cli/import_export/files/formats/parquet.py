"""Reads Parquet files. Struct fields become columns; lists and maps become JSON strings."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pyarrow as pa
import pyarrow.parquet

from iotdb_cluster.cli.import_export.files.formats.base import Format, InputFile, Stage
from iotdb_cluster.cli.import_export.files.names import named
from iotdb_cluster.cli.import_export.files.options import NoRecords, Unclear
from iotdb_cluster.cli.import_export.files.tables import (
    Progress,
    Table,
    TypedPart,
    flattened,
    is_bytes,
    typed_column,
    typed_layout,
)
from iotdb_cluster.common.columns import ClientType
from iotdb_cluster.schema.inference import ValueClass

BATCH_ROWS = 65_536
TYPE_KEY = b"iotdb.type"  # in the metadata of a field whose Arrow type does not identify the series type


def _open(input_file: InputFile) -> Table:
    path = input_file.source.path

    def parts(progress: Progress) -> Iterator[TypedPart]:
        with pyarrow.parquet.ParquetFile(path) as file:
            size, total, done = path.stat().st_size, max(1, file.metadata.num_rows), 0
            for batch in file.iter_batches(BATCH_ROWS):
                if len(batch):
                    columns = flattened(pa.Table.from_batches([batch])).columns
                    yield TypedPart([typed_column(_without_lists(column)) for column in columns], done + 1)
                    done += len(batch)
                    progress(size * done // total)

    try:
        first = next(parts(lambda _: None), None)
        schema = flattened(pyarrow.parquet.read_schema(path).empty_table()).schema
    except pa.ArrowException as error:
        raise Unclear(f"the Parquet file cannot be read: {error}") from None
    if first is None:
        raise NoRecords("No records!")
    names = [_header(field, column) for field, column in zip(schema, first.columns, strict=True)]
    classes = tuple(_schema_class(field.type) for field in schema)
    layout = typed_layout(names, first)
    return Table(layout, parts, ("Parquet",), is_standard=True, is_typed=True, decimal=".", schema_classes=classes)


def _schema_class(kind: Any) -> ValueClass:
    if pa.types.is_integer(kind) or pa.types.is_duration(kind):
        return ValueClass.INTEGER if kind == pa.int32() else ValueClass.LONG
    if pa.types.is_floating(kind) or pa.types.is_decimal(kind):
        return ValueClass.SINGLE if kind == pa.float32() else ValueClass.FLOATING
    return ValueClass.BOOLEAN if pa.types.is_boolean(kind) else ValueClass.TEXT


def _without_lists(column: Any) -> Any:
    if not pa.types.is_nested(column.type):
        return column
    cells = column.to_pylist()
    return pa.array([None if cell is None else json.dumps(cell, default=str) for cell in cells], pa.string())


def _header(field: Any, first_cells: Any) -> str:
    """Return the column name, followed by its type if the values alone would not give that type."""
    declared = (field.metadata or {}).get(TYPE_KEY, b"").decode("ascii", "replace")
    if declared not in ClientType.__members__:
        declared = ""
        if pa.types.is_date(field.type):
            declared = "DATE"
        elif pa.types.is_timestamp(field.type) and field.name != "Time":
            declared = "TIMESTAMP"
        elif is_bytes(field.type):
            declared = "TEXT" if _is_utf8(first_cells) else "BLOB"  # older writers store strings as plain bytes
    return f"{field.name}({declared})" if declared and named(field.name).declared is None else str(field.name)


def _is_utf8(cells: Any) -> bool:
    try:
        cells.cast(pa.string())
    except pa.ArrowInvalid:
        return False
    return True


FORMAT = Format(Stage.BINARY, (".parquet",), lambda file: file.starts_with(b"PAR1"), _open)
