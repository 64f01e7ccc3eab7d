"""Maps the rows of a table to devices and series of its hidden tree database. This is a stored format.

A device's path has one node per tag: `v` and the escaped value, or `n` for null. Trailing nulls are left out, so a new
tag changes no path. A field is the series `f<column id>`. Every row also has a point in the series `ROW_MARKER`, which
keeps rows without values, and whose attributes are those of the device, by column id. The nanoseconds that were cut
off a row's timestamp are in the low bits of the series `REMAINDER`. Since cluster level 10, its higher bits are flags.

Since cluster level 12, an attribute with entries in a history has a hidden one, whose key is `h<column id>`.

A widened field has one series for each type that it has had. The name of each is that of the previous one, followed by
a letter for that one's type. Writes go to the newest series, and a row's value is that of the newest one with a point.

A row of a materialized view with `counter_diff` has the time of the earliest reading that it was computed from in
`EARLIEST_READING`, and whether any of its readings had no previous one in `HAS_FIRST_READING`. Since
cluster level 11, `ARE_READINGS_KEPT` says whether the view's table of last readings has those that the row needs.

An episode of an alert has the time of its worst value in `WORST_TIME`, and in `WORST_MARGIN` how far that is beyond the
limit. `NOTICE` says what its receivers were told, and `EPISODE_KEY` identifies it for them.
"""

from __future__ import annotations

import string
from collections.abc import Iterable, Iterator, Sequence
from urllib.parse import unquote

import numpy as np

from iotdb_cluster.common.blocks import Devices
from iotdb_cluster.common.columns import (
    Array,
    BoolArray,
    Column,
    Int64Array,
    TextColumn,
    factorize,
    offsets_of,
    spread,
    text_words,
)
from iotdb_cluster.common.limits import PATH_CHARS_MAX
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.common.widened_series import TYPE_LETTERS, earlier_series
from iotdb_cluster.tables.catalog import TableColumn
from iotdb_cluster.tables.errors import semantic_error

ROW_MARKER = "r"
REMAINDER = "s"
BY_STATEMENT = 1 << 20  # a flag in a remainder: the row comes from SQL, not from a line or message
ALL_EXACT = 1 << 21  # a further flag: no time of that statement was truncated
EARLIEST_READING = "p"
HAS_FIRST_READING = "q"
ARE_READINGS_KEPT = "k"
WORST_TIME = "t"
WORST_MARGIN = "m"
NOTICE = "o"
EPISODE_KEY = "e"
INTERNAL_SERIES = frozenset(
    (
        ROW_MARKER,
        REMAINDER,
        EARLIEST_READING,
        HAS_FIRST_READING,
        ARE_READINGS_KEPT,
        WORST_TIME,
        WORST_MARGIN,
        NOTICE,
        EPISODE_KEY,
    )
)
NULL_NODE = "n"
STORAGE_NODES = 2  # levels in the hidden database's path
DEVICE_CHARS_MAX = PATH_CHARS_MAX - 100  # leaves space for the measurement
HASHED_ROWS_MIN = 2_048  # among this many rows, those with the same tags are found before paths are built
HASHED_TAG_BYTES_MAX = 128

HASH_FACTOR = np.uint64(0x9E3779B97F4A7C15)
_PLAIN_BYTES = (string.ascii_letters + string.digits + " _-:/,@#+=").encode()  # all others become %XX
_IS_ESCAPED = ~np.isin(np.arange(256), np.frombuffer(_PLAIN_BYTES, np.uint8))
_ESCAPES = [chr(byte) if byte in _PLAIN_BYTES else f"%{byte:02X}" for byte in range(256)]
_HEX_DIGITS = np.frombuffer(b"0123456789ABCDEF", np.uint8)
_DOT, _PERCENT, _NEWLINE, _VALUE, _NULL = b".%\nvn"


