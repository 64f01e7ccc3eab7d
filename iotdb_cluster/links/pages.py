"""Encodes rows as the pages that a link sends. This is a wire format; see docs/design/link-rows.md.

The two ends share a *dictionary* of the table's columns and devices, which pages extend and refer to by number.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from hashlib import blake2b
from itertools import pairwise, repeat
from typing import Annotated, NamedTuple

import msgspec
import numpy as np

from iotdb_cluster.common.columns import Array, Column, Int64Array, TextColumn, Values, concat_values, offsets_of, pick
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import MIB, TABLE_COLUMNS_MAX
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.links import page_values as codec
from iotdb_cluster.links.page_values import PAGE_BYTES_MAX, Bits, Decimals, Integers, Strings, ValueDecoder, malformed
from iotdb_cluster.links.rows import (
    DEVICE_BYTES,
    ROW_BYTES,
    VALUE_BYTES,
    LinkRows,
    TableMapping,
    as_field,
    field_bytes,
    field_of,
)
from iotdb_cluster.links.slices import Count
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.errors import semantic_error

ROWS_BYTES_MAX = PAGE_BYTES_MAX // 4  # the `LinkRows.nbytes` that fit in a page, even if all devices are new
DICTIONARY_BYTES_MAX = 16 * MIB  # the next page starts a new dictionary
STACK_VALUES_MAX = 1 << 16  # of columns that are encoded together
OWN_STACK_VALUES_MIN = 256  # a column with this many values is encoded by itself, ...
OWN_STACK_COLUMNS_MAX = 32  # ... unless the page has more columns than this
SORTED_DEVICE_BYTES_MAX = 2_000  # with more rows per device, sorting their numbers saves under 2 % of a page
_SIZE = struct.Struct(">I")  # precedes a page, and bounds the memory of its rows
_FLOATS = (DataType.FLOAT, DataType.DOUBLE)

type _Declaration = tuple[str, Category, ClientType]


class UnknownDevices(Exception):
    """Raised if a page extends a dictionary that the decoder lacks. Reset the encoder, and encode the rows again."""


class OutdatedColumns(CallerError):
    """The columns of some rows differ from those of the center's table, so the edge must declare them again."""

    def __init__(self, table: str) -> None:
        super().__init__(Status.STORAGE_GROUP_NOT_READY, f"the columns of '{table}' have changed: try again")


class _Stack(msgspec.Struct, array_like=True):
    """The `count` values of some `columns` of one type, one column after another.

    Unless all cells have a value, `gaps` leads from each to the next, counting the rows of one column after another.
    """

    width: Annotated[int, msgspec.Meta(ge=1, le=TABLE_COLUMNS_MAX)]
    columns: Integers
    count: Count
    gaps: Integers | None
    values: Bits | Decimals | Strings


type _Stacks = Annotated[list[_Stack], msgspec.Meta(max_length=TABLE_COLUMNS_MAX)]


class _Page(msgspec.Struct, array_like=True):
    """Rows of `device_count` devices, the last `new_devices` of which join the dictionary with their `tags`.

    `base` is the digest of the dictionary, or the columns of a new one. Each device has `counts` rows, whose times
    begin at `first_times` and rise by `time_steps`.
    """

    base: bytes | Annotated[list[_Declaration], msgspec.Meta(max_length=TABLE_COLUMNS_MAX)]
    new_devices: Count
    tags: _Stacks
    device_count: Count
    device_steps: Integers
    counts: Integers
    first_times: Integers
    time_steps: Integers
    fields: _Stacks


_decode_page = msgspec.msgpack.Decoder(_Page).decode


def _declarations(mapping: TableMapping) -> list[_Declaration]:
    return [(name, column.category, mapping.type_of(name)) for name, column in sorted(mapping.columns.items())]


def _next_digest(page: _Page, data: bytes) -> bytes:
    """Return the digest of the dictionary after a page. It is that of the bytes as sent, which include the previous."""
    if isinstance(page.base, bytes) and not page.new_devices:
        return page.base
    return blake2b(data, digest_size=8).digest()


def _tag_bytes(tags: Mapping[str, Column], count: int, levels: int) -> int:
    """Return the size that both ends count for `count` devices with `levels` tags. Escapes can triple a tag."""
    return (DEVICE_BYTES + VALUE_BYTES * levels) * count + 3 * sum(map(field_bytes, tags.values()))


