"""Detects the field separator, the header and the first data row of delimited text."""

from __future__ import annotations

import csv
import re
import sys
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise

from iotdb_cluster.cli.import_export.files.decisions import is_majority
from iotdb_cluster.cli.import_export.files.headers import date_parts, parse_header, time_rank
from iotdb_cluster.cli.import_export.files.options import DataFileError, NoRecords, Options
from iotdb_cluster.cli.import_export.files.records import CsvDialect, RecordBlock, without_quote_padding

SAMPLE_ROWS = 500
UNIT_ROWS_MAX = 20  # more rows of words below a header may be data
_SEPARATORS = ("\t", ";", "|", ",")  # the first wins a tie: a comma may be the decimal separator of every value
_SEPARATOR_WORDS = {"tab": "\t", "\\t": "\t", "space": " ", "blank": " ", "comma": ",", "semicolon": ";", "pipe": "|"}
_FIELD_WIDTH = re.compile(r"\d+[sdn]")  # USGS tables have a row of these below the header
_HINT = re.compile(r"sep=(.)\r?\n?", re.IGNORECASE)
_EXPORT_HEADER = re.compile(r'Time,"?(?:Device[,(]|root\.)')
_TABLE_EXPORT = re.compile(r"time,[^;\t|\n]+\n\d[\d:.TZ+-]*,|[^\n]*\(TIMESTAMP TIME\),")
_UNIT = re.compile(
    r"[(\[].*[)\]]|[^/]{0,4}/[^/]{1,4}|[°%].?|deg[CFT]?|[khmM]?(?:Pa|Wh?|Hz|bar)|k?[VAm]|mm|cm|sec|ft|n?mi|yr|hr|mn"
)
_MONTHS = r"(?:jan|feb|fév|m[aä]r|apr|avr|abr|ma[iy]|jun|jul|aug|sep|o[ck]t|nov|de[cz])"
_DATE = re.compile(
    r"\d{1,4}([-/.])\d{1,2}\1\d{1,4}(?:\b|T)|(?:19|20)\d{6}(?:T?\d{1,6}Z?)?\Z|\d{9,19}(?:\.\d+)?\Z"
    rf"|(?:\w+,? )?(?:\d{{1,4}}\.?[-/ ]?{_MONTHS}\w*\.?|{_MONTHS}\w*\.?[- ]\d{{1,2}})[-/, ]+\d\d",
    re.IGNORECASE,
)
# A time that starts with a weekday, such as `Mon, 05 Jan 2026 10:00` or `Mon Jan  5 10:00:00 2026`.
_WORDY_TIME = re.compile(r"[^\W\d]{2,10}\.?,? +(?:[^\W\d]{3,9} +)?\d(?=.*\d\d:\d\d)(?=.*\d{4})")
_VALUE = re.compile(
    rf"[+\-−(]?[.,]?\d(?!\w*[^\W\d]{{3}})|{_MONTHS}\w*\.?[ -]\d|(?:true|false|n/?a|nan|null|none)\Z"
    r"|#(?:N/?A|[A-Z/0]+[!?])\Z",
    re.IGNORECASE,
)


@dataclass(frozen=True, slots=True)
class SampleRow:
    """A record from the start of a file, with its line number, byte range and cells."""

    line: int
    offset: int
    end: int
    cells: list[str]


@dataclass(frozen=True)
class FileLayout:
    """The structure of an input table. `names` has one entry per field; data starts at byte `offset`, on `line`."""

    dialect: CsvDialect
    names: list[str]
    header_line: str  # the header line, verbatim
    offset: int
    line: int
    sample: list[list[str]]  # the first data records
    preamble: list[list[str]]  # the rows above the header
    units: Sequence[Sequence[str]] = ()  # the rows between the header and the data
    unnamed: int = 0  # how many empty names were appended to the header; `header_fit` decides where they belong
    quotes_first_fields: bool = False  # the header and the first record start with a quote
    head: Sequence[str] = ()  # the lines above the data
    header_number: int = 0  # the line on which the header starts, or 0 if there is none

    @property
    def width(self) -> int:
        return len(self.names)

    @cached_property
    def repeatable_lines(self) -> frozenset[str]:
        """The titles and units, which a file may repeat with its header."""
        lines = frozenset(line for line in self.head if line.strip(f"{self.dialect.separator} \t"))
        return lines - {self.header_line}

    def headers_of(self, indexes: Sequence[int]) -> list[str]:
        """Return the names of these columns, and their cells in the rows of units."""
        return [row[index] for row in (self.names, *self.units) for index in indexes if index < len(row)]


