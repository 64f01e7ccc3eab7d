"""Formats result pages as tables in the style of Apache IoTDB, as CSV, as JSON lines, or vertically."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from math import isfinite
from typing import Any

from rich.cells import cell_len

from iotdb_cluster.cli.client.connection import PageColumn, ResultPage
from iotdb_cluster.cli.shell.times import TimeFormat
from iotdb_cluster.common.columns import concat_columns
from iotdb_cluster.common.terminal import printable
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.schema.javatext import java_strings

_SPECIAL = re.compile(r'[,"\r\n]')
_PADDED = re.compile(r"\A[\s\x00-\x1f#]|\s\Z")
_OTHER_TYPE = re.compile(r"(?:'(?=[+-]))?(?:[+\-−(.]*\d|(?i:true|false|[+-]?(?:inf|infinity|nan|∞))\Z)")
_LAST_QUERY = ["time", "timeseries", "value", "datatype"]

FORMATS = ("table", "csv", "json", "vertical")
PROGRAM_FORMATS = ("csv", "json")  # machine-readable, so errors go to standard error
_TIME_TYPES = (ClientType.TIMESTAMP, ClientType.DATE)


def csv_lines(
    columns: Sequence[PageColumn],
    cells: Sequence[Sequence[str | None]],
    *,
    header: bool,
    quote_empty: bool,
    formula_escape: bool,
) -> list[str]:
    """Return the CSV lines of a page. `cells` has the formatted values of each column.

    Without `quote_empty`, an empty string looks like null, as scripts for the 0.12 shell expect.

    `iotdb import` reads the lines back as the same values. Fields are quoted only if necessary, because scripts often
    split the output at commas.
    """
    names = [column.name for column in columns]
    is_tree = any(column.is_time for column in columns)
    is_table = not is_tree and any(column.client_type is ClientType.TIMESTAMP for column in columns)
    # A LAST query returns values of all types as strings, and names the type in another column.
    has_type_column = [name.lower() for name in names] == _LAST_QUERY
    fields = []
    for column, values in zip(columns, cells, strict=True):
        is_text = column.client_type in (ClientType.TEXT, ClientType.STRING)
        strings = _escaped(values) if is_text and formula_escape else values
        if (is_tree or is_table) and is_text:
            strings = strings if quote_empty else [value or None for value in strings]
            fields.append(_string_fields(strings, has_type_column=has_type_column))
        else:
            fields.append([_field(value or "", quote=is_table and value == "NaN") for value in strings])
    titles = _escaped(names) if formula_escape else names
    records = [",".join(_field(title or "") for title in titles)] if header else []
    for first, *rest in zip(*fields, strict=True):
        if is_tree and not first.startswith('"') and "\\," in ",".join(rest):
            first = f'"{first}"'  # marks the row as standard CSV, without Apache IoTDB's escapes
        records.append(",".join([first, *rest]) or '""')
    return [line for record in records for line in record.split("\n")]


def _field(text: str, *, quote: bool = False) -> str:
    return '"' + text.replace('"', '""') + '"' if quote or _SPECIAL.search(text) else text


def _escaped(strings: Sequence[str | None]) -> Sequence[str | None]:
    if all(not text or text[0].isalnum() for text in strings):
        return strings
    from iotdb_cluster.cli.import_export.files.formulas import escape_texts  # slow to load

    return escape_texts(strings)


def _string_fields(strings: Sequence[str | None], *, has_type_column: bool) -> list[str]:
    """Quote the strings that import would trim, or read as null or as another type."""
    from iotdb_cluster.cli.import_export.files.values import NO_NUMBER, NO_VALUE  # slow to load

    null_words = {*NO_VALUE, *NO_NUMBER}

    def needs_quotes(text: str) -> bool:
        return bool(
            text.removeprefix("'") in null_words
            or _PADDED.search(text)
            or (not has_type_column and _OTHER_TYPE.match(text))
        )

    return ["" if text is None else _field(text, quote=needs_quotes(text)) for text in strings]


def repaginate(blocks: Iterator[ResultPage], rows: int) -> Iterator[ResultPage]:
    """Regroup result pages into pages of `rows` rows, or pass them through if `rows` is 0."""
    pending: list[ResultPage] = []
    pending_rows = 0
    for block in blocks:
        if not rows:
            yield block
            continue
        pending.append(block)
        pending_rows += block.rows
        while pending_rows > rows:
            page, rest = _split(_concatenate(pending), rows)
            pending, pending_rows = [rest], rest.rows
            yield page
    if pending_rows:
        yield _concatenate(pending)


def _concatenate(pages: Sequence[ResultPage]) -> ResultPage:
    if len(pages) == 1:
        return pages[0]
    columns = [
        parts[0].with_cells(concat_columns([column.cells for column in parts]))
        for parts in zip(*(page.columns for page in pages), strict=True)
    ]
    return ResultPage(columns, sum(page.rows for page in pages))


def _split(page: ResultPage, rows: int) -> tuple[ResultPage, ResultPage]:
    def part(row_range: slice, count: int) -> ResultPage:
        return ResultPage([column.with_cells(column.cells[row_range]) for column in page.columns], count)

    return part(slice(0, rows), rows), part(slice(rows, None), page.rows - rows)


def _format_cells(column: PageColumn, times: TimeFormat) -> list[str | None]:
    formats: dict[ClientType, Callable[[Any], str]] = {
        ClientType.TIMESTAMP: times.text,
        ClientType.DATE: lambda day: f"{day // 10_000:04}-{day // 100 % 100:02}-{day % 100:02}",
        ClientType.BLOB: lambda data: f"0x{data.hex()}",
    }
    formatter = times.text if column.is_time else formats.get(column.client_type)
    if formatter is None:
        return java_strings(column.cells)
    return [None if value is None else formatter(value) for value in column.cells.tolist()]


def _json_values(column: PageColumn, strings: list[str | None]) -> list[Any]:
    """Return a column's JSON values: numbers and booleans natively, and times, NaN and infinities as strings."""
    if column.is_time or column.cells.type is DataType.TEXT or column.client_type in _TIME_TYPES:
        return list(strings)
    if column.cells.type in (DataType.FLOAT, DataType.DOUBLE):
        return [_json_number(text) for text in strings]
    return column.cells.tolist()