def decoded_bytes(data: bytes) -> int:
    """Return a bound for the memory of a page's rows, without decoding it. Raises CallerError if it is too large."""
    if len(data) < _SIZE.size or (size := _SIZE.unpack_from(data)[0]) > PAGE_BYTES_MAX:
        raise malformed(f"it has no size, or one above {PAGE_BYTES_MAX} bytes")
    return int(size)


# --- encoding ---------------------------------------------------------------------------------------------------------


class RowEncoder:
    """Encodes the rows of one table for one decoder, which must get the pages in order."""

    def __init__(self) -> None:
        self._mapping: TableMapping | None = None
        self._columns: dict[str, int] = {}
        self._devices: dict[str, int] = {}
        self._digest: bytes | None = None
        self._size = 0

    def reset(self) -> None:
        """Make the next page independent of all earlier ones."""
        self._devices = {}
        self._digest = None
        self._size = 0

    def encode(self, mapping: TableMapping, rows: LinkRows) -> bytes:
        """Encode rows as a page, and add their new devices to the dictionary. Raises CallerError if they do not fit."""
        if self._size > DICTIONARY_BYTES_MAX or (mapping is not self._mapping and mapping != self._mapping):
            self.reset()
            self._columns = {name: number for number, name in enumerate(sorted(mapping.columns))}
        self._mapping = mapping

        # New devices get the next numbers, in the order in which the decoder will add their tags.
        numbers = np.fromiter(map(self._devices.get, rows.names, repeat(-1)), np.int64, rows.device_count)
        (new,) = (numbers < 0).nonzero()
        names = pick(rows.names, new)
        numbers[new] = len(self._devices) + np.arange(len(new))
        tags = {
            name: as_field(column)
            for name, column in (mapping.tags_of(names) if names else {}).items()
            if column.value_count
        }
        tag_bytes = _tag_bytes(tags, len(new), len(mapping.tag_positions))
        if (size := rows.nbytes + tag_bytes) > PAGE_BYTES_MAX:
            raise semantic_error(f"{len(rows)} rows of '{mapping.table.full_name}' are too large to be sent at once")

        # Ascending device numbers have small differences, which encode well. The steps between times leave out those
        # from one device to the next, because each device's first time is sent separately.
        if rows.nbytes < SORTED_DEVICE_BYTES_MAX * rows.device_count and (numbers[1:] < numbers[:-1]).any():
            order = numbers.argsort()
            rows = rows.in_device_order(order)
            numbers = numbers[order]
        starts = offsets_of(rows.counts)[:-1]
        steps = np.delete(np.diff(rows.times), starts[1:] - 1) if len(rows) > len(starts) else starts[:0]
        page = _Page(
            _declarations(mapping) if self._digest is None else self._digest,
            len(new),
            self._stacks(mapping, tags, len(new)),
            rows.device_count,
            codec.encode_ascending(numbers),
            codec.encode_integers(rows.counts),
            codec.encode_integers(rows.times[starts]),
            codec.encode_integers(steps),
            self._stacks(mapping, rows.fields, len(rows)),
        )
        data = _SIZE.pack(size) + msgspec.msgpack.encode(page)

        # The dictionary grows only once the page exists, so that a failure adds no device that is never sent.
        self._devices.update(zip(names, range(len(self._devices), len(self._devices) + len(names)), strict=True))
        self._digest = _next_digest(page, data)
        self._size += tag_bytes
        return data

    def _stacks(self, mapping: TableMapping, columns: Mapping[str, Column], rows: int) -> list[_Stack]:
        """Encode columns. Short ones are joined, because each stack has a fixed cost in bytes and time."""
        is_narrow = len(columns) <= OWN_STACK_COLUMNS_MAX
        stacks: list[_Stack] = []
        pending: dict[tuple[ClientType, bool], list[_Member]] = {}
        sizes: dict[tuple[ClientType, bool], int] = {}
        for name in sorted(columns):
            member = _Member(self._columns[name], *columns[name].present())
            if is_narrow and len(member.cells) >= OWN_STACK_VALUES_MIN:
                stacks += _encode_stacks([member], rows)
                continue
            key = mapping.type_of(name), member.rows is None
            pending.setdefault(key, []).append(member)
            sizes[key] = sizes.get(key, 0) + len(member.cells)
            if sizes[key] >= STACK_VALUES_MAX:
                del sizes[key]
                stacks += _encode_stacks(pending.pop(key), rows)
        return stacks + [stack for members in pending.values() for stack in _encode_stacks(members, rows)]