def measurement_name(field: TableColumn) -> str:
    """Return the name of the series that a field is written to, or that a field of a view reads."""
    if field.earlier_types:
        return f"f{field.id}" + "".join(map(TYPE_LETTERS.__getitem__, field.earlier_types))
    return f"f{field.id}" if field.source is None else field.source


def field_series(*fields: TableColumn) -> dict[str, ClientType]:
    """Return the type of each series that stores values of these fields. Those of one field are newest first."""
    series = {}
    for field in fields:
        series[name := measurement_name(field)] = field.type
        if field.earlier_types:
            series |= earlier_series(name)
    return series


def field_id(measurement: str) -> int | None:
    """Return the column id of a table's series, or None if it is not that of a field."""
    return int(measurement[1:].rstrip(string.ascii_lowercase)) if measurement.startswith("f") else None


def attribute_key(attribute: TableColumn) -> str:
    return str(attribute.id)


def history_mark_key(attribute_id: int) -> str:
    return f"h{attribute_id}"


def moved_paths(paths: Iterable[str], old_root: str, new_root: str) -> list[str]:
    """Return the paths that devices have in another table with the same tags."""
    length = len(old_root)
    return [new_root + path[length:] for path in paths]


def tag_node(value: str | None) -> str:
    return _node(None if value is None else value.encode())


def tag_value(device: str, position: int) -> str | None:
    """Return the value of a device's tag at this position."""
    node = "".join(device.split(".")[STORAGE_NODES + position :][:1])
    return unquote(node[1:]) if node.startswith("v") else None


def has_tag(device: str, position: int) -> bool:
    """Return whether the tag of a device at this position is not null."""
    return device.split(".")[STORAGE_NODES + position :][:1] not in ([], [NULL_NODE])


def _node(value: bytes | None) -> str:
    if value is None:
        return NULL_NODE
    return "v" + ("".join(map(_ESCAPES.__getitem__, value)) if value.strip(_PLAIN_BYTES) else value.decode())


# --- from tags to paths -----------------------------------------------------------------------------------------------


def device_of_tags(storage_path: str, tags: Sequence[bytes | None]) -> str:
    """Return the device of one row. `tags` are in the table's order."""
    _check_length(sum(map(len, filter(None, tags))))
    nodes = [storage_path, *map(_node, tags)]
    while nodes[-1] == NULL_NODE:
        nodes.pop()
    _check_length(len(path := ".".join(nodes)) + 1)
    return path


def device_of_plain_tags(storage_path: str, tags: Sequence[str]) -> str | None:
    """Return the device of a row whose tags need no escapes, faster than `device_of_tags`, and otherwise None."""
    if "".join(tags).encode().strip(_PLAIN_BYTES):
        return None
    path = ".v".join((storage_path, *tags))
    return path if len(path) < DEVICE_CHARS_MAX else None


def _check_length(length: int) -> None:
    if length > DEVICE_CHARS_MAX:
        raise semantic_error(
            f"the tags of a row take more than {DEVICE_CHARS_MAX} bytes: store long strings in a field"
        )


def devices_of_tags(storage_path: str, tags: Sequence[Column | None], count: int) -> Devices:
    """Return the devices of `count` rows. `tags` are in the table's order; None is a column of nulls."""
    if count == 1 or all(column is None or _is_constant(column) for column in tags):
        return Devices([device_of_tags(storage_path, list(map(_first_value, tags)))])
    if count >= HASHED_ROWS_MIN and (recurring := _recurring_tags(list(filter(None, tags)), count)) is not None:
        examples, example_of_row = recurring
        names, numbers = factorize(_paths(storage_path, [tag and tag[examples] for tag in tags], len(examples)))
        return Devices(names, numbers.astype(np.int32).take(example_of_row))
    names, numbers = factorize(_paths(storage_path, tags, count))
    return Devices(names, None if len(names) == count else numbers.astype(np.int32))


