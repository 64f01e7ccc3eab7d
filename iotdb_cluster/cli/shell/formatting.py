"""Formats result pages as tables in the style of Apache IoTDB, as CSV, as JSON lines, or vertically."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from math import isfinite

import numpy as np
from rich.cells import cell_len

from iotdb_cluster.cli.client.connection import PageColumn, ResultPage
from iotdb_cluster.cli.shell.cells import cell_texts, joined, repeated, replaced, rewritten
from iotdb_cluster.cli.shell.times import TimeFormat
from iotdb_cluster.common.columns import Int64Array, TextColumn, concat_columns
from iotdb_cluster.common.terminal import printable
from iotdb_cluster.common.value_types import ClientType, DataType

_SPECIAL = re.compile(r'[,"\r\n]')
_PADDED = re.compile(r"\A[\s\x00-\x1f#]|\s\Z")
_OTHER_TYPE = re.compile(r"(?:'(?=[+-]))?(?:[+\-−(.]*\d|(?i:true|false|[+-]?(?:inf|infinity|nan|∞))\Z)")
_UNUSUAL_STRING = r'^[^A-Za-z0-9]|[^ -~]|[,"]'  # any other needs no escape, and no quotes for the sake of CSV
_PRINTABLE = bytes(range(ord(" "), ord("~") + 1))
_json_text = json.JSONEncoder(ensure_ascii=False).encode
_LAST_QUERY = ["time", "timeseries", "value", "datatype"]

FORMATS = ("table", "csv", "json", "vertical")
PROGRAM_FORMATS = ("csv", "json")  # machine-readable, so errors go to standard error
_TIME_TYPES = (ClientType.TIMESTAMP, ClientType.DATE)


def _csv_rows(
    columns: Sequence[PageColumn], cells: Sequence[TextColumn], *, quote_empty: bool, formula_escape: bool
) -> TextColumn:
    """Return the CSV record of each row. `cells` has the texts of each column.

    Without `quote_empty`, an empty string looks like null, as scripts for the 0.12 shell expect.

    `iotdb import` reads the lines back as the same values. Fields are quoted only if necessary, because scripts often
    split the output at commas.
    """
    is_tree = any(column.is_time for column in columns)
    is_table = not is_tree and any(column.client_type is ClientType.TIMESTAMP for column in columns)
    # A LAST query returns values of all types as strings, and names the type in another column.
    has_type_column = [column.name.lower() for column in columns] == _LAST_QUERY

    def plain_fields(values: Sequence[str]) -> list[str]:
        return [_field(value, quote=is_table and value == "NaN") for value in values]

    def text_fields(values: Sequence[str]) -> list[str]:
        strings = _escaped(values) if formula_escape else values
        if not (is_tree or is_table):
            return plain_fields(strings)
        return _string_fields([text if quote_empty else text or None for text in strings], has_type_column)

    fields = []
    for column, texts in zip(columns, cells, strict=True):
        if column.client_type in (ClientType.TEXT, ClientType.STRING):
            field = rewritten(texts, _unusual_strings() if is_tree or is_table else _UNUSUAL_STRING, text_fields)
        else:
            field = _rewrite_special(texts, b',"N', plain_fields)
        fields.append(replaced(field, ~column.cells.mask(), b""))
    first, *others = fields
    if not others:
        return joined([replaced(first, first.lengths == 0, b'""'), "\n"])
    rest = joined([*(part for field in others for part in (",", field)), "\n"])
    if is_tree and b"\\," in rest.packed():  # quotes mark a row as standard CSV, without Apache IoTDB's escapes
        rows = np.array([b"\\," in text for text in rest.tolist()])
        quoted = rewritten(first[rows], "", lambda texts: [_field(t, quote=True) if t[:1] != '"' else t for t in texts])
        first = replaced(first, rows, quoted)
    return joined([first, rest])


def _rewrite_special(texts: TextColumn, special: bytes, rewrite: Callable[[list[str]], list[str]]) -> TextColumn:
    """Apply a function that only changes cells with one of the `special` characters, or beyond printable ASCII."""
    if not texts.packed().translate(None, _PRINTABLE.translate(None, special)):
        return texts
    return rewritten(texts, "|".join(["[^ -~]", *map(re.escape, special.decode())]), rewrite)


def _field(text: str, *, quote: bool = False) -> str:
    return '"' + text.replace('"', '""') + '"' if quote or _SPECIAL.search(text) else text


def _escaped(strings: Sequence[str]) -> Sequence[str]:
    if all(not text or text[0].isalnum() for text in strings):
        return strings
    from iotdb_cluster.cli.import_export.files.formulas import escape_texts  # slow to load

    return escape_texts(strings)


def _unusual_strings() -> str:
    """Return a pattern that finds at least the strings that `_escaped` or `_string_fields` changes."""
    from iotdb_cluster.cli.import_export.files.values import NO_NUMBER, NO_VALUE  # slow to load

    words = "|".join(re.escape(word) for word in (*NO_VALUE, *NO_NUMBER) if word.isascii())
    return f"{_UNUSUAL_STRING}|^[0-9]| $|^(?i:{words}|true|false|inf|infinity|nan)$"


def _string_fields(strings: Sequence[str | None], has_type_column: bool) -> list[str]:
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


def group_pages(pages: Iterator[ResultPage], size: int) -> Iterator[list[ResultPage]]:
    """Yield the first page alone, and then pages of `size` bytes together. Those before a failure are yielded too."""
    group: list[ResultPage] = []
    group_bytes = size
    try:
        for page in pages:
            group.append(page)
            group_bytes += sum(column.cells.nbytes for column in page.columns)
            if group_bytes >= size:
                yield group
                group = []
                group_bytes = 0
    except Exception:
        yield from filter(None, [group])
        raise
    yield from filter(None, [group])


def format_pages(
    pages: Sequence[ResultPage],
    style: str,
    times: TimeFormat,
    has_first_page: bool,
    *,
    quote_empty: bool = True,
    formula_escape: bool = True,
) -> list[str]:
    """Return the text of each page in an output style. CSV gets its header only if `has_first_page` is set."""
    columns = _concatenate(pages).columns
    names = [column.name for column in columns]
    cells = [cell_texts(column, times) for column in columns]
    bounds = np.cumsum([0, *(page.rows for page in pages)])
    if style == "csv":
        texts = _page_texts(_csv_rows(columns, cells, quote_empty=quote_empty, formula_escape=formula_escape), bounds)
        if has_first_page:
            texts[0] = ",".join(map(_field, _escaped(names) if formula_escape else names)) + "\n" + texts[0]
        return texts
    if style == "json":
        members = dict(zip(map(_json_text, names), map(_json_values, columns, cells), strict=True))
        parts = [part for name, values in members.items() for part in (f", {name}: ", values)]
        return _page_texts(joined([f"{{{next(iter(members))}: ", *parts[1:], "}\n"]), bounds)
    names = list(map(printable, names))
    cells = list(map(_display_texts, columns, cells))
    if style == "table":
        return _draw_tables(names, cells, bounds)
    width = max(map(cell_len, names))
    parts = [part for name, texts in zip(names, cells, strict=True) for part in (f"\n{name:>{width}}: ", texts)]
    return _page_texts(joined(["-" * (width + 2), *parts, "\n"]), bounds)


def _page_texts(rows: TextColumn, bounds: Int64Array) -> list[str]:
    return [rows[start:end].packed().decode() for start, end in pairwise(bounds.tolist())]


def _json_values(column: PageColumn, texts: TextColumn) -> TextColumn:
    """Return a column's JSON values: numbers and booleans natively, and times, NaN and infinities as strings."""
    if column.is_time or column.cells.type is DataType.TEXT or column.client_type in _TIME_TYPES:
        escaped = _rewrite_special(texts, b'"\\', lambda strings: [_json_text(text)[1:-1] for text in strings])
        texts = joined(['"', escaped, '"'])
    elif column.cells.type in (DataType.FLOAT, DataType.DOUBLE):
        texts = _rewrite_special(texts, b"EIN", lambda numbers: list(map(_json_number, numbers)))
    return replaced(texts, ~column.cells.mask(), b"null")


