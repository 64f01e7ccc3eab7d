"""Splits JSON text into records, and flattens a nested record into rows."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

from iotdb_cluster.cli.import_export.files.headers import is_device_header, time_rank
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.records import RECORD_BYTES_MAX
from iotdb_cluster.cli.import_export.files.tags import is_tag_name
from iotdb_cluster.common.nested_json import add_field, flatten

DOUBLE_DIGITS = 17  # the most that are needed to write a double
type JsonRow = dict[str, Any]
_BETWEEN_RECORDS = re.compile(r"[\s,\[\]]*")


def _build_object(pairs: list[tuple[str, Any]]) -> JsonRow:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        fields = {}
        for name, value in pairs:
            add_field(fields, name, value)
    return fields


class LongDecimal(float):
    """A number with more digits than a double has. It may be an identifier, so its text is kept."""

    text: str


def _parse_decimal(text: str) -> float:
    if len(text) <= DOUBLE_DIGITS + 1 or len(text.replace(".", "").lstrip("-0")) <= DOUBLE_DIGITS:
        return float(text)
    number = LongDecimal(text)
    number.text = text
    return number


_DECODER = json.JSONDecoder(object_pairs_hook=_build_object, parse_float=_parse_decimal)


def parse_line(line: bytes) -> list[JsonRow]:
    """Return the rows of one line of a JSON lines file. Raise ValueError if it is not a JSON object."""
    record = _DECODER.decode(line.decode())
    if not isinstance(record, dict):
        raise ValueError("the value is not an object")
    if b"\\ud" in line.lower():
        json.dumps(record, ensure_ascii=False).encode()  # raises for half a surrogate pair
    return flatten_record(record)


def document_records(chunks: Iterable[str]) -> Iterator[tuple[int, JsonRow]]:
    """Yield (line, object) for the objects of a document that are not inside another object."""
    text, line, depth = "", 1, 0
    error: json.JSONDecodeError | None = None
    retry_length = 0
    for chunk in chain(chunks, [None]):
        text += chunk or ""
        if chunk is not None and len(text) < retry_length:
            continue
        position, error = 0, None
        while error is None:
            between = _BETWEEN_RECORDS.match(text, position)
            skipped = between[0] if between else ""
            line, depth = line + skipped.count("\n"), depth + skipped.count("[") - skipped.count("]")
            position += len(skipped)
            if position == len(text):
                break
            if text[position] != "{":
                raise DataFileError(f"line {line}: expected a JSON object, found {text[position : position + 20]!r}")
            try:
                record, end = _DECODER.raw_decode(text, position)
            except json.JSONDecodeError as incomplete:
                error = incomplete
            else:
                yield line, record
                line, position = line + text.count("\n", position, end), end
        if error is not None and (chunk is None or len(text) - position > RECORD_BYTES_MAX):
            error_line = line + text.count("\n", position, error.pos)
            raise DataFileError(
                f"line {error_line}: invalid JSON, or an object above {RECORD_BYTES_MAX >> 20} MiB: {error.msg}"
            )
        text = text[position:]
        retry_length = 2 * len(text)  # doubling keeps the cost of a very large object linear
    if depth:
        raise DataFileError(f"line {line}: the JSON array is not closed; the file may be truncated")


def flatten_record(record: JsonRow) -> list[JsonRow]:
    """Flatten a record. Nested fields are named `parent.child`, and list items `parent.0`.

    A list of objects that have their own times becomes one row per item. These rows inherit the other fields of the
    record, or only its tags if the record has a time too and is therefore a row itself.
    """
    fields, series = flatten(record, _has_time)
    if not series:
        return [fields]
    rows = []
    if _has_time(fields):
        rows.append(fields)
        fields = {name: value for name, value in fields.items() if is_device_header(name) or is_tag_name(name)}
    for item in series:
        for row in flatten_record(item):
            merged = dict(fields)
            for name, value in row.items():
                add_field(merged, name, value)
            rows.append(merged)
    return rows


def _has_time(item: Any) -> bool:
    return isinstance(item, dict) and any(time_rank(name) is not None for name in item)