class _Member(NamedTuple):
    """A column's number and values. `rows` is None if it has no nulls."""

    number: int
    rows: Array | None
    cells: Values


def _encode_stacks(members: Sequence[_Member], rows: int) -> Iterator[_Stack]:
    """Encode columns of one type, all or none of which have nulls. Floats with few decimals get their own stack."""
    cells = members[0].cells if len(members) == 1 else concat_values([member.cells for member in members])
    counts = np.array([len(member.cells) for member in members])
    if isinstance(cells, TextColumn):
        yield _stack(members, rows, codec.encode_strings(cells))
        return
    exponents = codec.decimal_exponents(cells, counts) if cells.dtype.kind == "f" else None
    if exponents is None or exponents.max() == codec.NOT_DECIMAL:
        yield _stack(members, rows, codec.encode_bits(cells))
    elif exponents.min() != codec.NOT_DECIMAL:
        yield _stack(members, rows, codec.encode_decimals(cells, counts, exponents))
    else:
        for selected in (exponents == codec.NOT_DECIMAL, exponents != codec.NOT_DECIMAL):
            yield from _encode_stacks(pick(members, np.flatnonzero(selected)), rows)


def _stack(members: Sequence[_Member], rows: int, values: Bits | Decimals | Strings) -> _Stack:
    counts = [len(member.cells) for member in members]
    gaps = None
    if present := [member.rows for member in members if member.rows is not None]:
        gaps = codec.encode_ascending(np.concatenate(present) + (np.arange(len(members)) * rows).repeat(counts))
    numbers = codec.encode_ascending(np.array([member.number for member in members]))
    return _Stack(len(members), numbers, sum(counts), gaps, values)


# --- decoding ---------------------------------------------------------------------------------------------------------