def parse_separator(text: str) -> str:
    """Return the character for a --separator value, which can also be a word such as `tab`."""
    separator = _SEPARATOR_WORDS.get(text.lower(), text)
    if len(separator) != 1:
        raise DataFileError(f"--separator {text}: expected one character, or tab, space, comma, semicolon or pipe")
    return separator


def detect_layout(text: str, options: Options) -> FileLayout:
    """Detect the layout from the start of a file's text. Raise `DataFileError` if it contains no table."""
    csv.field_size_limit(sys.maxsize)
    hint = _HINT.match(text)
    fixed_separator = parse_separator(options.separator) if options.separator else hint[1] if hint else None
    if fixed_separator is None and (_EXPORT_HEADER.match(text) or _TABLE_EXPORT.match(text)):
        fixed_separator = ","  # strings with line breaks can make another separator look more regular
    first_line = next(iter(text.lstrip().splitlines()), "") if options.is_undated else ""
    if fixed_separator is None and first_line.strip('" ').lower() in _key_names(options):  # a list of only keys
        return _build_layout(CsvDialect(","), _sample_rows(text, CsvDialect(","), 0), text.encode(), options)
    offset = len(hint[0].encode()) if hint else 0
    splits = {
        separator: _sample_rows(text, CsvDialect(separator), offset)
        for separator in ((fixed_separator,) if fixed_separator else (*_SEPARATORS, " "))
    }
    separator = _choose_separator(splits, options)
    if separator is None:
        if not text.strip():
            raise NoRecords("Empty file!")
        raise DataFileError("no separator was found: each line has one field; use --separator")
    return _build_layout(CsvDialect(separator), splits[separator], text.encode(), options)


def _choose_separator(splits: Mapping[str, list[SampleRow]], options: Options) -> str | None:
    """Return the separator that gives most rows the same width, unless another one fits the header better."""
    best, best_score = None, (0.0, 0, 0)
    for separator, rows in splits.items():
        widths = Counter(len(row.cells) for row in rows if not row.cells[0].startswith("#"))
        width, count = max(widths.items(), key=lambda entry: (entry[1] * (entry[0] > 1), entry[0]), default=(0, 0))
        score = round(count / max(1, widths.total()), 1), width, count
        if width > 1 and (best_score[0] < 0.5 or (score > best_score and separator != " ")):
            best, best_score = separator, score
    if best is None:
        return None

    # If the records differ in width, the commas of decimals or the blanks in times can be more regular.
    header = _splitting_header(splits[best], options)
    is_regular = header is not None and best != " " and len(header.cells) == best_score[1]
    fields_min = best_score[1] + 1 if is_regular else 0
    for separator in (separator for separator in splits if separator != " "):
        other = _splitting_header(splits[separator], options)
        if other is not None and len(other.cells) >= fields_min and (header is None or other.line == header.line):
            return separator
    return best


def _splitting_header(rows: list[SampleRow], options: Options) -> SampleRow | None:
    """Return the header, or the names of an option, if it and most rows below it have several fields."""
    if options.names:
        header = SampleRow(options.skip_rows or 0, 0, 0, list(options.names))
    elif not rows or (index := _find_header(rows, options)) is None:
        return None
    else:
        header = rows[index]
    are_split = [len(row.cells) > 1 for row in rows if row.line > header.line]
    return header if len(header.cells) > 1 and is_majority(are_split) else None


