"""Rewrites InfluxDB's annotated CSV, in which every table has its own header, as one plain table."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import IO

from iotdb_cluster.cli.import_export.files.formats.base import DetectionStage, ImportFormat, InputFile
from iotdb_cluster.cli.import_export.files.formats.delimited import converted_table
from iotdb_cluster.cli.import_export.files.input_table import InputTable
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.records import csv_field
from iotdb_cluster.cli.import_export.files.sources import TemporaryCopy, line_chunks
from iotdb_cluster.cli.import_export.files.text_lines import LineTally

TYPE_COLUMN = "_type"  # added to the output: the type of `_value` in this row
_ANNOTATIONS = ("#datatype", "#group", "#default")
_QUERY_COLUMNS = frozenset({"", "result", "table", "_start", "_stop"})  # describe the query, not the data
_NARROW_COLUMNS = ("_time", "_field", "_value", TYPE_COLUMN)
_TYPES = {"double": "DOUBLE", "long": "INT64", "unsignedLong": "INT64", "boolean": "BOOLEAN", "string": "TEXT"}


@dataclass(slots=True)
class _Section:
    """The annotations and the header of one table."""

    annotations: dict[str, list[str]] = field(default_factory=dict)
    names: list[str] = field(default_factory=list)

    def annotation(self, kind: str, index: int) -> str:
        cells = self.annotations.get(kind, ())
        return cells[index] if index < len(cells) else ""

    def data_columns(self) -> dict[str, int]:
        skipped = _QUERY_COLUMNS if "_time" in self.names else _QUERY_COLUMNS - {"_start", "_stop"}
        return {name: index for index, name in enumerate(self.names) if name not in skipped}

    def is_tag(self, name: str) -> bool:
        index = self.names.index(name)
        if name in (*_NARROW_COLUMNS, "_start", "_stop"):
            return False
        if name == "_measurement" or self.annotation("#datatype", index) in ("measurement", "tag"):
            return True
        is_string = self.annotation("#datatype", index) in ("", "string")
        return self.annotation("#group", index) == "true" or ("_field" in self.names and is_string)


def _detect(file: InputFile) -> bool:
    """Return whether a text starts with annotations, or with the header of a Flux result."""
    first = file.sample.lstrip().partition("\n")[0].strip()
    return first.startswith(_ANNOTATIONS) or {"_time", "_field", "_value"} <= set(first.split(","))


def _write_plain_table(path: Path, encoding: str, output: IO[str], tally: LineTally) -> tuple[str, ...]:
    """Write all tables under one header, keeping the line numbers. Return the names of the tag columns.

    The annotations and headers are added to `tally`.
    """
    headers: dict[str, str] = {}
    tags: dict[str, bool] = {}  # whether it is the measurement, which comes first in the path
    previous = None
    for line, (section, row) in enumerate(_records(path, encoding), 1):
        if section is None and any(row):
            tally.skip(line, "an annotation" if row[0].startswith("#") else "a header", ",".join(row))
        if section is not previous and section is not None:
            previous = section
            for name, index in section.data_columns().items():
                kind = _TYPES.get(section.annotation("#datatype", index))
                if section.is_tag(name):
                    tags[name] = name == "_measurement" or section.annotation("#datatype", index) == "measurement"
                is_typed = kind is not None and name not in tags and name not in _NARROW_COLUMNS
                headers.setdefault(name, f"{name}({kind})" if is_typed else name)
            if "_value" in section.names and "#datatype" in section.annotations:
                headers[TYPE_COLUMN] = TYPE_COLUMN
    output.write(",".join(map(csv_field, headers.values())))
    records = _records(path, encoding)
    next(records)  # the header takes the first line
    output.writelines(
        "\n" + ("" if section is None else _format_row(section, row, headers)) for section, row in records
    )
    output.write("\n")
    return tuple(sorted(tags, key=lambda name: (not tags[name], name)))


def _format_row(section: _Section, row: list[str], headers: dict[str, str]) -> str:
    if len(row) != len(section.names):  # give it a wrong width in the output too, so that it is rejected
        return ",".join(map(csv_field, row + [""] * (len(row) == len(headers))))
    fields = {}
    for index, name in enumerate(section.names):
        text, kind = row[index] or section.annotation("#default", index), section.annotation("#datatype", index)
        fields[name] = csv_field(text, quote=kind == "string" and bool(text))
        if name == "_value" and kind in _TYPES:
            fields[TYPE_COLUMN] = _TYPES[kind]
    return ",".join([fields.get(name, "") for name in headers])


def _records(path: Path, encoding: str) -> Iterator[tuple[_Section | None, list[str]]]:
    """Yield every record with its table, or with None if it is blank, an annotation or a header."""
    lines = (line for chunk in line_chunks(path, encoding) for line in io.StringIO(chunk.decode(), newline=""))
    section, after_blank = _Section(), False
    for row in csv.reader(lines):
        is_blank, is_data = not any(row), False
        if not is_blank and row[0].startswith(_ANNOTATIONS):
            section = _Section() if section.names else section
            kind, _, first = row[0].partition(" ")  # files for `influx write` have no annotation column
            section.annotations[kind] = [first, *row[1:]]
        elif not is_blank and not section.names:
            section.names = row
        elif not is_blank and after_blank and "_time" in row:
            section = _Section(names=row)
        else:
            is_data = not is_blank and row != section.names
        after_blank = is_blank
        yield section if is_data else None, row


def _open(file: InputFile) -> InputTable:
    copy, headers = TemporaryCopy(), LineTally()
    with copy.path.open("w", encoding="utf-8", newline="") as output:
        try:
            tags = _write_plain_table(file.source.path, file.coding.encoding, output, headers)
        except csv.Error as error:
            raise DataFileError(f"the annotated CSV is invalid: {error}") from None
    table = converted_table(copy, replace(file.options, skip_rows=0, names=()))

    def lines() -> LineTally | None:
        """Count the annotations and headers, which the copy has as its own header and as empty lines."""
        if (tally := table.lines()) is None:
            return None
        empty = tally.empty + tally.skipped - headers.skipped
        return replace(headers, read=tally.read, empty=empty)

    notes = ("InfluxDB annotated CSV",)
    return replace(table, format_notes=notes, is_standard=False, decimal=".", tags=tags, lines=lines)


FORMAT = ImportFormat(DetectionStage.CSV_VARIANT, (".csv",), _detect, _open)
