"""Parses whole columns of dates and times in many formats into timestamps of the server's precision."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from datetime import UTC, tzinfo
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.options import DateOrder
from iotdb_cluster.cli.import_export.files.records import plain_strings
from iotdb_cluster.cli.import_export.files.values import CellFormat, clean_numeric_cells, to_mask, trim_cells, try_cast
from iotdb_cluster.cli.import_export.files.zone_offsets import offset_at_local_time, offsets_at_local_times
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.time_units import DAY_S

type Fields = dict[str, Any]
NEXT_DAY = " (+1)"  # follows a time of day that is on the day after its date
_CLOCK = (
    r"(?:(?:[T ,_]+|\b)(?P<H>\d{1,2})(?:(?:[:.h]|\s?Uhr\s?)(?P<M>\d{2})?"
    r"(?:[:.m'](?P<S>\d{2})(?:[.,:](?P<f>\d{1,9})\d*)?s?)?)?"
    r"(?:\s*(?P<p>[AaPp])\.?\s?[Mm]\.?)?"
    rf"(?P<next>{re.escape(NEXT_DAY)})?)?"
    r"(?:\s*(?P<z>[Zz]|UTC|GMT|[+-]\d{2}:?(?:\d{2})?))?(?:\[.*\])?$"
)
_LETTER = r"[A-Za-z\x{c0}-\x{1fff}\x{3040}-\x{d7ff}]"  # Arrow compiles a pattern for each call, and \p{L} slowly
_MONTH = rf"(?P<n>{_LETTER}{{3,12}})\.?"
_WEEKDAY = rf"^(?:{_LETTER}{{2,12}}\.?,? )?"
_FORMS = (
    r"^(?P<y>\d{4})(?:[-/. 年](?P<m>\d{1,2})(?:[-/. 月](?P<d>\d{1,2})日?)?月?)?" + _CLOCK,
    r"^(?P<a>\d{1,2})[-/. ](?P<b>\d{1,2})[-/. ](?P<y>\d{4}|\d{1,2})" + _CLOCK,
    _WEEKDAY + r"(?P<d>\d{1,2})\.?[-/ ]?" + _MONTH + r"[-/, ]+(?P<y>\d{4}|\d{2})" + _CLOCK,
    _WEEKDAY + _MONTH + r"[- ](?P<d>\d{1,2})(?:, ?| |-)(?P<y>\d{4})" + _CLOCK,
    r"^(?P<y>\d{4})[- ]?Q(?P<q>[1-4])(?P<z>)$",
    r"^(?P<y>\d{4})-?W(?P<w>\d{2})(?:-?(?P<u>[1-7]))?(?P<z>)$",
    r"^(?P<y>\d{4})-(?P<j>\d{3})" + _CLOCK,
    r"^(?P<y>\d{4})[- ]" + _MONTH + r"(?:[- ](?P<d>\d{1,2}))?" + _CLOCK,
)
_UNORDERED_DATE = (
    r"^(?P<date>\d{1,2}[-/. ]\d{1,2}[-/. ](?:\d{4}|\d{1,2})|\d\d[-/]\D{3,12}[-/]\d\d)(?P<clock>(?:\D.*)?)$"
)
DATES_MAX = 100_000  # distinct dates from which their order is inferred
RECENT_SECONDS = (1e9, 2.2e9)  # Unix seconds of 2001 and of 2039
COMPACT_TIME = (
    r"^(?P<y>(?:19|20)\d{2})(?P<m>0[1-9]|1[0-2])(?P<d>0[1-9]|[12]\d|3[01])"
    r"(?:[T _-]?(?P<H>[01]\d|2[0-3])(?:(?P<M>[0-5]\d)(?P<S>[0-5]\d)?)?)?(?P<z>Z)?$"
)
LONG_UNITS_S = {"min": 60, "h": 3_600, "d": DAY_S}
_COMPACT_RANGES = [(19 * 10**digits, 21 * 10**digits) for digits in (6, 8, 10, 12)]  # of its matches, as numbers
_NUMBER = r"^-?\d+(?:\.\d*)?(?:[eE][+-]?\d{1,3})?$"
_NUMBER_PARTS = r"^(?P<sign>-?)(?P<w>\d+)(?:\.(?P<f>\d*))?(?:[eE]\+?(?P<e>-?\d+))?$"
_WHOLE_DIGITS_MAX = 19
_RUN_PROBE_ROWS = 64
_HAS_OFFSET = r"(?:\d\s*(?:[Zz]|UTC|GMT)|(?::\d\d(?:[.,]\d+)?|[AaPp][Mm])\s*[+-]\d\d:?\d{0,2})(?:\[.*\])?$"
_ISO = r"^\d{4}-\d\d-\d\d(?:[T ]\d\d:\d\d(?::\d\d(?:\.\d+)?)?)?"
_MONTH_NAMES = """
jan ene gen sty | feb fév fev lut | mar mär mrz mrt | apr avr abr kwi | may mai mag mei maj | jun giu cze juin |
jul lug lip juil | aug aoû aou ago sie | sep set wrz | oct okt out ott paź | nov lis | dec dez déc dic gru
"""
_MONTHS = {name: number + 1 for number, names in enumerate(_MONTH_NAMES.split("|")) for name in names.split()}
_TO_UNIX_DAYS = 25_569  # days from the spreadsheet epoch to the Unix epoch


@dataclass(frozen=True, slots=True)
class TimeRule:
    """The settings for parsing a time column, as inferred from the file or given by options."""

    zone: tzinfo
    precision: str = "ms"
    number_unit: str = ""  # s, ms, us, ns, min, h, d, excel or year; "" means the server's precision
    compact: bool = False  # 20210304 is a date
    order: DateOrder = DateOrder.DAY
    pattern: str = ""  # a strptime pattern


class DateUse(NamedTuple):
    """The number of a file's times on one date, and the first and last of them since midnight."""

    times: int
    first_ms: int
    last_ms: int


