"""Detects the field separator, the header and the first data row of delimited text."""

from __future__ import annotations

import csv
import re
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from iotdb_cluster.cli.import_export.files.options import NoRecords, Options, Unclear
from iotdb_cluster.cli.import_export.files.records import Block, Dialect, without_quote_padding

SAMPLE_ROWS = 500
_SEPARATORS = ("\t", ";", "|", ",")  # the first wins a tie: a comma may be the decimal separator of every value
_SEPARATOR_WORDS = {"tab": "\t", "\\t": "\t", "space": " ", "blank": " ", "comma": ",", "semicolon": ";", "pipe": "|"}
_DATE = re.compile(r"\d{1,4}([-/.])\d{1,2}\1\d{1,4}\b|(?:19|20)\d{6,12}\Z")
_FIELD_WIDTH = re.compile(r"\d+[sdn]")  # USGS tables have a row of these below the header
_HINT = re.compile(r"sep=(.)\r?\n?", re.IGNORECASE)
_EXPORT_HEADER = re.compile(r'Time,"?(?:Device[,(]|root\.)')
_TABLE_EXPORT = re.compile(r"time,[^;\t|\n]+\n\d[\d:.TZ+-]*,")
_UNIT = re.compile(
    r"[(\[].*[)\]]|[^/]{0,4}/[^/]{1,4}|[°%].?|deg[CFT]?|[khmM]?(?:Pa|Wh?|Hz|bar)|k?[VAm]|mm|cm|sec|ft|n?mi|yr|hr|mn"
)
_MONTHS = r"(?:jan|feb|fév|m[aä]r|apr|avr|abr|ma[iy]|jun|jul|aug|sep|o[ck]t|nov|de[cz])"
_VALUE = re.compile(
    rf"[+\-−(]?[.,]?\d(?!\w*[^\W\d]{{3}})|{_MONTHS}\w*\.?[ -]\d|(?:true|false|n/?a|nan|null|none)\Z"
    r"|#(?:N/?A|[A-Z/0]+[!?])\Z",
    re.IGNORECASE,
)


@dataclass(frozen=True, slots=True)
class Row:
    """A record from the start of a file, with its line number, byte range and cells."""

    line: int
    offset: int
    end: int
    cells: list[str]


@dataclass(frozen=True, slots=True)
class Layout:
    """The structure of an input table. `names` has one entry per field; data starts at byte `offset`, on `line`."""

    dialect: Dialect
    names: list[str]
    head: str  # the header line, verbatim
    offset: int
    line: int
    sample: list[list[str]]  # the first data records
    above: list[str]  # the fields above the header
    units: Sequence[Sequence[str]] = ()  # the rows between the header and the data

    @property
    def width(self) -> int:
        return len(self.names)


def separator_of(text: str) -> str:
    """Return the character for a --separator value, which can also be a word such as `tab`."""
    found = _SEPARATOR_WORDS.get(text.lower(), text)
    if len(found) != 1:
        raise Unclear(f"--separator {text}: expected one character, or tab, space, comma, semicolon or pipe")
    return found


def layout_of(text: str, options: Options) -> Layout:
    """Detect the layout from the start of a file's text. Raise `DataFileError` if it contains no table."""
    csv.field_size_limit(sys.maxsize)
    hint = _HINT.match(text)
    given = separator_of(options.separator) if options.separator else hint[1] if hint else None
    if given is None and (_EXPORT_HEADER.match(text) or _TABLE_EXPORT.match(text)):
        given = ","  # strings with line breaks can make another separator look more regular
    offset = len(hint[0].encode()) if hint else 0
    best: tuple[tuple[float, int, int], Dialect, list[Row]] | None = None
    for separator in (given,) if given else (*_SEPARATORS, " "):
        dialect = Dialect(separator)
        rows = _rows(text, dialect, offset)
        widths = Counter(len(row.cells) for row in rows if not row.cells[0].startswith("#"))
        width, count = max(widths.items(), key=lambda one: (one[1] * (one[0] > 1), one[0]), default=(0, 0))
        score = round(count / max(1, len(rows)), 1), width, count
        if width > 1 and (best is None or (score > best[0] and separator != " ") or best[0][0] < 0.5):
            best = score, dialect, rows
    if best is None:
        if not text.strip():
            raise NoRecords("Empty file!")
        raise Unclear("no separator was found: each line has one field; use --separator")
    return _table(best[1], best[2], text.encode(), options)


def _rows(text: str, dialect: Dialect, offset: int) -> list[Row]:
    """Split the first records after byte `offset` into cells, skipping blank records."""
    data = text.encode()
    block = Block(data[offset:], 1 + data.count(b"\n", 0, offset), dialect)
    found = []
    for place, (low, high) in enumerate(block.spans[:SAMPLE_ROWS]):
        line, record = block.record(place)
        if dialect.separator == " ":
            cells = record.split()
        else:
            record = without_quote_padding(record, dialect.separator)
            cells = next(csv.reader([record], delimiter=dialect.separator, skipinitialspace=True), [])
        if any(cell.strip() for cell in cells):
            found.append(Row(line, offset + low, offset + high, cells))
    return found


def _is_names(row: Row) -> bool:
    filled = [cell.strip() for cell in row.cells if cell.strip()]
    return not any(_VALUE.match(cell) for cell in filled)


def _explains(row: Row) -> bool:
    """Return whether a row below the header holds units of measure or field widths instead of data."""
    return _is_names(row) or all(_FIELD_WIDTH.fullmatch(cell.strip()) for cell in row.cells)


