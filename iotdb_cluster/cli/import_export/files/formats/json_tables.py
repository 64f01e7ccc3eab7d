"""Reads JSON lines and JSON documents as tables.

Arrow parses JSON lines whose fields keep their types. Everything else (lists, mixed types, invalid lines, documents)
takes a slower path through `json_rows`.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json

from iotdb_cluster.cli.import_export.files.formats.base import DetectionStage, ImportFormat, InputFile
from iotdb_cluster.cli.import_export.files.formats.json_rows import (
    DOUBLE_DIGITS,
    JsonRow,
    LongDecimal,
    document_records,
    flatten_record,
    parse_line,
)
from iotdb_cluster.cli.import_export.files.input_table import (
    InputTable,
    ProgressCallback,
    TypedPart,
    flatten_structs,
    typed_column,
    typed_layout,
)
from iotdb_cluster.cli.import_export.files.options import DataFileError, NoRecords
from iotdb_cluster.cli.import_export.files.records import BLOCK_BYTES, QUOTE_MARK
from iotdb_cluster.cli.import_export.files.sources import TextCoding, TextReader
from iotdb_cluster.common.limits import EXACT_DOUBLE_MAX

COLUMNS_MAX = 20_000  # more usually means that the keys are data, such as timestamps
PART_CELLS_MAX = 1_000_000  # on the slow path
_START = re.compile(r'\s*(?:\[\s*)*\{\s*["}]')
_DOCUMENT_ROWS = 20_000
# More than DOUBLE_DIGITS significant digits. Matching only at the start of a number makes the search much faster.
_LONG_DECIMAL = rf"[^\d.]0\.0*[1-9]\d{{{DOUBLE_DIGITS}}}|" + "|".join(
    rf"[^\d.][1-9]\d{{{before}}}\.\d{{{DOUBLE_DIGITS - before}}}" for before in range(DOUBLE_DIGITS)
)
_NOT_FINITE = frozenset({"NaN", "Infinity", "-Infinity"})  # JSON has no such numbers, so they are written as strings


class _ParsedRows(NamedTuple):
    rows: list[JsonRow]
    lines: list[int]
    invalid: list[tuple[int, str, str]]


def _open(file: InputFile) -> InputTable:
    """Open a JSON file. This reads it once to find all fields."""
    is_lines = _is_lines(file.sample)
    chunks = partial(_chunks, file.source.path, file.coding.encoding, is_lines)
    schema = _arrow_schema(chunks(lambda _: None)) if is_lines else None
    parts: Callable[[ProgressCallback], Iterator[TypedPart]]
    if schema is not None:
        names = flatten_structs(schema.empty_table()).schema.names

        def parts(progress: ProgressCallback) -> Iterator[TypedPart]:
            return (_arrow_part(data, line, schema) for data, line in chunks(progress))
    else:
        read = _line_rows if is_lines else _document_rows
        kinds = _field_types(read(chunks(lambda _: None)))
        names = list(kinds)

        def parts(progress: ProgressCallback) -> Iterator[TypedPart]:
            return _python_parts(read(chunks(progress)), kinds)

    first = next((part for part in parts(lambda _: None) if len(part.columns[0])), None) if names else None
    if first is None:
        raise NoRecords("No records!")
    how = ("JSON lines" if is_lines else "JSON",)
    return InputTable(typed_layout(names, first), parts, how, is_standard=True, is_typed=True, decimal=".")


def _is_lines(sample: str) -> bool:
    """Return whether most of the first lines start and end like an object."""
    lines = list(islice(filter(str.strip, sample.split("\n")), 100))
    objects = sum(line.strip().startswith("{") and line.strip().endswith("}") for line in lines)
    return sample.lstrip().startswith("{") and 2 * objects >= len(lines)


def _chunks(path: Path, encoding: str, whole_lines: bool, progress: ProgressCallback) -> Iterator[tuple[bytes, int]]:
    """Yield chunks of the text, each with its first line number. A JSON document can be one line of any length."""
    with closing(TextReader(path, TextCoding(encoding))) as reader:
        line = 1
        while not reader.at_end:
            data = reader.read_lines(BLOCK_BYTES) if whole_lines else reader.read(BLOCK_BYTES)
            progress(reader.raw_bytes)
            if data.strip() or not whole_lines:
                yield data, line
            line += data.count(b"\n")


# --- the fast path ----------------------------------------------------------------------------------------------------


def _read(data: bytes, schema: Any = None) -> Any:
    read = pyarrow.json.ReadOptions(use_threads=False, block_size=len(data) + 1)
    parse = pyarrow.json.ParseOptions(explicit_schema=schema)
    return pyarrow.json.read_json(pa.BufferReader(data), read_options=read, parse_options=parse)


def _arrow_schema(chunks: Iterator[tuple[bytes, int]]) -> Any:
    """Return the schema of the whole file, or None if Arrow cannot read it without loss."""
    schema = pa.schema([])
    try:
        for data, _ in chunks:
            table = _read(data)
            table.validate(full=True)
            has_long_decimal = pc.match_substring_regex(pa.scalar(data, pa.large_binary()), _LONG_DECIMAL).as_py()
            if has_long_decimal or not all(map(_is_lossless, flatten_structs(table).columns)):
                return None
            chunk_schema = pa.schema([_without_timestamps(field) for field in table.schema])
            schema = pa.unify_schemas([schema, chunk_schema], promote_options="permissive")
    except pa.ArrowInvalid, pa.ArrowTypeError:
        return None
    names = flatten_structs(schema.empty_table()).schema.names
    return schema if len(set(names)) == len(names) <= COLUMNS_MAX else None


def _is_lossless(column: Any) -> bool:
    if pa.types.is_floating(column.type):  # Arrow reads very large integers, and those among decimals, as doubles
        return not pc.any(pc.greater_equal(pc.abs(column), float(EXACT_DOUBLE_MAX))).as_py()
    return not pa.types.is_nested(column.type)


def _without_timestamps(field: Any) -> Any:
    """Undo Arrow's guess that a string is a timestamp, which would drop its offset."""
    if pa.types.is_struct(field.type):
        return field.with_type(pa.struct([_without_timestamps(child) for child in field.type]))
    return field.with_type(pa.string()) if pa.types.is_timestamp(field.type) else field