@dataclass(slots=True)
class TimeEvidence:
    """Statistics of a time column, from which its format is inferred."""

    cells: int = 0
    numbers: int = 0
    fractions: int = 0
    largest: float = 0.0
    smallest: float = float("inf")
    compact: int = 0
    without_zone: int = 0
    dates: dict[str, DateUse] = field(default_factory=dict)  # those whose order is open, such as 3/4/2021


def recent_unit(evidence: TimeEvidence) -> str:
    """Return the unit in which all numeric times are Unix times of recent years, or "" if there is none."""
    low, high = RECENT_SECONDS
    units = {"s": 1, **PER_SECOND}.items()
    return next(
        (unit for unit, ticks in units if low * ticks <= evidence.smallest <= evidence.largest < high * ticks), ""
    )


def _try_cast_times(column: Any, kind: Any) -> Any:
    """Cast strings to timestamps, or return None. In a file of many devices, a run of equal times is parsed once."""
    if len(column) <= _RUN_PROBE_ROWS or 2 * len(pc.unique(column[:_RUN_PROBE_ROWS])) > _RUN_PROBE_ROWS:
        return try_cast(column, kind)
    if try_cast(column[:1], kind) is None:
        return None
    runs = pc.run_end_encode(column)
    parsed = try_cast(runs.values, kind)
    if parsed is None:
        return None
    return pa.array(np.asarray(parsed.view(pa.int64())).repeat(np.diff(runs.run_ends, prepend=0))).view(kind)


def _are_local_iso_times(column: Any) -> bool | None:
    """Return whether a column of only ISO times has no offsets; None if it has other cells, or only some offsets."""
    if column.null_count:
        return None
    for kind in (pa.timestamp("ns"), pa.timestamp("us"), pa.timestamp("ns", "UTC"), pa.timestamp("us", "UTC")):
        if _try_cast_times(column, kind) is not None:
            return kind.tz is None
    return None