def _sample_rows(text: str, dialect: CsvDialect, offset: int) -> list[SampleRow]:
    """Split the first records after byte `offset` into cells, skipping blank records."""
    data = text.encode()
    block = RecordBlock(data[offset:], 1 + data.count(b"\n", 0, offset), dialect)
    rows = []
    for line, start, end, record in block.first_records(SAMPLE_ROWS):
        if dialect.separator == " ":
            cells = record.split()
        else:
            unpadded = without_quote_padding(record, dialect.separator)
            cells = next(csv.reader([unpadded], delimiter=dialect.separator, skipinitialspace=True), [])
        if any(cell.strip() for cell in cells):
            rows.append(SampleRow(line, offset + start, offset + end, cells))
    return rows


def looks_like_date(cell: str) -> bool:
    """Return whether a cell starts with a date, or is a number that can be a Unix time."""
    return _DATE.match(cell) is not None


def looks_like_value(cell: str) -> bool:
    """Return whether a cell is a number, a time or another value that would not be the name of a column."""
    return _VALUE.match(cell) is not None


def is_header_like(cells: Sequence[str]) -> bool:
    """Return whether no cell is a value or a time."""
    return not any(_VALUE.match(cell) or _WORDY_TIME.match(cell) for cell in map(str.strip, cells))


def header_names(cells: Sequence[str]) -> list[str]:
    """Return the names in a header's cells, without a comment sign, quotes, blanks and empty last cells."""
    names = [cell.strip(' \t"') for cell in cells]
    names[:1] = [name.lstrip("\ufeff#").strip(' \t"') for name in names[:1]]
    while names and not names[-1]:
        names.pop()
    return names


def _is_header_like(row: SampleRow) -> bool:
    return is_header_like(row.cells)


def _is_subheader(row: SampleRow) -> bool:
    """Return whether a row below the header holds units of measure or field widths instead of data."""
    return _is_header_like(row) or all(_FIELD_WIDTH.fullmatch(cell.strip()) for cell in row.cells)


def _has_only_units(row: SampleRow, following: SampleRow) -> bool:
    """Like `_is_subheader` for an undated table, whose rows can consist of words: each unit is above a number."""
    pairs = zip(map(str.strip, row.cells), map(str.strip, following.cells), strict=False)
    filled = [(cell, below) for cell, below in pairs if cell]
    return bool(filled) and all(
        cell == "-" or (_UNIT.fullmatch(cell) and _VALUE.match(below)) for cell, below in filled
    )


def _cell_kinds(row: SampleRow) -> str:
    """Return a letter for each cell: date, clock, number or other value, word, or a blank if it is empty."""

    def kind(cell: str) -> str:
        if _DATE.match(cell) or _WORDY_TIME.match(cell):
            return "d"
        return " " if not cell else "w" if not _VALUE.match(cell) else "c" if ":" in cell else "n"

    return "".join(kind(cell.strip()) for cell in row.cells).rstrip()


def _check_skipped_rows(above: Sequence[SampleRow], header: SampleRow, body: Sequence[SampleRow]) -> None:
    """Raise `DataFileError` if a line above the header looks like a row of this table or of another one."""
    usual = Counter(map(_cell_kinds, body)).most_common(1)[0][0] if body else ""
    names = set(header_names(header.cells)) - {""}
    for index, row in enumerate(above):
        kinds = _cell_kinds(row)
        if row.cells[0].startswith("#") or len(kinds.replace(" ", "")) < 2 or _is_header_like(row):
            continue
        shared = [pair for pair in zip(kinds, usual, strict=False) if " " not in pair]
        has_readings = kinds.startswith("d") or "n" in kinds
        fits_table = len(shared) > 1 and has_readings and all(left == right for left, right in shared)
        recurs = "d" in kinds and has_readings and any(_cell_kinds(other) == kinds for other in above[index + 1 :][:1])
        shared_names = names.intersection(header_names(above[index - 1].cells)) if index else set()
        has_own_header = len(shared_names) > 1 or any(
            time_rank(name) is not None and "d" in kinds for name in shared_names
        )
        if fits_table or recurs or has_own_header:
            raise DataFileError(
                f"line {row.line} looks like a row, but lies above the header in line {header.line}: split the file "
                f"there, and import the parts. If the {header.line - 1:,} lines above the header hold no data, use "
                f"--skip-rows {header.line - 1}"
            )


