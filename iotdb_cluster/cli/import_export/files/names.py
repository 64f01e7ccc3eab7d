"""Column headers: the type in a header, and the names that identify the time and the device."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from iotdb_cluster.common.columns import ClientType

# The newer types must be in upper case, because "(date)" or "(timestamp)" in a header is usually a description.
_TYPED = re.compile(
    r"(.*?)\s*[(（]\s*((?i:BOOLEAN|INT32|INT64|FLOAT|DOUBLE|TEXT)|TIMESTAMP|DATE|BLOB|STRING)\s*[)）]\s*\Z", re.DOTALL
)
# In the order in which one is preferred to another; the first group says date and time, the others a part of it.
_WHOLE_WORDS = """
time timestamp datetime date_time date/time ts zeit zeitstempel zeitpunkt datum/zeit datumzeit horodatage horodate
fechahora fecha_hora fecha/hora data_ora datahora tijdstip czas tid tidpunkt время 时间 時間 时间戳 日時 시간
utc epoch unixtime unix_time timestamp_utc time_utc utc_time local_time measured_at created_at recorded_at received_at
logged_at last_changed last_updated valid time_stamp _time @timestamp dates times when
"""
_DATE_WORDS = "date datum day fecha data jour dato pvm дата 日期 日付 날짜 tag dteday"
_CLOCK_WORDS = "time zeit uhrzeit hora heure ora tijd godzina klockan время 时间 時刻 시각 clock hour hr stunde"
_WHOLE, _DATE, _CLOCK = _WHOLE_WORDS.split(), _DATE_WORDS.split(), _CLOCK_WORDS.split()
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
DAY_OF_YEAR = "-0"  # the sign before one, which has three digits
_TIME_TOKEN = re.compile(r"(?:^|[_.@])(?:time|timestamp|ts|epoch|unix|zeit)(?:$|[_.]|[mun]?s$)")


class Name(NamedTuple):
    """A column's name without the type that stands behind it."""

    text: str
    declared: ClientType | None


def named(cell: str) -> Name:
    """`x(DOUBLE)` -> x, DOUBLE."""
    typed = _TYPED.match(cell)
    return Name(typed[1], ClientType[typed[2].upper()]) if typed else Name(cell, None)


def word_of(text: str) -> str:
    """A name as it is looked up: without units in brackets, blanks and signs at its ends."""
    text = unicodedata.normalize("NFKC", text)
    return re.sub(r"[\s_-]+", "_", re.sub(r"[(\[].*?[)\]]", "", text).strip(" #:.\t\"'").lower())


def time_rank(text: str) -> int | None:
    """How surely a column of this name holds date and time: 0 is surest; None where the name says nothing."""
    word = word_of(text)
    return _WHOLE.index(word) if word in _WHOLE else len(_WHOLE) if word in _DATE else None


def is_time(text: str) -> bool:
    """Return whether the name says that this is the time of the row, unlike `created_at` or `date`."""
    return word_of(text) in _WHOLE[: _WHOLE.index("measured_at")] or word_of(text) in (
        "time_stamp",
        "_time",
        "@timestamp",
    )


def mentions_time(text: str) -> bool:
    """Return whether a name such as `event_time` or `timestampMs` contains a word for time."""
    return _TIME_TOKEN.search(word_of(re.sub(r"(?<=[a-z])(?=[A-Z])", "_", text))) is not None


def may_count(text: str) -> bool:
    """Whether numbers in a column of this name may be times: `data` is a date in Italian, and anything in English."""
    word = word_of(text)
    return word in _WHOLE or word in ("date", "datum", "fecha")


def is_date(text: str) -> bool:
    return word_of(text) in _DATE


def is_clock(text: str) -> bool:
    return word_of(text) in _CLOCK


def date_parts(names: Iterable[str]) -> dict[int, str]:
    """The places of the columns that make a time, as far as they go, each with the sign that stands before it.

    That is year and quarter; year, month, day, hour, minute, second; or the day of the year in place of month and day.
    """
    words = [word_of(name) for name in names]
    year = next((at for at, word in enumerate(words) if word in _YEAR or word in ("yyyy", "yy")), None)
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
    found = {year: ""}
    for sign, part in parts:
        place = next((at for at, word in enumerate(words) if word in part and at not in found), None)
        if place is None:
            break
        found[place] = sign
    return found


def signs_between(names: Sequence[str]) -> list[str]:
    """What stands before each cell where the cells of these columns are written as one time."""
    parts = date_parts(names)
    return list(parts.values()) if list(parts) == list(range(len(names))) else ["", *[" "] * (len(names) - 1)]


def is_device(text: str) -> bool:
    return word_of(text) == "device"