def add_time_evidence(column: Any, evidence: TimeEvidence) -> None:
    """Update the statistics of a time column with the cells of one part."""
    if pa.types.is_timestamp(column.type):
        evidence.cells += len(column) - column.null_count
        evidence.without_zone += len(column) if column.type.tz is None else 0
        return
    if column.type == pa.int64():
        evidence.cells += len(column) - column.null_count
        _add_number_evidence(numbers := pc.drop_null(column), numbers, evidence)
        return
    column = plain_strings(column)
    if (numbers := try_cast(column, pa.int64())) is not None:
        evidence.cells += len(column) - column.null_count
        _add_number_evidence(pc.drop_null(numbers), column, evidence)
        return
    is_local = _are_local_iso_times(column) if _is_iso(column[:1]) else None
    if is_local is not None:
        evidence.cells += len(column)
        evidence.without_zone += len(column) if is_local else 0
        return
    cells = pc.drop_null(clean_numeric_cells(column, CellFormat()))
    evidence.cells += len(cells)
    if not len(cells):
        return
    numbers = try_cast(cells, pa.int64())
    if numbers is None:
        is_number = pc.match_substring_regex(cells, _NUMBER)
        strings, rest = pc.filter(cells, is_number), pc.filter(cells, pc.invert(is_number))
        numbers = pc.cast(strings, pa.float64())
        evidence.fractions += int(pc.sum(pc.match_substring(strings, ".")).as_py() or 0)
    else:
        strings, rest = cells, cells[:0]
    _add_number_evidence(numbers, strings, evidence)
    if len(rest):
        _add_date_evidence(rest, evidence)


def _add_number_evidence(numbers: Any, cells: Any, evidence: TimeEvidence) -> None:
    """Add times that are numbers, given also as the cells of the file."""
    if not len(numbers):
        return
    magnitudes = np.abs(numbers.to_numpy(zero_copy_only=False).astype(np.float64))
    smallest, largest = float(magnitudes.min()), float(magnitudes.max())
    evidence.numbers += len(numbers)
    evidence.largest = max(evidence.largest, largest)
    evidence.smallest = min(evidence.smallest, smallest)
    if any(smallest < high and largest >= low for low, high in _COMPACT_RANGES):
        evidence.compact += int(pc.sum(pc.match_substring_regex(plain_strings(cells), COMPACT_TIME)).as_py() or 0)


def _is_iso(cells: Any) -> bool:
    return bool(pc.all(pc.match_substring_regex(cells, _ISO)).as_py()) and len(cells) > 0


def _add_date_evidence(cells: Any, evidence: TimeEvidence) -> None:
    evidence.without_zone += len(cells) - int(pc.sum(pc.match_substring_regex(cells, _HAS_OFFSET)).as_py())
    if _is_iso(cells[:1000]):
        return
    parts = _extract_groups(pc.unique(cells), _UNORDERED_DATE)
    dates, clocks = (pc.dictionary_encode(pc.drop_null(parts[name])) for name in ("date", "clock"))
    clock_ms = _parse_dates(pc.binary_join_element_wise("1970-01-01", clocks.dictionary, ""), TimeRule(UTC))[0]
    codes = np.asarray(dates.indices)
    times = clock_ms[np.asarray(clocks.indices)][np.argsort(codes, kind="stable")]
    counts = np.bincount(codes)
    firsts, lasts = (end.reduceat(times, counts.cumsum() - counts).tolist() for end in (np.minimum, np.maximum))
    for date, count, first, last in zip(dates.dictionary.to_pylist(), counts.tolist(), firsts, lasts, strict=True):
        if (known := evidence.dates.get(date)) is not None:
            evidence.dates[date] = DateUse(known.times + count, min(known.first_ms, first), max(known.last_ms, last))
        elif len(evidence.dates) < DATES_MAX:
            evidence.dates[date] = DateUse(count, first, last)