def _build_layout(dialect: CsvDialect, rows: list[SampleRow], data: bytes, options: Options) -> FileLayout:
    """Build the layout by dividing the sample rows into preamble, header and data."""
    header_index = _find_header(rows, options)
    units: list[list[str]] = []
    header_number = 0
    if header_index is None:
        body = rows if options.skip_rows is None else [row for row in rows if row.line > options.skip_rows]
        if not options.names or not body:
            excerpt = dialect.separator.join(rows[0].cells)[:80]
            advice = "use --names with a name for each column" if options.is_undated else _names_advice(rows)
            raise DataFileError(f"No headers! Line {rows[0].line} contains values ({excerpt}): {advice}")
        data_offset, line, names, text = body[0].offset, body[0].line, list(options.names), ""
        preamble = [row.cells for row in rows if row.line < line]
    else:
        row = rows[header_index]
        above = rows[:header_index]
        preamble, header_number = [other_row.cells for other_row in above], row.line
        text = data[row.offset : row.end].decode()
        names = [cell.strip() for cell in row.cells]
        names[0] = names[0].lstrip("#").strip()
        while header_index + 2 < len(rows) and options.skip_rows is None:
            below = rows[header_index + 1]
            if not (_has_only_units(below, rows[header_index + 2]) if options.is_undated else _is_subheader(below)):
                break
            header_index += 1
            units.append(rows[header_index].cells)
        data_offset = rows[header_index].end
        line = 1 + data.count(b"\n" if b"\n" in data else b"\r", 0, data_offset)
        body = rows[header_index + 1 :]
        if len(units) > UNIT_ROWS_MAX:
            raise DataFileError(
                f"the {len(units)} lines below the header in line {row.line} have no number or time: if they are rows, "
                f"use --skip-rows {row.line - 1} and --time-format; otherwise use --skip-rows {line - 1} and --names"
            )
        if options.skip_rows is None:
            _check_skipped_rows(above, row, body)
    cells = [other_row.cells for other_row in body]
    width = _fitting_width(names, body, dialect)
    unnamed = max(0, width - len(names))
    names = names[:width] + [""] * unnamed
    has_quotes = text.startswith('"') and bool(body) and data.startswith(b'"', body[0].offset)
    header_line = text.rstrip("\r\n")
    head = data[:data_offset].decode().split("\n" if b"\n" in data else "\r")
    head = [text.removesuffix("\r") for text in (head if head[-1] else head[:-1])]
    return FileLayout(
        dialect, names, header_line, data_offset, line, cells, preamble, units, unnamed, has_quotes, head, header_number
    )


def _names_advice(rows: list[SampleRow]) -> str:
    """Suggest names for a file without a header, by which import will find the columns that have the time."""
    width = Counter(len(row.cells) for row in rows).most_common(1)[0][0]
    records = [row for row in rows if len(row.cells) == width]
    columns = [[row.cells[index].strip() for row in records] for index in range(width)]

    def matching(pattern: str | re.Pattern[str]) -> list[int]:
        counts = (sum(re.match(pattern, cell) is not None for cell in cells) for cells in columns)
        return [index for index, count in enumerate(counts) if 2 * count > len(records)]

    numbers = matching(r"\d+(?:\.\d+)?\Z")
    packed = matching(r"[0-3]\d[0-5]\d{3}(?:\.\d+)?\Z")
    clocks = matching(r"\D{0,3}\d{1,2}:\d\d")
    # A long number may be a serial number, especially if it never changes.
    dates = sorted(
        matching(_DATE), key=lambda index: (index in numbers, -len(set(columns[index])) * (index in numbers))
    )
    dates = dates or [index for index in packed if index + 1 in (*packed, *clocks)]
    names = dict.fromkeys(dates[:1], "time")
    if dates and dates[0] in matching(r"(?!\d{9})[^:]*\Z"):
        clocks += [index for index in packed if index == dates[0] + 1 and dates[0] in numbers]
        names = {dates[0]: "date", clocks[0]: "time"} if clocks else names
    width = max(len(row.cells) for row in rows if row.line >= records[0].line)  # most may omit their last cells
    others = (f"x{number}" for number in range(1, width + 1))
    advice = "use --names " + ",".join(names.get(index) or next(others) for index in range(width))
    above = [row.cells for row in rows if row.line < records[0].line]
    if (
        above
        and dates
        and not any(
            _DATE.match(cells[dates[0]]) for cells in above if len(cells) > dates[0] and not cells[0].startswith("#")
        )
    ):
        advice += f" --skip-rows {records[0].line - 1}"
    return advice if names else f"{advice}, but call the time column time, or its parts year, month, day and so on"


