"""Column headers: the type in a header, and the names that identify the time and the device."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Category

# The newer types must be in upper case, because "(date)" or "(timestamp)" in a header is usually a description.
_TYPED = re.compile(
    r"(.*?)\s*[(（]\s*((?i:BOOLEAN|INT32|INT64|FLOAT|DOUBLE|TEXT)|TIMESTAMP|DATE|BLOB|STRING)"
    r"(?: (TIME|TAG|ATTRIBUTE|FIELD))?\s*[)）]\s*\Z",
    re.DOTALL,
)
# Headers of time columns, in order of preference: full timestamps, then dates, then times of day.
_TIMESTAMP_WORDS = """
time timestamp datetime date_time date/time ts zeit zeitstempel zeitpunkt datum/zeit datumzeit horodatage horodate
fechahora fecha_hora fecha/hora data_ora datahora tijdstip czas tid tidpunkt время 时间 時間 时间戳 日時 시간
utc epoch unixtime unix_time timestamp_utc time_utc utc_time local_time measured_at created_at recorded_at received_at
logged_at last_changed last_updated valid time_stamp _time @timestamp dates times when
"""
_DATE_WORDS = "date datum day fecha data jour dato pvm дата 日期 日付 날짜 tag dteday"
_CLOCK_WORDS = "time zeit uhrzeit hora heure ora tijd godzina klockan время 时间 時刻 시각 clock hour hr stunde"
_TIMESTAMP, _DATE, _CLOCK = _TIMESTAMP_WORDS.split(), _DATE_WORDS.split(), _CLOCK_WORDS.split()
_PACKED_CLOCK_DIGITS = {"hhmm": 4, "hrmn": 4, "hrmin": 4, "hourmin": 4, "hourminute": 4, "hhmmss": 6}
_YEAR = ("year", "yr", "jahr", "año", "anno", "annee", "année")
_QUARTER = ("quarter", "qtr", "quartal", "trimestre")
_MONTH = ("month", "mo", "mon", "monat", "mes", "mese", "mois")
_DAY_OF_YEAR = ("doy", "jday", "yday", "day_of_year", "dayofyear", "julian_day", "julian")
_CLOCK_PARTS = (
    ("T", ("hour", "hr", "hh", "stunde", "hora", "heure", "ora")),
    (":", ("minute", "min", "mm", "mn", "minuten")),
    (":", ("second", "sec", "ss", "sekunde")),
)
_DAY_PARTS = (("-", _MONTH), ("-", ("day", "dy", "tag", "dia", "día", "giorno", "jour")), *_CLOCK_PARTS)
_LETTER_PARTS = tuple(
    zip("--T::", (("mm", "mo"), ("dd", "dy"), ("hh", "hr"), ("mm", "mi", "mn", "min"), ("ss", "sec")), strict=True)
)
DAY_OF_YEAR = "-0"  # marks the separator before a day of the year, which has three digits
_SOURCE = re.compile(r"^(utc|gmt|gps|rtc|local|lcl|log)_?|,?_?(utc|gmt|gps|local).*")
_TIME_UNITS = {
    "s": "s|(?i:secs?|seconds)",
    "ms": "ms|(?i:msec|millis|milliseconds)",
    "us": "[uµμ]s|(?i:usec|micros|microseconds)",
    "ns": "ns|(?i:nsec|nanos|nanoseconds)",
    "min": "(?i:mins?|minutes?)",
    "h": "(?i:h|hrs?|hours?)",
    "d": "(?i:d|days?)",
}
_TIME_TOKEN = re.compile(r"(?:^|[_.@])(?:time|timestamp|ts|epoch|unix|zeit)(?:$|[_.]|[mun]?s$)")
_TIME_HINT = re.compile(
    r"(?:^|[\W_])(?:dt|ts|utc|gmt|epoch|unix|clock|moment|period|start|end|created|updated|logged|recorded"
    r"|received|measured|observed|sampled|seen|fecha|hora|heure|data_?ora|tijd|czas|aika)(?:$|[\W_])"
    r"|._(?:at|on)$|time|date|stamp|zeit|datum|时间|時間|時刻|日期|日時|время|дата"
)
_DURATION = re.compile(
    r"(?:^|_)(?:(?:run|running|up|down|on|off|idle|cycle|lap|lead|dwell|wait|life|elapsed|response|operating|travel)"
    r"_?time|(?:lauf|takt|zyklus|betriebs|stillstands)zeit)(?:$|_)|^(?:hour|hr|stunde)$"
)


class ColumnHeader(NamedTuple):
    """A column header split into its name and the type and table category that follow it, if any."""

    text: str
    declared: ClientType | None
    category: Category | None = None


def parse_header(cell: str) -> ColumnHeader:
    """Split a header such as `x(DOUBLE)` or `site(STRING TAG)` into its parts."""
    typed = _TYPED.match(cell)
    if typed is None:
        return ColumnHeader(cell, None)
    return ColumnHeader(typed[1], ClientType[typed[2].upper()], Category[typed[3]] if typed[3] else None)


def declared_categories(names: Sequence[str]) -> dict[int, Category]:
    """Return the categories that the headers declare, by column index."""
    return {
        index: category for index, name in enumerate(names) if (category := parse_header(name).category) is not None
    }


def normalize_header(text: str) -> str:
    """Normalize a header for lookup: lower case, without bracketed units or surrounding blanks and punctuation."""
    text = unicodedata.normalize("NFKC", text)
    return re.sub(r"[\s_-]+", "_", re.sub(r"[(\[].*?[)\]]", "", text).strip(" #:.\t\"'").lower())


def time_rank(text: str) -> int | None:
    """Rank a header as the name of a time column. 0 is the most likely, and None means that it is not such a name."""
    word = normalize_header(text)
    return _TIMESTAMP.index(word) if word in _TIMESTAMP else len(_TIMESTAMP) if word in _DATE else None


def is_time_header(text: str) -> bool:
    """Return whether a header clearly names the row's own time, unlike `created_at` or `date`."""
    return normalize_header(text) in _TIMESTAMP[: _TIMESTAMP.index("measured_at")] or normalize_header(text) in (
        "time_stamp",
        "_time",
        "@timestamp",
    )