def parse_times(column: Any, rule: TimeRule) -> tuple[Int64Array, BoolArray]:
    """Parse a column of times. Return the timestamps and a mask of the valid ones; the others are arbitrary."""
    if pa.types.is_timestamp(column.type):
        values, valid = _convert_unit(
            np.array(pc.cast(pc.fill_null(column, 0), pa.int64())), column.type.unit, rule.precision
        )
        return (_to_utc(values, rule) if column.type.tz is None else values), valid & to_mask(pc.is_valid(column))
    if column.type == pa.int64() and not rule.pattern and (uniform := _try_parse_integers(column, rule)) is not None:
        return uniform
    column = plain_strings(column)
    if rule.pattern:
        return _parse_by_pattern(_with_padded_clock(trim_cells(column), rule.pattern), rule)
    fast_result = _try_parse_uniform(column, rule)
    if fast_result is not None:
        return fast_result
    cells = trim_cells(column)
    times = np.zeros(len(cells), np.int64)
    valid = np.zeros(len(cells), np.bool_)
    is_number = to_mask(pc.match_substring_regex(cells, _NUMBER))
    if rule.compact:
        is_compact = to_mask(pc.match_substring_regex(cells, COMPACT_TIME))
        is_number &= ~is_compact
        _assign(
            times,
            valid,
            is_compact,
            _from_calendar_fields(_extract_groups(_filter(cells, is_compact), COMPACT_TIME), rule),
        )
    _assign(times, valid, is_number, _parse_numbers(_filter(cells, is_number), rule))
    rest = ~is_number & ~valid & to_mask(pc.is_valid(cells))
    _assign(times, valid, rest, _parse_dates(_filter(cells, rest), rule))
    return times, valid


def _parse_by_pattern(cells: Any, rule: TimeRule) -> tuple[Int64Array, BoolArray]:
    """Parse times with strptime, except that 31 April is not 1 May, and that %Y does not match a short year."""
    pattern = rule.pattern.replace("%F", "%Y-%m-%d").replace("%D", "%m/%d/%y").replace("%e", "%d")
    parsed = local = pc.strptime(cells, pattern, "us", error_is_null=True)
    times, valid = parse_times(parsed, replace(rule, pattern=""))
    if "%z" in pattern:
        without_offsets = pc.replace_substring_regex(cells, r"(:\d\d\D*)[+-]\d\d:?\d\d", r"\1+0000")
        local = pc.strptime(without_offsets, pattern, "us", error_is_null=True).view(pa.timestamp("us"))
    if "%Y" in pattern:
        valid &= ~to_mask(pc.less(pc.year(local), 1_000))
    early = np.flatnonzero(to_mask(pc.less_equal(pc.day(local), 3)))
    for day in ("29", "30", "31") if "%d" in pattern else ():
        with_day = pc.strptime(cells.take(early), pattern.replace("%d", day), "us", error_is_null=True)
        valid[early[to_mask(pc.is_valid(with_day))]] = False
    return times, valid


def _with_padded_clock(cells: Any, pattern: str) -> Any:
    """Restore the leading zeros of a final HHMM or HHMMSS, without which strptime would read 30 as 03:00."""
    clock = re.search(r"(?<!%)[^%\d]%H%M(%S)?$", pattern)
    if clock is None:
        return cells
    parts = _extract_groups(cells, r"^(?P<date>.*\D)(?P<clock>\d+)$")
    return pc.binary_join_element_wise(parts["date"], pc.utf8_lpad(parts["clock"], 6 if clock[1] else 4, "0"), "")


def _filter(cells: Any, mask: BoolArray) -> Any:
    return pc.filter(cells, pa.array(mask))


def _assign(times: Int64Array, valid: BoolArray, mask: BoolArray, parsed: tuple[Int64Array, BoolArray]) -> None:
    times[mask], valid[mask] = parsed


def _try_parse_integers(column: Any, rule: TimeRule) -> tuple[Int64Array, BoolArray] | None:
    """Parse a column of only Unix times that are integers. Otherwise return None."""
    if column.null_count or rule.compact or rule.number_unit not in ("", "s", "ms", "us", "ns"):
        return None
    numbers = try_cast(column, pa.int64())
    return (
        None
        if numbers is None
        else _convert_unit(np.array(numbers), rule.number_unit or rule.precision, rule.precision)
    )


def _try_parse_uniform(column: Any, rule: TimeRule) -> tuple[Int64Array, BoolArray] | None:
    """Parse a column of only integers, only ISO times with an offset, or only ones without. Otherwise return None."""
    if column.null_count or not len(column) or rule.compact:
        return None
    if (parsed_integers := _try_parse_integers(column, rule)) is not None:
        return parsed_integers
    if not _is_iso(column[:1]):
        return None
    for unit in dict.fromkeys((rule.precision, "us", "ns")):  # Arrow rejects more digits than the unit has
        for zone in (None, "UTC"):
            parsed = _try_cast_times(column, pa.timestamp(unit, zone))
            if parsed is not None:
                values, valid = _convert_unit(np.array(pc.cast(parsed, pa.int64())), unit, rule.precision)
                return (values if zone else _to_utc(values, rule)), valid
    return None


