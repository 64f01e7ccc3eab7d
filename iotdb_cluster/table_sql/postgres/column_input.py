"""Converts Arrow arrays of PostgreSQL types for the columns of a table, by the rules of `assignments`.

Arrow and numpy convert the usual notations. Any other text is converted by `assignments`, once per distinct value.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import tzinfo

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, TextColumn, encode_blobs
from iotdb_cluster.common.dates import dates_of_days
from iotdb_cluster.common.errors import CallerError, InvariantViolation
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.postgres.types import COLUMN_TYPES
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.time_units import DAY_S
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.table_sql.postgres import assignments
from iotdb_cluster.table_sql.postgres.assignments import (
    FLOAT_TYPES,
    INTEGER_BITS,
    NUMBER_TYPES,
    TEXT_TYPES,
    UNKNOWN,
    InputSettings,
    check_assignable,
    stored_time,
    stored_value,
)
from iotdb_cluster.table_sql.postgres.text_input import BLANKS, instant_of, wall_clock_of
from iotdb_cluster.tables.arrays import ARROW_TYPES, from_arrow, integer_array

FIRST_DAY, LAST_DAY = -719_160, 2_932_894  # since 1970: the years 1 to 9999, less what a time zone may add
FIRST_DATE, LAST_DATE = -354_285, 2_932_896  # since 1970: the years of a DATE column
_TIME_NOTATIONS = (pa.timestamp("us", "UTC"), pa.timestamp("us"), pa.timestamp("ns", "UTC"), pa.timestamp("ns"))


class InvalidRow(Exception):
    """The error for a value, with the index of its row."""

    def __init__(self, row: int, error: CallerError) -> None:
        super().__init__(error.message)
        self.row = row
        self.error = error


def refuse_rows(is_invalid: BoolArray, error_at: Callable[[int], CallerError]) -> None:
    """Raise `InvalidRow` for the first of the marked rows, if there is one."""
    if is_invalid.any():
        row = int(is_invalid.argmax())
        raise InvalidRow(row, error_at(row))


def assigned_column(array: pa.Array, source: str, kind: ClientType, settings: InputSettings) -> Column:
    """Convert an array of the PostgreSQL type `source` to a stored column. Raises InvalidRow or CallerError.

    Text is parsed like a quoted literal, because the result of a query does not distinguish the two.
    """
    if kind is ClientType.TIMESTAMP:
        return assigned_times(array, source, settings)[0]
    target = COLUMN_TYPES[kind].name
    if pa.types.is_dictionary(array.type):
        array = array.dictionary_decode()
    if source in (UNKNOWN, *TEXT_TYPES):
        return from_arrow(array, kind) if target == "text" else _parsed(array, kind, settings)
    check_assignable(source, target)
    if array.null_count == len(array):
        return Column.nulls(kind.stored_type, len(array))
    if kind is ClientType.DATE:
        return _dates(array, settings)
    if source == "numeric" and target != "text":
        return (_parsed if target in FLOAT_TYPES else _whole_numerics)(array, kind, settings)
    if source != target and target in NUMBER_TYPES:
        return _numbers(array, kind)
    return from_arrow(array, kind)


def assigned_times(array: pa.Array, source: str, settings: InputSettings) -> tuple[Column, Int64Array]:
    """Return the `assigned_column` of the type TIMESTAMP, and the nanoseconds that were cut off each value."""
    stored_type = ClientType.TIMESTAMP.stored_type
    if pa.types.is_dictionary(array.type):
        array = array.dictionary_decode()
    is_text = source in (UNKNOWN, *TEXT_TYPES)
    if not is_text:
        check_assignable(source, "timestamptz")
    if array.null_count == len(array):
        return Column.nulls(stored_type, len(array)), np.zeros(len(array), np.int64)
    if not is_text:
        return _timestamps(array, settings)
    with suppress(ValueError):  # an unusual notation, or an invalid value
        return _timestamps(_cast(array, _TIME_NOTATIONS), settings)
    pairs, numbers, valid = _convert_distinct(array, lambda text: stored_time(text, UNKNOWN, "", settings))
    times, remainders = np.array(pairs, np.int64).T
    return Column(stored_type, times[numbers], valid), remainders[numbers]


def _parsed(texts: pa.Array, kind: ClientType, settings: InputSettings) -> Column:
    if texts.null_count == len(texts):
        return Column.nulls(kind.stored_type, len(texts))
    if (parse := _PARSERS.get(kind)) is not None:
        with suppress(ValueError):  # an unusual notation, or an invalid value
            return parse(texts, kind, settings)
    return _by_distinct_value(texts, UNKNOWN, kind, settings)


def _by_distinct_value(texts: pa.Array, source: str, kind: ClientType, settings: InputSettings) -> Column:
    values, numbers, valid = _convert_distinct(texts, lambda text: stored_value(text, source, "", kind, settings))
    return Column(kind.stored_type, Column.of(kind.stored_type, values).values[numbers], valid)


def _convert_distinct[T](texts: pa.Array, convert: Callable[[str], T]) -> tuple[list[T], Array, BoolArray | None]:
    """Return the converted distinct texts, each row's index among them, and the rows that are not null."""
    encoded = texts.dictionary_encode()
    codes = from_arrow(encoded.indices, ClientType.INT32)
    numbers = np.where(codes.mask(), np.asarray(codes.values), 0)
    values: list[T] = []
    for text in interruptible(_strings(encoded.dictionary).tolist()):
        try:
            values.append(convert(text.decode()))
        except CallerError as error:
            raise InvalidRow(int(((numbers == len(values)) & codes.mask()).argmax()), error) from None
    return values, numbers, codes.valid