def _json_number(text: str | None) -> float | str | None:
    return text if text is None or not isfinite(float(text)) else float(text)


def format_page(
    page: ResultPage,
    style: str,
    times: TimeFormat,
    is_first_page: bool,
    *,
    quote_empty: bool = True,
    formula_escape: bool = True,
) -> list[str]:
    """Format a result page as lines in an output style. CSV gets its header only if `is_first_page` is set."""
    names = [column.name for column in page.columns]
    cells = [_format_cells(column, times) for column in page.columns]
    if style == "table":
        return _draw_table(list(map(printable, names)), cells, page.rows)
    if style == "csv":
        return csv_lines(
            page.columns, cells, header=is_first_page, quote_empty=quote_empty, formula_escape=formula_escape
        )
    if style == "json":
        values = zip(
            *(_json_values(column, strings) for column, strings in zip(page.columns, cells, strict=True)), strict=True
        )
        return [json.dumps(dict(zip(names, row, strict=True)), ensure_ascii=False) for row in values]
    names = list(map(printable, names))
    width = max(map(cell_len, names), default=0)
    return [
        line
        for row in zip(*cells, strict=True)
        for line in (
            "-" * (width + 2),
            *(f"{name:>{width}}: {_display_text(cell)}" for name, cell in zip(names, row, strict=True)),
        )
    ]


def _display_text(cell: str | None) -> str:
    return "null" if cell is None else printable(cell)  # a control character would break the lines of a table


def _draw_table(names: list[str], cells: list[list[str | None]], rows: int) -> list[str]:
    """Draw a bordered table with right-aligned columns, each as wide as its widest cell on this page."""
    columns = [[name, *map(_display_text, column)] for name, column in zip(names, cells, strict=True)]
    widths = [[cell_len(text) for text in column] for column in columns]
    column_widths = [max(column) for column in widths]
    rule = "+" + "".join("-" * width + "+" for width in column_widths)
    padded = [
        [" " * (column_width - width) + text for text, width in zip(column, sizes, strict=True)]
        for column, sizes, column_width in zip(columns, widths, column_widths, strict=True)
    ]
    lines = ["|" + "".join(column[row] + "|" for column in padded) for row in range(rows + 1)]
    return [rule, lines[0], rule, *lines[1:], rule] if rows else [rule, lines[0], rule, rule]
