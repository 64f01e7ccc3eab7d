"""Treats the measurement and tags of a line, its series key, as one token that determines its device."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

import numpy as np

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import factorize, pick, positions_by_key
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.tables.catalog import Table, TableColumn
from iotdb_cluster.tables.layout import device_of_tags
from iotdb_cluster.tables.line_protocol.lines import UNSIGNED_SUFFIX
from iotdb_cluster.tables.line_protocol.tokens import IGNORED, split_fields, split_series, split_tags
from iotdb_cluster.tables.line_protocol.values import distinct_bytes

KEY_BYTES_MAX = 4 * KIB  # longer keys are left to the parser
LINES_MAX = 100_000  # so are bodies with more lines, each of which needs several objects here
LOOPED_BYTES_MAX = 32 * KIB  # longer bodies are split faster with arrays
LAYOUTS_MAX = 1_024
_ENTRY_BYTES = 220  # of a cached device, besides its key and path
_BACKSLASH, _QUOTE, _SPACE, _NEWLINE = b'\\" \n'

# A `tag_layout` and a series key. Nothing else determines the device, so a cached one is never outdated.
type SeriesKey = tuple[bytes, bytes]


class SplitLines:
    """The lines of one measurement: their indexes in the text, their series keys, and what follows these."""

    __slots__ = ("indexes", "keys", "tails")

    def __init__(self) -> None:
        self.indexes: list[int] = []
        self.keys: list[bytes] = []
        self.tails: list[bytes] = []


def split_lines(text: bytes, measurements_max: int) -> dict[bytes, SplitLines]:
    """Group lines by measurement, without comments and blank lines. Raises ValueError if the full parser is needed."""
    if len(text) > LOOPED_BYTES_MAX and (plain := _split_plain_lines(text, measurements_max)) is not None:
        return plain
    groups = defaultdict[bytes, SplitLines](SplitLines)
    has_escapes, lines = _BACKSLASH in text, text.removesuffix(b"\n").split(b"\n", LINES_MAX)
    if len(lines) > LINES_MAX:
        raise ValueError("too many lines")
    for index, line in enumerate(lines):
        key, _, tail = line.partition(b" ")
        measurement = key.partition(b",")[0]
        if (group := groups.get(measurement)) is None or (has_escapes and _BACKSLASH in key):
            if measurement < b"$" or _BACKSLASH in key:  # it may be blank, a comment, indented or escaped
                if IGNORED.match(line):
                    continue
                measurement, key, tail = split_series(line)
            group = groups[measurement]
            if len(groups) > measurements_max:
                raise ValueError("too many measurements")
        group.indexes.append(index)
        group.keys.append(key)
        group.tails.append(tail)
    return groups


def _split_plain_lines(text: bytes, measurements_max: int) -> dict[bytes, SplitLines] | None:
    """Group lines by measurement with arrays. Return None unless all start with a series key and have no escapes."""
    if _BACKSLASH in text:
        return None
    data = np.frombuffer(text, np.uint8, len(text) - text.endswith(b"\n"))
    blanks = np.append(np.flatnonzero(data <= _SPACE), len(data))
    marks = np.append(data.take(blanks[:-1]), np.uint8(_NEWLINE))
    last = np.flatnonzero(marks == _NEWLINE)  # for each line, the numbers of its last and first blanks
    first = np.append(0, last[:-1] + 1)
    if len(last) > LINES_MAX or (marks.take(first) != _SPACE).any():
        return None
    spaces, ends = blanks.take(first), blanks.take(last)
    keys, key_indexes = distinct_bytes(text, np.append(0, ends[:-1] + 1), spaces)
    measurements, by_key = factorize([key.partition(b",")[0] for key in keys])
    if len(measurements) > measurements_max or min(measurements) < b"$":
        return None
    groups = {}
    for number, rows in positions_by_key(by_key.take(key_indexes)):
        group = groups[measurements[number]] = SplitLines()
        group.indexes, group.keys = rows.tolist(), list(pick(keys, key_indexes.take(rows)))
        bounds = zip((spaces.take(rows) + 1).tolist(), ends.take(rows).tolist(), strict=True)
        group.tails = [text[start:end] for start, end in bounds]
    return groups


def are_complete(lines: SplitLines) -> bool:
    """Return whether it is certain that none of these lines has a string that continues in the next line."""
    try:
        return all(split_fields(tail) for tail in lines.tails if _QUOTE in tail)
    except ValueError:
        return False


def text_of(text: bytes, groups: Iterable[SplitLines]) -> bytes:
    """Return the text with only these lines. The others are blank, which keeps the line numbers."""
    lines = text.split(b"\n")
    kept = [b""] * len(lines)
    for group in groups:
        for index in group.indexes:
            kept[index] = lines[index]
    return b"\n".join(kept)


def plain_columns(table: Table) -> dict[bytes, TableColumn]:
    """Return the columns that store a tag or field under its own name, keyed by its spelling in line protocol."""
    first = {column.spelling: column for column in reversed(table.columns)}
    return {
        spelling.encode(): column
        for spelling, column in first.items()
        if spelling and spelling.lower() == column.name and not spelling.endswith(UNSIGNED_SUFFIX)
        if "\\" not in spelling and "\n" not in spelling
    }


def tag_layout(table: Table) -> bytes:
    """Encode the table's storage path and the spellings of its tags. Unlike a tuple, bytes cache their hash."""
    spellings = {column.id: [spelling] for spelling, column in plain_columns(table).items()}
    for name, column in table.renamed_labels.items():
        if "\\" not in name and "\n" not in name:
            spellings.setdefault(column.id, []).append(name.encode())
    return b"\n".join([table.storage_path.encode(), *(b"\\".join(spellings.get(tag.id, ())) for tag in table.tags)])


@cached("tag_layouts", LAYOUTS_MAX)
def _decode_layout(layout: bytes) -> tuple[str, int, dict[bytes, int]]:
    """Return the storage path, the number of tags, and the position of the tag for each spelling."""
    path, *tags = layout.split(b"\n")
    positions = {name: position for position, names in enumerate(tags) for name in names.split(b"\\") if name}
    return path.decode(), len(tags), positions


def device_of(series: SeriesKey) -> str:
    """Return the path of a series' device. Raises ValueError if the key is invalid or does not fit the table."""
    layout, key = series
    if len(key) > KEY_BYTES_MAX:
        raise ValueError("the series key is too long")
    path, count, positions = _decode_layout(layout)
    tags = split_tags(key)
    values = list(map({positions.get(name): value for name, value in tags}.get, range(count)))
    if len(values) - values.count(None) < len(tags):
        raise ValueError("a tag is repeated, or has no column")
    return device_of_tags(path, values)


def cached_bytes(series: SeriesKey) -> int:
    """Estimate the memory of a cached device."""
    return _ENTRY_BYTES + 2 * len(series[1])