def _json_number(text: str) -> str:
    return repr(float(text)) if text and isfinite(float(text)) else f'"{text}"'


def _display_texts(column: PageColumn, texts: TextColumn) -> TextColumn:
    """Spell out nulls, and control characters, which would break the lines of a table."""
    texts = _rewrite_special(texts, b"", lambda strings: list(map(printable, strings)))
    return replaced(texts, ~column.cells.mask(), b"null")


def _draw_tables(names: list[str], cells: list[TextColumn], bounds: Int64Array) -> list[str]:
    """Draw a bordered table for each page, with right-aligned columns, each as wide as its widest cell on the page."""
    parts: list[TextColumn | str] = ["|"]
    page_widths = []
    for name, texts in zip(names, cells, strict=True):
        sizes = _rewrite_special(texts, b"", lambda strings: [" " * cell_len(text) for text in strings]).lengths
        widths = np.maximum.reduceat(np.append(sizes, 0), bounds[:-1]).clip(cell_len(name))
        parts += [repeated(b" ", widths.repeat(np.diff(bounds)) - sizes), texts, "|"]
        page_widths.append(widths.tolist())
    tables = []
    for rows, *own_widths in zip(_page_texts(joined([*parts, "\n"]), bounds), *page_widths, strict=True):
        rule = "+" + "".join("-" * width + "+" for width in own_widths) + "\n"
        pairs = zip(names, own_widths, strict=True)
        titles = "".join(" " * (width - cell_len(name)) + name + "|" for name, width in pairs)
        tables.append(f"{rule}|{titles}\n{rule}{rows}{rule}")
    return tables