def _recurring_tags(tags: Sequence[Column], count: int) -> tuple[Int64Array, Int64Array] | None:
    """Return example rows in ascending order, and for each row the index of an example with the same tags.

    Two examples can have the same tags. Return None if tags are long, or if most rows would be examples.
    """
    if any(_strings(tag).lengths.max() > HASHED_TAG_BYTES_MAX for tag in tags):
        return None
    words = [word for tag in tags for word in _words(tag)]
    hashes = np.zeros(count, np.uint64)
    for word in words:
        hashes ^= hashes >> np.uint64(32)
        hashes ^= word
        hashes *= HASH_FACTOR
    bits = count.bit_length() + 1
    slots = (hashes >> np.uint64(64 - bits)).view(np.int64)
    rows = np.arange(count)
    first_rows = np.full(1 << bits, count)
    np.minimum.at(first_rows, slots, rows)
    examples = first_rows.take(slots)
    if 2 * np.count_nonzero(examples == rows) > count:
        return None
    for word in words:
        (collisions,) = (word.take(examples) != word).nonzero()
        examples[collisions] = collisions
    (example_rows,) = (examples == rows).nonzero()
    rows[example_rows] = np.arange(len(example_rows))  # the other entries are not read
    return example_rows, rows.take(examples)


def _words(tag: Column) -> Iterator[Array]:
    """Yield arrays of 64-bit words that are all equal for two rows only if their values are."""
    strings = _strings(tag)
    lengths = strings.lengths
    longest = int(lengths.max())
    if tag.valid is not None or lengths.min() < longest:
        yield (lengths if tag.valid is None else np.where(tag.valid, lengths, -1)).view(np.uint64)
    yield from text_words(strings, longest)


def _strings(column: Column) -> TextColumn:
    if not isinstance(column.values, TextColumn):
        raise TypeError("a tag must be a string")
    return column.values


def _first_value(column: Column | None) -> bytes | None:
    return None if column is None or (column.valid is not None and not column.valid[0]) else _strings(column)[0]


def _is_constant(column: Column) -> bool:
    if column.valid is not None and not column.valid.all():
        return not column.valid.any()
    strings = _strings(column)
    first = strings[0]
    return (
        strings[-1] == first
        and strings.packed() == first * len(strings)
        and bool((strings.lengths == len(first)).all())
    )


def _escape(strings: TextColumn) -> TextColumn:
    data = strings.packed()
    if not data.translate(None, _PLAIN_BYTES):
        return strings
    source = np.frombuffer(data, np.uint8)
    special = _IS_ESCAPED[source]
    widths = 1 + 2 * special.astype(np.int64)
    starts, escaped = offsets_of(widths), source.repeat(widths)
    first, codes = starts[:-1][special], source[special]
    escaped[first], escaped[first + 1], escaped[first + 2] = _PERCENT, _HEX_DIGITS[codes >> 4], _HEX_DIGITS[codes & 15]
    return TextColumn(starts[strings.offsets - strings.offsets[0]], escaped.tobytes())


def _paths(storage_path: str, tags: Sequence[Column | None], count: int) -> list[str]:
    """Assemble all paths in one buffer, each followed by a newline."""
    nodes: list[tuple[TextColumn, BoolArray, BoolArray]] = []  # escaped values, not null, part of the path
    needed = np.zeros(count, np.bool_)
    lengths = np.full(count, len(storage_path) + 1)
    for tag in reversed(tags):
        column = Column.nulls(DataType.TEXT, count) if tag is None else tag
        strings, valid = _strings(column), column.mask()
        if not valid.all():
            strings = _strings(Column(DataType.TEXT, spread(strings[valid], np.flatnonzero(valid), count)))
        strings, needed = _escape(strings), needed | valid
        lengths += strings.lengths + 2 * needed
        nodes.insert(0, (strings, valid, needed))
    _check_length(int(lengths.max()))
    if all(valid.all() and (strings.lengths == len(strings[0])).all() for strings, valid, _ in nodes):
        buffer = _join_fixed_width(storage_path, [strings for strings, _, _ in nodes], count)
    else:
        buffer = _join_variable_width(storage_path, nodes, offsets_of(lengths))
    return buffer.tobytes()[:-1].decode().split("\n")