def _convert_unit(values: Int64Array, unit: str, precision: str) -> tuple[Int64Array, BoolArray]:
    """Convert integer times from `unit` to `precision`. Also return a mask of those that did not overflow."""
    target_per_second, source_per_second = PER_SECOND[precision], {"s": 1, **PER_SECOND}[unit]
    if target_per_second >= source_per_second:
        factor = target_per_second // source_per_second
        return values * factor, np.abs(values) <= (1 << 63) // factor - 1 if factor > 1 else np.ones(
            len(values), np.bool_
        )
    return values // (source_per_second // target_per_second), np.ones(len(values), np.bool_)


def _parse_numbers(cells: Any, rule: TimeRule) -> tuple[Int64Array, BoolArray]:
    """Parse numeric times without losing decimal digits. Return the timestamps and a validity mask."""
    if not len(cells):
        return np.zeros(0, np.int64), np.zeros(0, np.bool_)
    unit, target_per_second = rule.number_unit or rule.precision, PER_SECOND[rule.precision]
    if unit == "year":
        return _from_calendar_fields(_extract_groups(cells, r"^(?P<y>\d{4})(?:\.0*)?(?P<z>)$"), rule)
    if unit in LONG_UNITS_S:
        ticks = LONG_UNITS_S[unit] * target_per_second
        numbers = pc.cast(cells, pa.float64()).to_numpy(zero_copy_only=False)
        valid = np.abs(numbers) < INT64_MAX // ticks
        fractions, whole = np.modf(np.where(valid, numbers, 0))
        return whole.astype(np.int64) * ticks + np.round(fractions * ticks).astype(np.int64), valid
    integers = try_cast(cells, pa.int64())
    if integers is not None and unit != "excel":
        return _convert_unit(np.array(integers), unit, rule.precision)
    if unit == "excel":
        exact = pc.cast(cells, pa.float64()).to_numpy(zero_copy_only=False)
        local = np.round((exact - _TO_UNIX_DAYS) * DAY_S * 1000).astype(np.int64)  # spreadsheets keep only milliseconds
        return _to_utc(_convert_unit(local, "ms", rule.precision)[0], rule), (exact > -700_000) & (exact < 3_000_000)
    parts = _extract_groups(cells, _NUMBER_PARTS)
    ticks_per_second = {"s": 1, **PER_SECOND}[unit]
    # Shift the decimal point within the digits. Going through a double would lose microseconds.
    points = (
        _to_integers(pc.utf8_length(parts["w"]).cast(pa.string()))
        + _to_integers(parts["e"])
        + len(str(target_per_second))
        - len(str(ticks_per_second))
    )
    digits = pc.binary_join_element_wise(parts["w"], parts["f"], "")
    values, valid = np.zeros(len(cells), np.int64), points <= _WHOLE_DIGITS_MAX
    for point in np.unique(points[valid & (points > 0)]).tolist():
        rows = points == point
        integers = pc.utf8_slice_codeunits(pc.utf8_rpad(_filter(digits, rows), point, "0"), 0, point)
        unsigned = np.array(pc.cast(integers, pa.uint64()))
        values[rows], valid[rows] = unsigned.astype(np.int64), unsigned <= INT64_MAX
    return np.where(to_mask(pc.equal(parts["sign"], "-")), -values, values), valid


def _extract_groups(cells: Any, pattern: str) -> Fields:
    """Return one array per named group of a regular expression, with null for cells that do not match."""
    parsed = pc.extract_regex(cells, pattern)
    return {parsed.type.field(index).name: pc.struct_field(parsed, [index]) for index in range(parsed.type.num_fields)}


def _to_integers(part: Any, default: int = 0) -> Int64Array:
    filled = pc.fill_null(part, "")
    strings = pc.if_else(pc.equal(filled, ""), str(default), filled)
    return np.array(pc.cast(strings, pa.int64()), np.int64)