def _arrow_part(data: bytes, line: int, schema: Any) -> TypedPart:
    table = flatten_structs(_read(data, schema))
    lines = None
    if data.count(b"\n", 0, -1) + 1 > len(table):  # there are blank lines
        lines = [line + index for index, text in enumerate(data.split(b"\n")) if text.strip()]
    columns = [typed_column(column) for column in table.columns]
    return TypedPart(columns, line, lines if lines and len(lines) == len(table) else None)


# --- the slow path ----------------------------------------------------------------------------------------------------


def _line_rows(chunks: Iterator[tuple[bytes, int]]) -> Iterator[_ParsedRows]:
    for data, first_line in chunks:
        batch = _ParsedRows([], [], [])
        for line, text in enumerate(data.split(b"\n"), first_line):
            try:
                rows = parse_line(text) if text.strip() else []
            except (ValueError, RecursionError) as error:
                batch.invalid.append((line, text.decode("utf-8", "replace").strip(), f"invalid JSON: {error}"))
            else:
                batch.rows.extend(rows)
                batch.lines.extend([line] * len(rows))
        yield batch


def _document_rows(chunks: Iterator[tuple[bytes, int]]) -> Iterator[_ParsedRows]:
    records = document_records(codecs.iterdecode((data for data, _ in chunks), "utf-8"))
    numbered = chain.from_iterable(((line, row) for row in flatten_record(record)) for line, record in records)
    while batch := list(islice(numbered, _DOCUMENT_ROWS)):
        yield _ParsedRows([row for _, row in batch], [line for line, _ in batch], [])


def _field_types(batches: Iterator[_ParsedRows]) -> dict[str, set[str]]:
    """Return the kinds of values that each field has."""
    kinds: dict[str, set[str]] = {}
    for batch in batches:
        for row in batch.rows:
            for name, value in row.items():
                kinds.setdefault(name, set()).add(_value_kind(value))
            if len(kinds) > COLUMNS_MAX:
                raise DataFileError(f"the JSON objects have more than {COLUMNS_MAX:,} different fields")
    return {name: seen - {"NoneType"} for name, seen in kinds.items()}


def _value_kind(value: Any) -> str:
    if isinstance(value, str) and value in _NOT_FINITE:
        return "not finite"
    if isinstance(value, int) and not -(1 << 63) <= value < 1 << 63:
        return "huge"
    return type(value).__name__


def _python_parts(batches: Iterator[_ParsedRows], kinds: dict[str, set[str]]) -> Iterator[TypedPart]:
    """Yield parsed rows as parts of bounded size. Parts are numbered by row, because one line can span many."""
    step, number = max(1, PART_CELLS_MAX // len(kinds)), 1
    for batch in batches:
        for start in range(0, max(1, len(batch.rows)), step):
            rows = batch.rows[start : start + step]
            columns = [_build_column([row.get(name) for row in rows], seen) for name, seen in kinds.items()]
            yield TypedPart(columns, number, batch.lines[start : start + step], () if start else batch.invalid)
            number += max(1, len(rows))


def _build_column(cells: list[Any], kinds: set[str]) -> Any:
    """Return a typed column if all values have one type. Otherwise return text in which only strings are marked."""
    if len(kinds) == 1 and kinds <= {"bool", "int", "float"}:
        return pa.array(cells, {"bool": pa.bool_(), "int": pa.int64(), "float": pa.float64()}[next(iter(kinds))])
    numbers = _NOT_FINITE if kinds & {"int", "float", "LongDecimal"} and "str" not in kinds else frozenset()

    def text(cell: Any) -> str:
        if isinstance(cell, LongDecimal):
            return cell.text
        return json.dumps(cell) if not isinstance(cell, str) else cell if cell in numbers else QUOTE_MARK + cell

    try:
        return pa.array([None if cell is None else text(cell) for cell in cells], pa.string())
    except UnicodeEncodeError as error:
        raise DataFileError(f"a JSON string is not valid Unicode: {error}") from None


FORMAT = ImportFormat(
    DetectionStage.TEXT, (".json", ".jsonl", ".ndjson"), lambda file: bool(_START.match(file.sample)), _open
)