def _join_fixed_width(storage_path: str, tags: Sequence[TextColumn], count: int) -> Array:
    first = b".v".join([storage_path.encode(), *(strings[0] for strings in tags)]) + b"\n"
    table = np.frombuffer(bytearray(first) * count, np.uint8).reshape(count, -1)
    start = len(storage_path)
    for strings in tags:
        width = len(strings[0])
        table[:, start + 2 : start + 2 + width] = np.frombuffer(strings.packed(), np.uint8).reshape(count, width)
        start += 2 + width
    return table


def _join_variable_width(
    storage_path: str, nodes: Sequence[tuple[TextColumn, BoolArray, BoolArray]], offsets: Int64Array
) -> Array:
    buffer = np.full(offsets[-1], _NEWLINE, np.uint8)
    for index, byte in enumerate(storage_path.encode()):
        buffer[offsets[:-1] + index] = byte
    ends = offsets[:-1] + len(storage_path)
    for strings, valid, needed in nodes:
        heads, lengths = ends[needed], strings.lengths
        buffer[heads], buffer[heads + 1] = _DOT, np.where(valid[needed], _VALUE, _NULL)
        data = np.frombuffer(strings.packed(), np.uint8)
        buffer[(ends + 2 - strings.offsets[:-1] + strings.offsets[0]).repeat(lengths) + np.arange(len(data))] = data
        ends = ends + lengths + 2 * needed
    return buffer


# --- from paths to tags -----------------------------------------------------------------------------------------------


class SplitPaths:
    """One or more unquoted device paths, split so that any level can be read as a column."""

    def __init__(self, paths: Sequence[str]) -> None:
        self._data = ("\n".join(paths) + "\n").encode()
        self._bytes = np.frombuffer(self._data, np.uint8)
        self._ends = np.flatnonzero((self._bytes == _DOT) | (self._bytes == _NEWLINE))
        self._last = np.flatnonzero(self._bytes[self._ends] == _NEWLINE)  # the number of each path's last node
        self._first = np.append(0, self._last[:-1] + 1)

    def _extents(self, level: int) -> tuple[Int64Array, Int64Array, BoolArray]:
        numbers = np.minimum(self._first + level, self._last)
        return self._ends[numbers - 1] + 1, self._ends[numbers], self._first + level <= self._last

    def nodes(self, level: int) -> Column:
        """Return each path's node at this level, which must be above 0, or null if the path is shorter."""
        starts, ends, valid = self._extents(level)
        return Column(DataType.TEXT, TextColumn.gather(self._data, starts, (ends - starts) * valid), valid)

    def tag(self, position: int) -> Column:
        """Decode the tag at this position from each path."""
        starts, ends, valid = self._extents(STORAGE_NODES + position)
        valid &= self._bytes[starts] == _VALUE
        strings = TextColumn.gather(self._data, starts + 1, (ends - starts - 1) * valid)
        return Column(DataType.TEXT, _unescape(strings), valid)


def _unescape(strings: TextColumn) -> TextColumn:
    data = strings.packed()
    if b"%" not in data:
        return strings
    source = np.frombuffer(data, np.uint8).copy()
    first = np.flatnonzero(source == _PERCENT)
    source[first] = 16 * _HEX_DIGITS.searchsorted(source[first + 1]) + _HEX_DIGITS.searchsorted(source[first + 2])
    plain = np.delete(source, np.concatenate([first + 1, first + 2]))
    return TextColumn(strings.offsets - 2 * first.searchsorted(strings.offsets), plain.tobytes())