def _parse_dates(cells: Any, rule: TimeRule) -> tuple[Int64Array, BoolArray]:
    """Parse each date with the first format that matches it. Return the timestamps and a validity mask."""
    times, valid = np.zeros(len(cells), np.int64), np.zeros(len(cells), np.bool_)
    remaining = np.ones(len(cells), np.bool_)
    for pattern in _FORMS:
        if not remaining.any():
            break
        fields = _extract_groups(_filter(cells, remaining), pattern)
        matches = to_mask(pc.is_valid(fields["y"]))
        if not matches.any():
            continue
        parsed_times, parsed_valid = _from_calendar_fields(_in_order(fields, rule.order), rule)
        indexes = np.flatnonzero(remaining)[matches]
        times[indexes], valid[indexes] = parsed_times[matches], parsed_valid[matches]
        remaining[indexes] = False
    return times, valid


def _in_order(fields: Fields, order: DateOrder) -> Fields:
    """Assign the numbers of dates to day, month and year. With the year first, 3/4/2021 becomes invalid."""
    if "a" in fields:
        day, month = ("b", "a") if order is DateOrder.MONTH else ("a", "b")
        fields = fields | {"d": fields[day], "m": fields[month]}
    if order is not DateOrder.YEAR or "d" not in fields:
        return fields
    is_swapped = pc.or_(pc.less(pc.utf8_length(fields["y"]), 4), "a" in fields)
    return fields | {name: pc.if_else(is_swapped, fields[other], fields[name]) for name, other in ("yd", "dy")}


def _from_calendar_fields(parts: Fields, rule: TimeRule) -> tuple[Int64Array, BoolArray]:
    """Compute timestamps from calendar fields such as year, month and day. Also return a validity mask."""
    year = _to_integers(parts["y"])
    is_two_digit = to_mask(pc.equal(pc.utf8_length(parts["y"]), 2))
    year = np.where(is_two_digit, np.where(year < 69, year + 2000, year + 1900), year)
    if "q" in parts:
        parts = parts | {"m": pc.cast(pa.array(3 * _to_integers(parts["q"], 1) - 2), pa.string())}
    month = (
        _month_numbers(parts["n"])
        if "n" in parts
        else _to_integers(parts["m"], 1)
        if "m" in parts
        else np.ones(len(year), np.int64)
    )
    day = _to_integers(parts["d"], 1) if "d" in parts else np.ones(len(year), np.int64)
    zero = np.zeros(len(year), np.int64)
    hour, minute, second = (_to_integers(parts[name]) if name in parts else zero for name in "HMS")
    valid = (month >= 1) & (month <= 12) & (day >= 1) & (day <= _days_in_month(year, month)) & (year > 0)
    valid &= to_mask(pc.greater(pc.utf8_length(parts["y"]), 1))
    days = _days_since_epoch(year, month, day)
    if "w" in parts:
        days = _first_iso_monday(year) + 7 * _to_integers(parts["w"]) + _to_integers(parts["u"], 1) - 8
        valid &= (days >= _first_iso_monday(year)) & (days < _first_iso_monday(year + 1))
    elif "j" in parts:
        days += _to_integers(parts["j"]) - 1
        valid &= (days >= _days_since_epoch(year, month, day)) & (days < _days_since_epoch(year + 1, month, day))
    if "next" in parts:
        days += to_mask(pc.equal(parts["next"], NEXT_DAY))
    if "p" in parts:
        meridiem = pc.utf8_lower(pc.fill_null(parts["p"], ""))
        has_meridiem = to_mask(pc.not_equal(meridiem, ""))
        valid &= ~has_meridiem | ((hour >= 1) & (hour <= 12))
        hour = np.where(has_meridiem, hour % 12 + 12 * to_mask(pc.equal(meridiem, "p")), hour)
    valid &= ((hour < 24) | ((hour == 24) & (minute == 0) & (second == 0))) & (minute < 60) & (second <= 60)
    seconds = days * DAY_S + hour * 3600 + minute * 60 + second
    ticks_per_second = PER_SECOND[rule.precision]
    valid &= np.abs(seconds) < INT64_MAX // ticks_per_second - DAY_S  # zones shift it by less than a day
    fraction = (
        _to_integers(pc.utf8_rpad(parts["f"], 9, "0")) * ticks_per_second // 1_000_000_000 if "f" in parts else zero
    )
    values = np.where(valid, seconds, 0) * ticks_per_second + fraction
    offset, has_offset = _parse_offsets(parts["z"])
    return np.where(has_offset, values - offset * ticks_per_second, _to_utc(values, rule)), valid