def _whole_numerics(texts: pa.Array, kind: ClientType, settings: InputSettings) -> Column:
    with suppress(ValueError):
        return _parse_numbers(pc.replace_substring_regex(texts, r"\.0*$", ""), kind, settings)
    return _by_distinct_value(texts, "numeric", kind, settings)


def _strings(texts: pa.Array) -> TextColumn:
    values = from_arrow(texts, ClientType.TEXT).values
    if not isinstance(values, TextColumn):
        raise InvariantViolation("an array of strings has no TextColumn")
    return values


def _cast(texts: pa.Array, kinds: Sequence[pa.DataType]) -> pa.Array:
    """Parse texts as the first type that fits all of them, if necessary without blanks. Raises ValueError."""
    present = texts.drop_null() if texts.null_count else texts
    for is_trimmed in (False, True):
        for kind in kinds:
            with suppress(ValueError):
                # Arrow takes long to fail for many values, so one is tried first.
                (pc.ascii_trim(present[:1], BLANKS) if is_trimmed else present[:1]).cast(kind)
                return (pc.ascii_trim(texts, BLANKS) if is_trimmed else texts).cast(kind)
    raise ValueError("Arrow cannot parse the texts")


def _parse_numbers(texts: pa.Array, kind: ClientType, settings: InputSettings) -> Column:
    data = _strings(texts).packed()
    if b"x" in data or b"X" in data or b"(" in data:
        raise ValueError("only Arrow accepts 0x1f and nan(1)")
    column = from_arrow(_cast(texts, [ARROW_TYPES[kind]]), kind)
    if COLUMN_TYPES[kind].name in FLOAT_TYPES:  # Arrow does not report overflow and underflow
        values = np.asarray(column.values)
        rows = np.flatnonzero(((values == 0) | np.isinf(values)) & column.mask())
        try:
            if len(rows):
                _by_distinct_value(texts.take(integer_array(rows)), UNKNOWN, kind, settings)
        except InvalidRow as invalid:
            raise InvalidRow(int(rows[invalid.row]), invalid.error) from None
    return column


def _parse_dates(texts: pa.Array, _: ClientType, settings: InputSettings) -> Column:
    return _dates(_cast(texts, [pa.date32(), pa.timestamp("us")]), settings)