def _find_header(rows: list[SampleRow], options: Options) -> int | None:
    """Return the index of the header row, or None if there is none.

    Unless an option decides, it is the fullest of the non-data rows that precede the longest run of data rows.
    """
    if options.names:
        return None
    if options.skip_rows is not None:
        return next((index for index, row in enumerate(rows) if row.line > options.skip_rows), None)
    is_typed = len(rows[0].cells) > 1 and all(parse_header(cell).declared is not None for cell in rows[0].cells)
    if is_typed or _EXPORT_HEADER.match(",".join(rows[0].cells)):
        return 0
    if options.is_undated:
        return _undated_header(rows, _key_names(options))
    uncommented = [index for index, row in enumerate(rows) if not row.cells[0].startswith("#")]
    usual_width = Counter(len(rows[index].cells) for index in uncommented or range(len(rows))).most_common(1)[0][0]
    candidates = [index for index in uncommented if len(rows[index].cells) >= min(usual_width - 1, 2)] or list(
        range(len(rows))
    )
    best, longest, index = None, -1, 0
    earlier: list[int] = []
    while index < len(candidates):
        if not _is_header_like(rows[candidates[index]]):
            index += 1
            continue
        stop = index
        while stop < len(candidates) and _is_header_like(rows[candidates[stop]]):
            stop += 1
        end = stop
        while end < len(candidates) and not _is_header_like(rows[candidates[end]]):
            end += 1
        # A row of words in the middle of a table, such as a repeated header, must not hide the rows above it.
        continues = stop < end and any(_is_similar(rows[row_index], rows[candidates[stop]]) for row_index in earlier)
        if end - stop > longest and not continues:
            longest, earlier = end - stop, candidates[stop:end][-1:]
            best = max(candidates[index:stop], key=lambda row_index: _header_score(rows[row_index]))
        index = end
    if best is None or not _time_name_columns(rows[best]) or _unit_count(rows[best]):
        full = [row_index for row_index in candidates if len(rows[row_index].cells) >= max(usual_width - 1, 2)]
        numbered = _header_with_numbers(
            rows, full, needs_time_name=best is not None and len(rows[best].cells) >= usual_width
        )
        best = best if numbered is None else numbered
    if best is None:
        best = _commented_header(rows, uncommented, usual_width)
    if best is None:
        return None
    names = header_names(rows[best].cells)
    return next(index for index, row in enumerate(rows) if header_names(row.cells) == names)


def _key_names(options: Options) -> set[str]:
    """Return, in lower case, the names that the header for an undated table may have for its key."""
    names = options.device_columns or options.stored_key
    renamed = (header for header, name in options.rename.items() if name.lower() in options.stored_key)
    return {name.lower() for name in (*names, *renamed) if options.is_undated and not name.isdecimal()}


def _undated_header(rows: list[SampleRow], key_names: Collection[str]) -> int | None:
    """Return the index of the header above rows that can consist of words: the first full row, best with a key."""
    filled = [sum(bool(cell.strip()) for cell in row.cells) for row in rows]
    usual = Counter(filled).most_common(1)[0][0]
    named = [
        index
        for index, row in enumerate(rows)
        if any(parse_header(name).text.lower() in key_names for name in header_names(row.cells))
    ]
    full = [index for index, count in enumerate(filled) if count >= usual and not rows[index].cells[0].startswith("#")]
    if named:
        return next((index for index in named if filled[index] >= usual), named[0])
    return full[0] if full and _is_header_like(rows[full[0]]) else None


