"""Formats timestamps for the shell: as ISO 8601 in the session's zone, as numbers, or with a Java date pattern."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo

from iotdb_cluster.common.precision import PER_SECOND

DIGITS = {"ms": 3, "us": 6, "ns": 9}
_ISO = ("default", "iso8601")
_NUMBERS = ("long", "number", "timestamp")
_PIECE = re.compile(r"'((?:[^']|'')*)'|([A-Za-z])\2*|[^A-Za-z']+")
_ERA_DAYS = 146_097  # days in 400 Gregorian years
_SECONDS_A_DAY = 86_400


@dataclass(frozen=True, slots=True)
class _Moment:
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
    moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=bounded)
    offset = moment.astimezone(zone).utcoffset()
    return 0 if offset is None else int(offset.total_seconds())


def _moment(time: int, precision: str, zone: tzinfo) -> _Moment:
    second, fraction = divmod(time, PER_SECOND[precision])
    offset = _zone_offset(zone, second)
    days, of_day = divmod(second + offset, _SECONDS_A_DAY)
    era, rest = divmod(days, _ERA_DAYS)  # the remainder is within the range of `date`
    there = date.fromordinal(date(1970, 1, 1).toordinal() + rest)
    return _Moment(there.year + 400 * era, there.month, there.day, of_day, fraction, offset, precision)


def _offset_text(seconds: int, colon: str = ":") -> str:
    minutes, rest = divmod(abs(seconds), 60)
    text = f"{'-' if seconds < 0 else '+'}{minutes // 60:02}{colon}{minutes % 60:02}"
    return f"{text}{colon}{rest:02}" if rest else text


def _iso(at: _Moment) -> str:
    hour, rest = divmod(at.second, 3600)
    year = f"{at.year:04}" if 0 <= at.year <= 9999 else f"{at.year:+05}"
    zone = _offset_text(at.offset_s) if at.offset_s else "Z"
    fraction = f"{at.fraction:0{DIGITS[at.precision]}}"
    return f"{year}-{at.month:02}-{at.day:02}T{hour:02}:{rest // 60:02}:{rest % 60:02}.{fraction}{zone}"


def _fraction(at: _Moment, width: int) -> str:
    """Format the `S` field as milliseconds, like SimpleDateFormat, or as `width` digits of us or ns if `width` > 3."""
    if width > 3 and at.precision != "ms":
        return f"{at.fraction:0{DIGITS[at.precision]}}"[:width].ljust(width, "0")
    return f"{at.fraction * 1_000 // PER_SECOND[at.precision]:0{width}}"


def _weekday(at: _Moment) -> int:
    return date(at.year % 400 + 400, at.month, at.day).weekday()


_MONTHS = (
    *("January", "February", "March", "April", "May", "June"),
    *("July", "August", "September", "October", "November", "December"),
)
_DAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")


def _number(value: Callable[[_Moment], int]) -> Callable[[_Moment, int], str]:
    return lambda at, width: f"{value(at):0{width}}"


# A formatter for each letter of Java's SimpleDateFormat. It receives the time and the letter's repeat count.
_LETTERS: dict[str, Callable[[_Moment, int], str]] = {
    "y": lambda at, width: f"{at.year % 100:02}" if width == 2 else f"{at.year:0{width}}",
    "M": lambda at, width: (
        f"{at.month:0{width}}" if width < 3 else _MONTHS[at.month - 1] if width > 3 else _MONTHS[at.month - 1][:3]
    ),
    "d": _number(lambda at: at.day),
    "H": _number(lambda at: at.second // 3600),
    "k": _number(lambda at: at.second // 3600 or 24),
    "h": _number(lambda at: (at.second // 3600) % 12 or 12),
    "K": _number(lambda at: (at.second // 3600) % 12),
    "m": _number(lambda at: at.second // 60 % 60),
    "s": _number(lambda at: at.second % 60),
    "S": _fraction,
    "a": lambda at, _: "AM" if at.second < 43_200 else "PM",
    "E": lambda at, width: _DAYS[_weekday(at)] if width > 3 else _DAYS[_weekday(at)][:3],
    "u": lambda at, width: f"{_weekday(at) + 1:0{width}}",
    "D": lambda at, width: f"{_day_of_year(at):0{width}}",
    "Z": lambda at, _: _offset_text(at.offset_s, ""),
    "X": lambda at, width: "Z" if not at.offset_s else _offset_text(at.offset_s, ":" if width == 3 else ""),
    "z": lambda at, _: "UTC" if not at.offset_s else f"GMT{_offset_text(at.offset_s)}",
    "G": lambda at, _: "AD" if at.year > 0 else "BC",
}


def _day_of_year(at: _Moment) -> int:
    return date(at.year % 400 + 400, at.month, at.day).timetuple().tm_yday


def _compiled(pattern: str) -> list[Callable[[_Moment], str]]:
    """Compile a SimpleDateFormat pattern into formatters. Raise ValueError for an unknown letter or an open quote."""
    pieces: list[Callable[[_Moment], str]] = []
    at = 0
    while at < len(pattern):
        found = _PIECE.match(pattern, at)
        if found is None:
            raise ValueError("Unterminated quote")
        text, letter, at = found[0], found[2], found.end()
        if letter is None:
            literal = text if found[1] is None else (found[1].replace("''", "'") or "'")
            pieces.append(lambda _, literal=literal: literal)  # type: ignore[misc]
            continue
        if letter not in _LETTERS:
            raise ValueError(f"Illegal pattern character '{letter}'")
        write, width = _LETTERS[letter], len(text)
        pieces.append(lambda moment, write=write, width=width: write(moment, width))  # type: ignore[misc]
    return pieces


def check_pattern(text: str) -> None:
    """Raise ValueError unless the text is a named time format or a valid date pattern."""
    if text.lower() not in (*_ISO, *_NUMBERS):
        _compiled(text)


class TimeFormat:
    """Formats timestamps of the server's precision. `kind` is the value of `set time_display_type`."""

    def __init__(self, kind: str, precision: str, zone: tzinfo) -> None:
        self._precision = precision
        self._zone = zone
        self._numbers = kind.lower() in _NUMBERS
        self._pieces = None if self._numbers or kind.lower() in _ISO else _compiled(kind)

    def text(self, time: int) -> str:
        if self._numbers:
            return str(time)
        moment = _moment(time, self._precision, self._zone)
        return _iso(moment) if self._pieces is None else "".join(piece(moment) for piece in self._pieces)
