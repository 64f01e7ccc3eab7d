"""Formats timestamps for the shell: as ISO 8601 in the session's zone, as numbers, or with a Java date pattern."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo

from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.time_units import DAY_S
from iotdb_cluster.common.zone_rules import offset_text

DIGITS = {"ms": 3, "us": 6, "ns": 9}
_ISO = ("default", "iso8601")
_NUMBERS = ("long", "number", "timestamp")
_PIECE = re.compile(r"'((?:[^']|'')*)'|([A-Za-z])\2*|[^A-Za-z']+")
_ERA_DAYS = 146_097  # days in 400 Gregorian years


@dataclass(frozen=True, slots=True)
class _LocalTime:
    """A local date and time with its UTC offset. Unlike `datetime`, it supports any year."""

    year: int
    month: int
    day: int
    second: int  # since midnight
    fraction: int  # within the second, in units of the precision
    offset_s: int
    precision: str


def _zone_offset(zone: tzinfo, second: int) -> int:
    """Return a zone's offset in seconds east of UTC at a Unix time, which is clamped to the range of `datetime`."""
    bounded = min(max(second, -62_135_500_000), 253_402_200_000)
    utc_time = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=bounded)
    offset = utc_time.astimezone(zone).utcoffset()
    return 0 if offset is None else int(offset.total_seconds())


def _to_local_time(time: int, precision: str, zone: tzinfo) -> _LocalTime:
    second, fraction = divmod(time, PER_SECOND[precision])
    offset = _zone_offset(zone, second)
    days, second_of_day = divmod(second + offset, DAY_S)
    era, rest = divmod(days, _ERA_DAYS)  # the remainder is within the range of `date`
    day = date.fromordinal(date(1970, 1, 1).toordinal() + rest)
    return _LocalTime(day.year + 400 * era, day.month, day.day, second_of_day, fraction, offset, precision)


def _format_iso(local: _LocalTime) -> str:
    hour, rest = divmod(local.second, 3600)
    year = f"{local.year:04}" if 0 <= local.year <= 9999 else f"{local.year:+05}"
    zone = offset_text(local.offset_s) if local.offset_s else "Z"
    fraction = f"{local.fraction:0{DIGITS[local.precision]}}"
    return f"{year}-{local.month:02}-{local.day:02}T{hour:02}:{rest // 60:02}:{rest % 60:02}.{fraction}{zone}"


def _format_fraction(local: _LocalTime, width: int) -> str:
    """Format the `S` field as milliseconds, like SimpleDateFormat, or as `width` digits of us or ns if `width` > 3."""
    if width > 3 and local.precision != "ms":
        return f"{local.fraction:0{DIGITS[local.precision]}}"[:width].ljust(width, "0")
    return f"{local.fraction * 1_000 // PER_SECOND[local.precision]:0{width}}"


def _weekday(local: _LocalTime) -> int:
    return date(local.year % 400 + 400, local.month, local.day).weekday()


_MONTHS = (
    *("January", "February", "March", "April", "May", "June"),
    *("July", "August", "September", "October", "November", "December"),
)
_DAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")


def _number_formatter(value: Callable[[_LocalTime], int]) -> Callable[[_LocalTime, int], str]:
    return lambda local, width: f"{value(local):0{width}}"


# A formatter for each letter of Java's SimpleDateFormat. It receives the time and the letter's repeat count.
_LETTERS: dict[str, Callable[[_LocalTime, int], str]] = {
    "y": lambda at, width: f"{at.year % 100:02}" if width == 2 else f"{at.year:0{width}}",
    "M": lambda at, width: (
        f"{at.month:0{width}}" if width < 3 else _MONTHS[at.month - 1] if width > 3 else _MONTHS[at.month - 1][:3]
    ),
    "d": _number_formatter(lambda at: at.day),
    "H": _number_formatter(lambda at: at.second // 3600),
    "k": _number_formatter(lambda at: at.second // 3600 or 24),
    "h": _number_formatter(lambda at: (at.second // 3600) % 12 or 12),
    "K": _number_formatter(lambda at: (at.second // 3600) % 12),
    "m": _number_formatter(lambda at: at.second // 60 % 60),
    "s": _number_formatter(lambda at: at.second % 60),
    "S": _format_fraction,
    "a": lambda at, _: "AM" if at.second < 43_200 else "PM",
    "E": lambda at, width: _DAYS[_weekday(at)] if width > 3 else _DAYS[_weekday(at)][:3],
    "u": lambda at, width: f"{_weekday(at) + 1:0{width}}",
    "D": lambda at, width: f"{_day_of_year(at):0{width}}",
    "Z": lambda at, _: offset_text(at.offset_s, ""),
    "X": lambda at, width: "Z" if not at.offset_s else offset_text(at.offset_s, ":" if width == 3 else ""),
    "z": lambda at, _: "UTC" if not at.offset_s else f"GMT{offset_text(at.offset_s)}",
    "G": lambda at, _: "AD" if at.year > 0 else "BC",
}


def _day_of_year(local: _LocalTime) -> int:
    return date(local.year % 400 + 400, local.month, local.day).timetuple().tm_yday


def _compile_pattern(pattern: str) -> list[Callable[[_LocalTime], str]]:
    """Compile a SimpleDateFormat pattern into formatters. Raise ValueError for an unknown letter or an open quote."""
    pieces: list[Callable[[_LocalTime], str]] = []
    offset = 0
    while offset < len(pattern):
        match = _PIECE.match(pattern, offset)
        if match is None:
            raise ValueError("Unterminated quote")
        text, letter, offset = match[0], match[2], match.end()
        if letter is None:
            literal = text if match[1] is None else (match[1].replace("''", "'") or "'")
            pieces.append(lambda _, literal=literal: literal)  # type: ignore[misc]
            continue
        if letter not in _LETTERS:
            raise ValueError(f"Illegal pattern character '{letter}'")
        write, width = _LETTERS[letter], len(text)
        pieces.append(lambda local, write=write, width=width: write(local, width))  # type: ignore[misc]
    return pieces


def check_pattern(text: str) -> None:
    """Raise ValueError unless the text is a named time format or a valid date pattern."""
    if text.lower() not in (*_ISO, *_NUMBERS):
        _compile_pattern(text)


class TimeFormat:
    """Formats timestamps of the server's precision. `kind` is the value of `set time_display_type`."""

    def __init__(self, kind: str, precision: str, zone: tzinfo) -> None:
        self.precision = precision
        self.zone = zone
        self.is_number = kind.lower() in _NUMBERS
        self._pieces = None if self.is_number or kind.lower() in _ISO else _compile_pattern(kind)
        self.has_pattern = self._pieces is not None

    def text(self, time: int) -> str:
        if self.is_number:
            return str(time)
        local = _to_local_time(time, self.precision, self.zone)
        return _format_iso(local) if self._pieces is None else "".join(piece(local) for piece in self._pieces)