def _commented_header(rows: list[SampleRow], uncommented: Sequence[int], usual_width: int) -> int | None:
    """Return the index of a header that starts with the comment character, or None if there is none."""
    widths = {index: len(row.cells) for index, row in enumerate(rows) if row.cells[0].startswith("#")}
    full_width = max((len(rows[index].cells) for index in uncommented), default=usual_width)
    choices = [usual_width, full_width]
    if usual_width > 2 and not any(rows[index].cells[-1].strip() for index in uncommented):
        choices.append(usual_width - 1)  # the rows end with a separator
    header_width = next((width for width in choices if width in widths.values()), None)
    commented = [index for index, width in widths.items() if width == header_width]
    first_row = next((index for index in uncommented if len(rows[index].cells) > 1), len(rows))
    commented = [index for index in commented if index < first_row] or commented
    while len(commented) > 1 and commented[-2] == commented[-1] - 1 and _unit_count(rows[commented[-1]]):
        if _unit_count(rows[commented[-2]]) >= _unit_count(rows[commented[-1]]):
            break
        commented.pop()
    return commented[-1] if commented else None


def _time_name_columns(row: SampleRow) -> list[int]:
    parts = list(date_parts(row.cells))
    return parts if len(parts) > 1 else [index for index, cell in enumerate(row.cells) if time_rank(cell) is not None]


def _header_with_numbers(rows: list[SampleRow], candidates: list[int], *, needs_time_name: bool) -> int | None:
    """Find a header whose names look like values, such as 21TI1001, by the column of times below it."""
    for column in range(min((len(rows[index].cells) for index in candidates), default=0)):
        cells = [rows[index].cells[column].strip() for index in candidates]
        first_value = next((number for number, cell in enumerate(cells) if _VALUE.match(cell) or _DATE.match(cell)), 0)
        above = [index for index in candidates[:first_value] if not any(map(_DATE.match, rows[index].cells))]
        named = [index for index in above if column in _time_name_columns(rows[index])]
        if not named and not needs_time_name and 2 * sum(bool(_DATE.match(cell)) for cell in cells) >= len(cells):
            named = above
        if named:
            header = max(reversed(named), key=lambda index: (_header_score(rows[index]), -_unit_count(rows[index])))
            return None if _is_header_like(rows[header]) else header
    return None


def _unit_count(row: SampleRow) -> int:
    return sum(_UNIT.fullmatch(cell.strip(" #")) is not None for cell in row.cells)


def _header_score(row: SampleRow) -> int:
    """Rate a row as the header: many distinct cells, and few that look like units."""
    return len({cell.strip() for cell in row.cells if cell.strip()}) - _unit_count(row) // 2


def _is_similar(first: SampleRow, second: SampleRow) -> bool:
    """Return whether two rows have the same width, and a date or a long number of the same form in one column."""
    if len(first.cells) != len(second.cells):
        return False
    forms = ([re.sub(r"\d+", "0", cell) if sum(map(str.isdigit, cell)) >= 6 else "" for cell in row.cells]
             for row in (first, second))  # fmt: skip
    return any(left and left == right for left, right in zip(*forms, strict=True))


def _fitting_width(names: list[str], body: Sequence[SampleRow], dialect: CsvDialect) -> int:
    """Return the number of columns: that of the usual record, or of the names if the records omit their last cells."""
    if not body:
        return len(names)
    width = Counter(len(row.cells) for row in body).most_common(1)[0][0]
    if not any(names[width:]):
        return width
    counts = f"the header has {len(names)} fields but the records have {width}"
    if dialect.separator == " ":
        raise DataFileError(
            f"{counts}, and blanks do not show which are missing: use --skip-rows {body[0].line - 1} and --names with "
            "the names of those that they have, or separate the fields with commas"
        )
    for row, below in pairwise(body):
        if len(row.cells) == len(below.cells) == width and _is_header_like(row) and not row.cells[0].startswith("#"):
            raise DataFileError(f"{counts}: line {row.line} seems to start another table, so split the file there")
    named = max(index + 1 for index, name in enumerate(names) if name)
    return min(len(names), max(named, *(len(row.cells) for row in body)))
