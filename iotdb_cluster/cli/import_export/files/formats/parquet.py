"""Reads Parquet files. Struct fields become columns; lists and maps become JSON strings."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pyarrow as pa
import pyarrow.parquet

from iotdb_cluster.cli.import_export.files.formats.base import DetectionStage, ImportFormat, InputFile
from iotdb_cluster.cli.import_export.files.headers import parse_header
from iotdb_cluster.cli.import_export.files.input_table import (
    InputTable,
    ProgressCallback,
    TypedPart,
    flatten_structs,
    is_bytes,
    typed_layout,
    typed_part,
)
from iotdb_cluster.cli.import_export.files.options import DataFileError, NoRecords
from iotdb_cluster.cli.import_export.files.parquet_keys import CATEGORY_KEY, TYPE_KEY
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.schema.inference import ValueClass
from iotdb_cluster.tables.catalog import Category

BATCH_ROWS = 65_536
READ_BYTES = 64 << 10  # buffered for each column
CODED_CELL_BYTES_MAX = 3  # on average; a string outside a dictionary takes more than four


def _open(input_file: InputFile) -> InputTable:
    path = input_file.source.path

    def parts(progress: ProgressCallback) -> Iterator[TypedPart]:
        with pyarrow.parquet.ParquetFile(
            path, read_dictionary=recurring, pre_buffer=False, buffer_size=READ_BYTES
        ) as file:
            size, total, rows_read = path.stat().st_size, max(1, file.metadata.num_rows), 0
            for batch in file.iter_batches(BATCH_ROWS, use_threads=False):
                if len(batch):
                    columns = flatten_structs(pa.Table.from_batches([batch])).columns
                    yield typed_part([_without_lists(column) for column in columns], rows_read + 1)
                    rows_read += len(batch)
                    progress(size * rows_read // total)

    try:
        recurring = _recurring_strings(pyarrow.parquet.read_metadata(path))
        first = next(parts(lambda _: None), None)
        schema = flatten_structs(pyarrow.parquet.read_schema(path).empty_table()).schema
    except pa.ArrowException as error:
        raise DataFileError(f"the Parquet file cannot be read: {error}") from None
    if first is None:
        raise NoRecords("No records!")
    names = [_header(field, column) for field, column in zip(schema, first.columns, strict=True)]
    classes = tuple(_schema_class(field.type) for field in schema)
    layout = typed_layout(names, first)
    return InputTable(layout, parts, ("Parquet",), is_standard=True, is_typed=True, decimal=".", schema_classes=classes)


def _recurring_strings(metadata: Any) -> list[str]:
    """Return the columns of strings that are stored as small dictionaries in every row group."""
    strings = {field.name for field in metadata.schema.to_arrow_schema() if pa.types.is_string(field.type)}
    recurring = []
    for index in range(metadata.num_columns):
        if (name := metadata.schema.column(index).path) in strings:
            chunks = (metadata.row_group(group).column(index) for group in range(metadata.num_row_groups))
            if all(chunk.total_uncompressed_size <= CODED_CELL_BYTES_MAX * chunk.num_values for chunk in chunks):
                recurring.append(name)
    return recurring


def _schema_class(arrow_type: Any) -> ValueClass:
    if pa.types.is_integer(arrow_type) or pa.types.is_duration(arrow_type):
        return ValueClass.INTEGER if arrow_type == pa.int32() else ValueClass.LONG
    if pa.types.is_floating(arrow_type) or pa.types.is_decimal(arrow_type):
        return ValueClass.SINGLE if arrow_type == pa.float32() else ValueClass.FLOATING
    return ValueClass.BOOLEAN if pa.types.is_boolean(arrow_type) else ValueClass.TEXT


def _without_lists(column: Any) -> Any:
    if not pa.types.is_nested(column.type):
        return column
    cells = column.to_pylist()
    return pa.array([None if cell is None else json.dumps(cell, default=str) for cell in cells], pa.string())


def _header(field: Any, first_cells: Any) -> str:
    """Return the column name, followed by its type if the values alone would not give that type."""
    declared = (field.metadata or {}).get(TYPE_KEY, b"").decode("ascii", "replace")
    category = (field.metadata or {}).get(CATEGORY_KEY, b"").decode("ascii", "replace")
    if declared in ClientType.__members__ and category in Category.__members__:
        return f"{field.name}({declared} {category})"
    if declared not in ClientType.__members__:
        declared = ""
        if pa.types.is_date(field.type):
            declared = "DATE"
        elif pa.types.is_timestamp(field.type) and field.name != "Time":
            declared = "TIMESTAMP"
        elif is_bytes(field.type):
            declared = "TEXT" if _is_utf8(first_cells) else "BLOB"  # older writers store strings as plain bytes
    return f"{field.name}({declared})" if declared and parse_header(field.name).declared is None else str(field.name)


def _is_utf8(cells: Any) -> bool:
    try:
        cells.cast(pa.string())
    except pa.ArrowInvalid:
        return False
    return True


FORMAT = ImportFormat(DetectionStage.BINARY, (".parquet",), lambda file: file.starts_with(b"PAR1"), _open)