def _month_numbers(names: Any) -> Int64Array:
    """Convert month names to the numbers 1 to 12, or to 0 if unknown."""
    lowered = pc.utf8_lower(pc.fill_null(names, ""))
    table = pc.dictionary_encode(lowered)
    numbers = [_MONTHS.get(name[:4], _MONTHS.get(name[:3], 0)) for name in table.dictionary.to_pylist()]
    months: Int64Array = np.array(numbers, np.int64)[np.asarray(table.indices)]
    return months


def _parse_offsets(zones: Any) -> tuple[Int64Array, BoolArray]:
    """Parse UTC offsets. Return the seconds east of UTC, and a mask of the cells that have an offset."""
    table = pc.dictionary_encode(pc.fill_null(zones, ""))
    seconds, has_offset = [], []
    for text in table.dictionary.to_pylist():
        has_offset.append(text != "")
        digits = text[1:].replace(":", "").ljust(4, "0")
        sign = {"+": 1, "-": -1}.get(text[:1], 0)
        seconds.append(sign * (int(digits[:2]) * 3600 + int(digits[2:4]) * 60) if sign else 0)
    indexes = np.asarray(table.indices)
    return np.array(seconds, np.int64)[indexes], np.array(has_offset, np.bool_)[indexes]


def _days_since_epoch(year: Int64Array, month: Int64Array, day: Int64Array) -> Int64Array:
    """Convert dates to days since 1970, using 400-year eras that begin in March."""
    year = year - (month <= 2)
    era = year // 400
    year_of_era = year - era * 400
    day_of_year = (153 * (month + np.where(month > 2, -3, 9)) + 2) // 5 + day - 1
    return np.asarray(
        era * 146_097 + year_of_era * 365 + year_of_era // 4 - year_of_era // 100 + day_of_year - 719_468, np.int64
    )


def _first_iso_monday(year: Int64Array) -> Int64Array:
    """Return the Monday of each year's first ISO week (the week of 4 January), in days since 1970."""
    fourth = _days_since_epoch(year, np.ones_like(year), np.full_like(year, 4))
    return fourth - (fourth + 3) % 7


def _days_in_month(year: Int64Array, month: Int64Array) -> Int64Array:
    lengths = np.array([0, 31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31])
    is_leap = (year % 4 == 0) & ((year % 100 != 0) | (year % 400 == 0))
    return np.asarray(lengths[np.clip(month, 0, 12)] + ((month == 2) & is_leap), np.int64)


# --- zones ------------------------------------------------------------------------------------------------------------


def _to_utc(local: Int64Array, rule: TimeRule) -> Int64Array:
    """Convert local times to UTC. A time that occurs twice gets its first occurrence; see `repeated_hour`."""
    ticks_per_second = PER_SECOND[rule.precision]
    seconds = local // ticks_per_second
    fixed = rule.zone.utcoffset(None)
    if fixed is not None:
        return local - int(fixed.total_seconds()) * ticks_per_second
    if not len(local):
        return local
    days, indexes = np.unique(seconds // DAY_S, return_inverse=True)
    offsets = np.array([_offset_of_day(rule.zone, day) for day in days.tolist()], np.int64)[indexes]
    changing = offsets == _OFFSET_CHANGES
    if changing.any():
        offsets[changing] = offsets_at_local_times(seconds[changing], rule.zone)
    return local - offsets * ticks_per_second


_OFFSET_CHANGES = 1 << 40


@lru_cache(maxsize=100_000)
def _offset_of_day(zone: tzinfo, day: int) -> int:
    """Return a zone's UTC offset in seconds on a local day, or `_OFFSET_CHANGES` if it changes during that day."""
    begin, end = offset_at_local_time(zone, day * DAY_S), offset_at_local_time(zone, (day + 1) * DAY_S)
    return begin if begin == end else _OFFSET_CHANGES