def _table(dialect: Dialect, rows: list[Row], data: bytes, options: Options) -> Layout:
    """Build the layout by dividing the sample rows into preamble, header and data."""
    head = _head(rows, options)
    units: list[list[str]] = []
    if head is None:
        body = rows if options.skip_rows is None else [row for row in rows if row.line > options.skip_rows]
        if not options.names or not body:
            shown = dialect.separator.join(rows[0].cells)[:80]
            raise Unclear(
                f"No headers! Line {rows[0].line} contains values ({shown}): "
                f"use --names time,{','.join(f'x{at}' for at in range(1, len(rows[0].cells)))}"
            )
        first, line, names, text = body[0].offset, body[0].line, list(options.names), ""
        above: list[str] = []
    else:
        row = rows[head]
        above = [cell.strip() for one in rows[:head] for cell in one.cells]
        text = data[row.offset : row.end].decode()
        names = [cell.strip() for cell in row.cells]
        names[0] = names[0].lstrip("#").strip()
        while head + 2 < len(rows) and options.skip_rows is None and _explains(rows[head + 1]):
            head += 1
            units.append(rows[head].cells)
        first = rows[head].end
        line = 1 + data.count(b"\n" if b"\n" in data else b"\r", 0, first)
        body = rows[head + 1 :]
    cells = [one.cells for one in body]
    return Layout(dialect, _fitted(names, cells), text.rstrip("\r\n"), first, line, cells, above, units)


def _head(rows: list[Row], options: Options) -> int | None:
    """Return the index of the header row, or None if there is none.

    Unless an option decides, it is the fullest of the non-data rows that precede the longest run of data rows.
    """
    if options.names:
        return None
    if options.skip_rows is not None:
        return next((at for at, row in enumerate(rows) if row.line > options.skip_rows), None)
    if _EXPORT_HEADER.match(",".join(rows[0].cells)):
        return 0
    usual = Counter(len(row.cells) for row in rows).most_common(1)[0][0]
    plain = [at for at, row in enumerate(rows) if not row.cells[0].startswith("#")]
    wide = [at for at in plain if len(rows[at].cells) >= min(usual - 1, 2)] or list(range(len(rows)))
    best, longest, at = None, -1, 0
    earlier: list[int] = []
    while at < len(wide):
        if not _is_names(rows[wide[at]]):
            at += 1
            continue
        stop = at
        while stop < len(wide) and _is_names(rows[wide[stop]]):
            stop += 1
        end = stop
        while end < len(wide) and not _is_names(rows[wide[end]]):
            end += 1
        # A row of words in the middle of a table, such as a repeated header, must not hide the rows above it.
        continues = stop < end and any(_is_similar(rows[place], rows[wide[stop]]) for place in earlier)
        if end - stop > longest and not continues:
            longest, earlier = end - stop, wide[stop:end][-1:]
            best = max(wide[at:stop], key=lambda place: _header_score(rows[place]))
        at = end
    if best is None:  # names such as 69928_00060, above a column of dates
        width = min((len(rows[place].cells) for place in wide), default=0)
        for column in range(width):
            dates = [bool(_DATE.match(rows[place].cells[column].strip())) for place in wide]
            if sum(dates) * 2 >= len(dates) and not dates[0]:
                return wide[0]
    if best is None:  # a header that starts with the comment character
        marked = [place for place, row in enumerate(rows) if row.cells[0].startswith("#") and len(row.cells) == usual]
        while len(marked) > 1 and marked[-2] == marked[-1] - 1 and _unit_count(rows[marked[-1]]):
            if _unit_count(rows[marked[-2]]) >= _unit_count(rows[marked[-1]]):
                break
            marked.pop()
        best = marked[-1] if marked else None
    return best


def _unit_count(row: Row) -> int:
    return sum(_UNIT.fullmatch(cell.strip(" #")) is not None for cell in row.cells)


def _header_score(row: Row) -> int:
    """Rate a row as the header: many distinct cells, and few that look like units."""
    return len({cell.strip() for cell in row.cells if cell.strip()}) - _unit_count(row) // 2


def _is_similar(first: Row, second: Row) -> bool:
    """Return whether two rows have the same width, and a date or a long number of the same form in one column."""
    if len(first.cells) != len(second.cells):
        return False
    forms = ([re.sub(r"\d+", "0", cell) if sum(map(str.isdigit, cell)) >= 6 else "" for cell in row.cells]
             for row in (first, second))  # fmt: skip
    return any(left and left == right for left, right in zip(*forms, strict=True))


def _fitted(names: list[str], body: Sequence[Sequence[str]]) -> list[str]:
    """Pad the header with empty names, or trim it, to the usual width of the data records."""
    if not body:
        return names
    width = Counter(map(len, body)).most_common(1)[0][0]
    if width == len(names):
        return names
    if width == len(names) + 1:
        is_empty = all(len(cells) < width or not cells[-1].strip() for cells in body)
        return [*names, ""] if is_empty else ["", *names]
    if width < len(names) and not any(names[width:]):
        return names[:width]
    if width > len(names) and all(not "".join(cells[len(names) :]).strip() for cells in body):
        return names + [""] * (width - len(names))
    raise Unclear(
        f"the header has {len(names)} fields but the records have {width}: use --skip-rows to give the number of "
        "lines above the header, or --separator"
    )