def mentions_time(text: str) -> bool:
    """Return whether a name such as `event_time` or `timestampMs` contains a word for time."""
    return _TIME_TOKEN.search(normalize_header(re.sub(r"(?<=[a-z])(?=[A-Z])", "_", text))) is not None


def suggests_time(text: str) -> bool:
    """Return whether a name such as `Messzeit` or `sent_at` would suit a column of times. It may suit others too."""
    words = normalize_header(re.sub(r"(?<=[a-z])(?=[A-Z])", "_", text))
    return _TIME_HINT.search(words) is not None


def is_duration_header(text: str) -> bool:
    """Return whether a name such as `runtime` or `hour` stands for an amount of time rather than a point in time."""
    return _DURATION.search(normalize_header(text)) is not None


def allows_numeric_times(text: str) -> bool:
    """Return whether numbers under this header may be times. `data`, Italian for date, is too ambiguous."""
    word = normalize_header(text)
    return word in _TIMESTAMP or word in ("date", "datum", "fecha")


def is_date_header(text: str) -> bool:
    return normalize_header(text) in _DATE


def _without_source(text: str) -> str:
    """Normalize a header, and remove the name of a clock or zone, as in `GPS date` and `Time, GMT+02:00`."""
    return _SOURCE.sub("", normalize_header(text))


def clock_source(text: str) -> str:
    """Return the clock or zone that qualifies a header, such as `gps` for `GPS date`, or ""."""
    source = _SOURCE.search(normalize_header(text))
    return source[1] or source[2] if source else ""


def stated_time_units(headers: Sequence[str]) -> list[str]:
    """Return the units that headers such as `Time (s)` and `timestamp_ms` state."""
    return [
        unit
        for unit, names in _TIME_UNITS.items()
        if any(re.search(rf"(?:^|[ _(\[])(?:{names})[)\]]?$", header.strip()) for header in headers)
    ]


def allows_packed_dates(text: str) -> bool:
    """Return whether a number such as 240611 under this header is a date."""
    word = _without_source(text)
    return (word in _DATE and word not in ("data", "tag")) or bool(re.search("yymmdd|ddmmyy|mmddyy", text.lower()))


def is_time_of_day_header(text: str) -> bool:
    return _without_source(text) in _CLOCK or bool(packed_clock_digits(text))


def packed_clock_digits(text: str) -> int:
    """Return 4 for a header such as `HHMM` or `Time (hhmm)`, 6 for `HHMMSS`, and 0 for any other."""
    letters = re.sub(r"[\W_]", "", text.lower())
    return _PACKED_CLOCK_DIGITS.get(letters.removeprefix("time"), 0)


def is_complete_date(names: Sequence[str]) -> bool:
    """Return whether these headers are exactly year, month and day, or year and day of the year."""
    return time_separators(names) in (["", "-", "-"], ["", DAY_OF_YEAR])


def date_parts(names: Iterable[str]) -> dict[int, str]:
    """Find the columns that hold the parts of a time, and map each index to the separator that precedes the part.

    The parts are year and quarter, or year, month, day, hour, minute and second, up to the first missing one. The day
    of the year can replace month and day.
    """
    words = [normalize_header(name) for name in names]
    year = next((index for index, word in enumerate(words) if word in _YEAR or word in ("yyyy", "yy")), None)
    if year is None:
        return {}
    if words[year].startswith("yy"):
        parts = _LETTER_PARTS
    elif not any(word in _MONTH for word in words) and any(word in _QUARTER for word in words):
        parts = (("-Q", _QUARTER),)
    elif not any(word in _MONTH for word in words) and any(word in _DAY_OF_YEAR for word in words):
        parts = ((DAY_OF_YEAR, _DAY_OF_YEAR), *_CLOCK_PARTS)
    else:
        parts = _DAY_PARTS
    separators = {year: ""}
    for separator, part in parts:
        column_index = next(
            (index for index, word in enumerate(words) if word in part and index not in separators), None
        )
        if column_index is None:
            break
        separators[column_index] = separator
    return separators


def time_separators(names: Sequence[str]) -> list[str]:
    """Return the separator to put before each column's cell when the cells are joined into one time string."""
    parts = date_parts(names)
    return list(parts.values()) if list(parts) == list(range(len(names))) else ["", *[" "] * (len(names) - 1)]


def is_device_header(text: str) -> bool:
    return normalize_header(text) == "device"