class RowDecoder:
    """Decodes the untrusted pages of one table and site, one at a time. `nbytes` is the memory of its dictionary."""

    def __init__(self) -> None:
        self.nbytes = 0
        self._mapping: TableMapping | None = None
        self._columns: list[_Declaration] = []
        self._levels = 0
        self._devices: list[str] = []
        self._digest = b""
        self._size = 0

    def decode(self, mapping: TableMapping, data: bytes, of_attributes: bool = False) -> LinkRows:
        """Return the rows of a page. Raises UnknownDevices, OutdatedColumns or another CallerError."""
        values = ValueDecoder(decoded_bytes(data))
        try:
            page = _decode_page(memoryview(data)[_SIZE.size :])
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise malformed(str(error)) from None
        self._select_dictionary(mapping, page.base)

        # The page is untrusted, so memory is counted against its declared size before it is allocated. Tags count three
        # times in all, as in `_tag_bytes`.
        known = len(self._devices)
        if page.new_devices > page.device_count:
            raise malformed("it has devices without rows")
        values.spend(DEVICE_BYTES * page.device_count + _tag_bytes({}, page.new_devices, self._levels))
        tags = self._decode_columns(values, page.tags, page.new_devices, Category.TAG)
        values.spend(2 * sum(map(field_bytes, tags.values())))
        numbers = values.integers(page.device_steps, page.device_count).cumsum() - 1
        if ((numbers < 0) | (numbers >= known + page.new_devices)).any():
            raise malformed("it names a device that the dictionary lacks")
        counts, times = _decode_times(values, page, of_attributes)
        category = Category.ATTRIBUTE if of_attributes else Category.FIELD
        fields = self._decode_columns(values, page.fields, len(times), category)

        # The dictionary grows only after all arrays have been decoded, and its digest changes with it.
        if page.new_devices:
            count = page.new_devices
            added = mapping.devices_of({name: column.dense() for name, column in tags.items()}, count)
            self._devices += added
            self._size += _tag_bytes(tags, count, self._levels)
            self.nbytes += DEVICE_BYTES * count + sum(map(len, added))
        self._digest = _next_digest(page, data)

        # Two numbers may stand for the same tags, so duplicates can only be found by name.
        names = pick(self._devices, numbers)
        if len(set(names)) < len(names):
            raise malformed("it names a device twice")
        return LinkRows(names, counts, times, fields, of_attributes)

    def _select_dictionary(self, mapping: TableMapping, base: bytes | list[_Declaration]) -> None:
        if isinstance(base, list):
            self._mapping = None
            self._devices = []
            self._size = self.nbytes = 0
            self._digest = b""
            if len({name for name, _, _ in base}) < len(base):
                raise malformed("it names a column twice")
            if not set(base) <= set(_declarations(mapping)):
                raise OutdatedColumns(mapping.table.full_name)
            self._columns = base
            self._levels = [category for _, category, _ in base].count(Category.TAG)
        elif base != self._digest or self._size > DICTIONARY_BYTES_MAX or self._mapping is None:
            raise UnknownDevices
        elif mapping is not self._mapping:
            if not set(self._columns) <= set(_declarations(mapping)):
                raise OutdatedColumns(mapping.table.full_name)
            if _layout(mapping) != _layout(self._mapping):
                raise UnknownDevices
        self._mapping = mapping

    def _decode_columns(
        self, values: ValueDecoder, stacks: Sequence[_Stack], rows: int, category: Category
    ) -> dict[str, Column]:
        columns: dict[str, Column] = {}
        for stack in stacks:
            values.spend(VALUE_BYTES * stack.count * (1 if stack.gaps is None else 2))
            members = pick(self._columns, values.ascending(stack.columns, stack.width, len(self._columns)))
            kind = members[0][2]
            if any(member[1:] != (category, kind) or member[0] in columns for member in members):
                raise malformed("it has a column twice, or in the wrong place")
            present = None
            bounds = np.arange(stack.width + 1) * rows
            if stack.gaps is not None:
                present = values.ascending(stack.gaps, stack.count, stack.width * rows)
                bounds = present.searchsorted(bounds)
                present %= max(1, rows)
            counts = np.diff(bounds)
            if bounds[-1] != stack.count or not counts.all():
                raise malformed("a column has the wrong number of values")
            cells = _decode_values(values, stack, counts, kind)
            stored = kind.stored_type
            for (name, _, _), (first, end) in zip(members, pairwise(bounds.tolist()), strict=True):
                columns[name] = field_of(
                    stored, rows, None if present is None else present[first:end], cells[first:end]
                )
        return columns


def _layout(mapping: TableMapping) -> object:
    """Return all that the paths of a mapping's devices depend on."""
    return mapping.table.id, mapping.tag_positions, mapping.site_tag


def _decode_times(values: ValueDecoder, page: _Page, of_attributes: bool) -> tuple[Int64Array, Int64Array]:
    """Return the number of rows of each device, and the time of each row."""
    counts = values.within(page.counts, page.device_count, 1, 1 if of_attributes else PAGE_BYTES_MAX)
    offsets = offsets_of(counts)
    rows = offsets.item(-1)
    values.spend(ROW_BYTES * rows)
    firsts = values.integers(page.first_times, len(counts))
    if of_attributes and firsts.any():
        raise malformed("attributes have a time")
    steps = values.integers(page.time_steps, rows - len(counts))
    if not len(steps):
        return counts, firsts
    is_later = np.ones(rows, np.bool_)
    is_later[offsets[:-1]] = False
    times = np.zeros(rows, np.int64)
    times[is_later] = steps
    times = times.cumsum()  # sums and differences may wrap around, which cancels out
    times += (firsts - times[offsets[:-1]]).repeat(counts)
    if (is_later[1:] & (times[1:] <= times[:-1])).any():
        raise malformed("the times of a device do not ascend")
    return counts, times


def _decode_values(values: ValueDecoder, stack: _Stack, counts: Int64Array, kind: ClientType) -> Values:
    stored = kind.stored_type
    match stack.values:
        case Strings() if stored is DataType.TEXT:
            return values.strings(stack.values, stack.count, kind)
        case Decimals() if stored in _FLOATS:
            return values.decimals(stack.values, counts, stored)
        case Bits() if stored is not DataType.TEXT:
            return values.bits(stack.values.numbers, stack.count, stored)
    raise malformed(f"a column of type {kind.name} has other values")
