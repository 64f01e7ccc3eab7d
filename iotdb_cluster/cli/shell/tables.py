"""Formats result pages as tables in the style of Apache IoTDB, as CSV, as JSON lines, or vertically."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from math import isfinite
from typing import Any

from rich.cells import cell_len

from iotdb_cluster.cli.client.connection import PageColumn, ResultPage
from iotdb_cluster.cli.shell.csv_output import csv_lines
from iotdb_cluster.cli.shell.times import TimeFormat
from iotdb_cluster.common.columns import ClientType, DataType, concat_columns
from iotdb_cluster.schema.javatext import java_texts

FORMATS = ("table", "csv", "json", "vertical")
PROGRAM_FORMATS = ("csv", "json")  # machine-readable, so errors go to standard error
_TIME_TYPES = (ClientType.TIMESTAMP, ClientType.DATE)
_CONTROLS = {code: repr(chr(code))[1:-1] for code in (*range(32), 127)}  # they would break the lines of a table


def repaged(blocks: Iterator[ResultPage], rows: int) -> Iterator[ResultPage]:
    """Regroup result pages into pages of `rows` rows, or pass them through if `rows` is 0."""
    waiting: list[ResultPage] = []
    have = 0
    for block in blocks:
        if not rows:
            yield block
            continue
        waiting.append(block)
        have += block.rows
        while have > rows:
            page, rest = _split(_joined(waiting), rows)
            waiting, have = [rest], rest.rows
            yield page
    if have:
        yield _joined(waiting)


def _joined(pages: Sequence[ResultPage]) -> ResultPage:
    if len(pages) == 1:
        return pages[0]
    columns = [
        same[0].with_cells(concat_columns([column.cells for column in same]))
        for same in zip(*(page.columns for page in pages), strict=True)
    ]
    return ResultPage(columns, sum(page.rows for page in pages))


def _split(page: ResultPage, rows: int) -> tuple[ResultPage, ResultPage]:
    def part(where: slice, count: int) -> ResultPage:
        return ResultPage([column.with_cells(column.cells[where]) for column in page.columns], count)

    return part(slice(0, rows), rows), part(slice(rows, None), page.rows - rows)


def _cells(column: PageColumn, times: TimeFormat) -> list[str | None]:
    formats: dict[ClientType, Callable[[Any], str]] = {
        ClientType.TIMESTAMP: times.text,
        ClientType.DATE: lambda day: f"{day // 10_000:04}-{day // 100 % 100:02}-{day % 100:02}",
        ClientType.BLOB: lambda data: f"0x{data.hex()}",
    }
    text_of = times.text if column.is_time else formats.get(column.client_type)
    if text_of is None:
        return java_texts(column.cells)
    return [None if value is None else text_of(value) for value in column.cells.tolist()]


def _json_values(column: PageColumn, texts: list[str | None]) -> list[Any]:
    """Return a column's JSON values: numbers and booleans natively, and times, NaN and infinities as strings."""
    if column.is_time or column.cells.type is DataType.TEXT or column.client_type in _TIME_TYPES:
        return list(texts)
    if column.cells.type in (DataType.FLOAT, DataType.DOUBLE):
        return [_json_number(text) for text in texts]
    return column.cells.tolist()


def _json_number(text: str | None) -> float | str | None:
    return text if text is None or not isfinite(float(text)) else float(text)


def lines_of(page: ResultPage, style: str, times: TimeFormat, first: bool, *, quote_empty: bool = True) -> list[str]:
    """Format a result page as lines in an output style. CSV gets its header only if `is_first_page` is set."""
    names = [column.name for column in page.columns]
    cells = [_cells(column, times) for column in page.columns]
    if style == "table":
        return _table(names, cells, page.rows)
    if style == "csv":
        return csv_lines(page.columns, cells, header=first, quote_empty=quote_empty)
    if style == "json":
        values = zip(
            *(_json_values(column, texts) for column, texts in zip(page.columns, cells, strict=True)), strict=True
        )
        return [json.dumps(dict(zip(names, row, strict=True)), ensure_ascii=False) for row in values]
    width = max(map(cell_len, names), default=0)
    return [
        line
        for row in zip(*cells, strict=True)
        for line in (
            "-" * (width + 2),
            *(f"{name:>{width}}: {_shown(cell)}" for name, cell in zip(names, row, strict=True)),
        )
    ]


def _shown(cell: str | None) -> str:
    return "null" if cell is None else cell.translate(_CONTROLS)


def _table(names: list[str], cells: list[list[str | None]], rows: int) -> list[str]:
    """Draw a bordered table with right-aligned columns, each as wide as its widest cell on this page."""
    shown = [[name, *map(_shown, column)] for name, column in zip(names, cells, strict=True)]
    widths = [[cell_len(text) for text in column] for column in shown]
    broadest = [max(column) for column in widths]
    rule = "+" + "".join("-" * width + "+" for width in broadest)
    padded = [
        [" " * (broad - width) + text for text, width in zip(column, sizes, strict=True)]
        for column, sizes, broad in zip(shown, widths, broadest, strict=True)
    ]
    lines = ["|" + "".join(column[row] + "|" for column in padded) for row in range(rows + 1)]
    return [rule, lines[0], rule, *lines[1:], rule] if rows else [rule, lines[0], rule, rule]