def _parse_hex(texts: pa.Array, kind: ClientType, _: InputSettings) -> Column:
    if not pc.all(pc.starts_with(texts, "\\x")).as_py():
        raise ValueError("bytea in the escape format")
    digits = _strings(pc.utf8_slice_codeunits(texts, 2))
    offsets = digits.offsets - digits.offsets[0]
    data = bytes.fromhex(digits.packed().decode())
    if 2 * len(data) != offsets[-1] or (offsets % 2).any():
        raise ValueError("blanks, or an odd number of digits")
    return Column(
        kind.stored_type, encode_blobs(TextColumn(offsets // 2, data)), from_arrow(texts, ClientType.TEXT).valid
    )


_PARSERS: dict[ClientType, Callable[[pa.Array, ClientType, InputSettings], Column]] = {
    **dict.fromkeys((ClientType.INT32, ClientType.INT64, ClientType.FLOAT, ClientType.DOUBLE), _parse_numbers),
    ClientType.DATE: _parse_dates,
    ClientType.BLOB: _parse_hex,
}


def _values(array: pa.Array, kind: ClientType) -> tuple[Array, BoolArray | None]:
    """Return an array's values in a type that holds all of them, with zero for null, and the rows that are not null."""
    column = from_arrow(array, kind)
    values = np.asarray(column.values)
    return values if column.valid is None else np.where(column.valid, values, 0), column.valid


def _numbers(array: pa.Array, kind: ClientType) -> Column:
    target = COLUMN_TYPES[kind].name
    values, valid = _values(array, ClientType.DOUBLE if pa.types.is_floating(array.type) else ClientType.INT64)
    with np.errstate(all="ignore"):
        converted = values.astype(kind.stored_type.dtype)
    if target in INTEGER_BITS:
        limit = 1 << INTEGER_BITS[target] - 1
        refuse_rows(~((values >= -limit) & (values < limit)), lambda _: assignments.number_out_of_range(target))
        refuse_rows(converted != values, lambda row: assignments.has_fraction(values[row], target))
    else:
        is_lost = ((converted == 0) | np.isinf(converted)) & (converted != values)
        refuse_rows(is_lost, lambda _: assignments.number_out_of_range(target))
    return Column(kind.stored_type, converted, valid)


def _seconds(array: pa.Array, zone: tzinfo, *, as_local: bool) -> tuple[Int64Array, Int64Array, BoolArray | None]:
    """Return dates or timestamps as seconds and nanoseconds, and the rows that are not null."""
    is_instant = pa.types.is_timestamp(array.type) and array.type.tz is not None
    if pa.types.is_date(array.type):
        days, valid = _values(array.view(pa.int32()), ClientType.INT64)
        seconds = days * DAY_S
        nanos = np.zeros(len(array), np.int64)
    else:
        ticks, valid = _values(array.view(pa.int64()), ClientType.INT64)
        per_second = PER_SECOND[array.type.unit]
        seconds = ticks // per_second
        nanos = (ticks - seconds * per_second) * (PER_SECOND["ns"] // per_second)
    if is_instant == as_local:
        # Python cannot apply a zone on the first and last days of its calendar, so they get the offset of a nearby day.
        nearby = np.clip(seconds, FIRST_DAY * DAY_S, LAST_DAY * DAY_S)
        seconds = seconds + (_in_zone(nearby, wall_clock_of if is_instant else instant_of, zone) - nearby)
        seconds = seconds if valid is None else np.where(valid, seconds, 0)
    return seconds, nanos, valid


def _dates(array: pa.Array, settings: InputSettings) -> Column:
    seconds, nanos, valid = _seconds(array, settings.zone, as_local=True)
    days = seconds // DAY_S
    refuse_rows((days < FIRST_DATE) | (days > LAST_DATE), lambda _: assignments.date_out_of_range())
    refuse_rows((seconds != days * DAY_S) | (nanos != 0), lambda _: assignments.has_time_of_day())
    return Column(ClientType.DATE.stored_type, dates_of_days(days), valid)


def _timestamps(array: pa.Array, settings: InputSettings) -> tuple[Column, Int64Array]:
    seconds, nanos, valid = _seconds(array, settings.zone, as_local=False)
    per_second = PER_SECOND[settings.precision]
    earliest = max((FIRST_DAY - 3) * DAY_S, -(INT64_MAX // per_second))
    latest = min((LAST_DAY + 4) * DAY_S, INT64_MAX // per_second - 1)
    refuse_rows((seconds < earliest) | (seconds > latest), lambda _: assignments.time_out_of_range())
    unit_ns = PER_SECOND["ns"] // per_second
    fractions = nanos // unit_ns
    remainders = nanos - fractions * unit_ns
    return Column(ClientType.TIMESTAMP.stored_type, seconds * per_second + fractions, valid), remainders


def _in_zone(seconds: Int64Array, convert: Callable[[int, tzinfo], int], zone: tzinfo) -> Int64Array:
    """Apply `instant_of` or `wall_clock_of` to seconds. The zone's rules are read per day, except at a clock change."""

    def shifts_at(moments: Int64Array) -> Int64Array:
        converted = [convert(moment * 10**6, zone) // 10**6 for moment in interruptible(moments.tolist())]
        return np.array(converted, np.int64) - moments

    if zone.utcoffset(None) is not None:
        return seconds + convert(0, zone) // 10**6
    days, day_of_row = np.unique(seconds // DAY_S, return_inverse=True)
    at_start = shifts_at(days * DAY_S)
    shifts = at_start[day_of_row]
    is_near_change = (at_start != shifts_at((days + 1) * DAY_S - 1))[day_of_row]
    moments, moment_of_row = np.unique(seconds[is_near_change], return_inverse=True)
    shifts[is_near_change] = shifts_at(moments)[moment_of_row]
    result: Int64Array = seconds + shifts
    return result
