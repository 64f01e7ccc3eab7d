"""Finds the columns that make up the time, and resolves the column names in options."""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import IntEnum

from iotdb_cluster.cli.import_export.files.layout import Layout
from iotdb_cluster.cli.import_export.files.names import (
    date_parts,
    is_clock,
    is_date,
    is_time,
    may_count,
    mentions_time,
    named,
    time_rank,
)
from iotdb_cluster.cli.import_export.files.options import Options, Unclear
from iotdb_cluster.cli.import_export.files.paths import is_series_path

_CLOCK = r"\d{1,2}(?:[:.h]\d{2}|\s?(?:[AaPp]\.?[Mm]|Uhr))(?:[:.]\d{2}(?:[.,]\d+)?)?(?:\s?[AaPp]\.?[Mm]\.?)?"
_DAY = r"(?:19|20)\d\d(?:0[1-9]|1[0-2])(?:0[1-9]|[12]\d|3[01])"
_DATE = (
    r"(?:\d{4}[-/年]\s?\d{1,2}(?:[-/月]\s?\d{1,2}日?)?月?|\d{4}\.\d{1,2}\.\d{1,2}"
    r"|\d{4}[- ]?Q[1-4]|\d{4}-?W\d{2}(?:-?[1-7])?|\d{4}-[0-3]\d\d|\d{4}[- ][^\W\d]{3,12}"
    r"|\d{1,2}[-/.]\d{1,2}[-/.](?:\d{4}|\d{2})"
    r"|(?:[^\W\d]{2,9}\.?,? )?\d{1,2}\.?[-/ ]?[^\W\d]{3,12}\.?[-/, ]+\d{2,4}"
    r"|[^\W\d]{3,12}\.?[- ]\d{1,2}(?:, ?| |-)\d{4}"
    rf"|{_DAY})"
)
_DAY_AND_HOUR = rf"{_DAY}(?:[01]\d|2[0-3])"
_IS_DATE = re.compile(_DATE)
_IS_CLOCK = re.compile(_CLOCK)
_IS_BOTH = re.compile(rf"{_DATE}(?:[T ,_]+{_CLOCK}|T\d{{1,2}}).*|{_DAY}[T_ -]?\d{{4}}(?:\d\d)?Z?|{_DAY_AND_HOUR}")
_IS_NUMBER = re.compile(r"-?\d+(?:\.\d*)?(?:[eE][+-]?\d+)?")
_UNIX_TIME_MIN = 1e8  # 1973 in seconds
_CLOCK_NUMBER_MAX = 240_000  # hhmmss


class Look(IntEnum):
    """The apparent content of a column: numbers, times of day, dates, dates with times, or something else."""

    OTHER = 0
    NUMBER = 1
    CLOCK = 2
    DATE = 3
    BOTH = 4


def look_of(cells: Sequence[str]) -> Look:
    """Classify a column by the shape that most of its non-empty cells have."""
    filled = [cell.strip() for cell in cells if cell.strip()]
    for look, pattern in (
        (Look.BOTH, _IS_BOTH),
        (Look.DATE, _IS_DATE),
        (Look.CLOCK, _IS_CLOCK),
        (Look.NUMBER, _IS_NUMBER),
    ):
        if filled and sum(pattern.fullmatch(cell) is not None for cell in filled) * 2 > len(filled):
            return look
    times = _IS_BOTH, _IS_DATE, _IS_NUMBER
    if sum(any(one.fullmatch(cell) for one in times) for cell in filled) * 2 > len(filled):
        return Look.NUMBER  # dates and numbers mixed
    return Look.OTHER


def place_of(text: str, names: Sequence[str], option: str) -> int:
    """Return the index of the column that an option gives by name or by number, counted from 1."""
    plain = [named(name).text for name in names]
    for given in (names, plain, [name.lower() for name in plain]):
        wanted = text.lower() if given is not names and given is not plain else text
        if wanted in given:
            return list(given).index(wanted)
    if text.isdigit() and 0 < int(text) <= len(names):
        return int(text) - 1
    raise Unclear(f"{option} {text}: the columns are {', '.join(name or '(no name)' for name in names)}")


def looks_of(layout: Layout) -> list[Look]:
    return [look_of([row[at] for row in layout.sample if at < len(row)]) for at in range(layout.width)]


def time_places(layout: Layout, looks: Sequence[Look], options: Options) -> tuple[int, ...]:
    """Return the columns that make up the time, in order. A column's name counts for more than its values."""
    if options.time:
        return tuple(place_of(text, layout.names, "--time") for text in options.time)
    if is_as_exported(layout.names):
        return (0,)
    names = [named(name).text for name in layout.names]
    ranks = {at: rank for at, name in enumerate(names) if (rank := time_rank(name)) is not None}
    ranked = sorted(ranks, key=ranks.__getitem__)
    complete = [
        at for at in ranked if looks[at] is Look.BOTH or (may_count(names[at]) and _is_unix_time(layout, looks, at))
    ]
    date = _date_and_clock(layout, looks, [at for at in ranked if looks[at] is Look.DATE])
    if complete and (is_time(names[complete[0]]) or len(date) < 2):
        return (complete[0],)
    if len(date) > 1 or (date and is_time(names[date[0]])):
        return date
    guessed = _by_values(layout, looks, date)
    called_time = next((at for at in ranked if is_time(names[at]) and _cells(layout, at)), None)
    if called_time is not None and called_time not in guessed and looks[called_time] is not Look.CLOCK:
        if guessed and not date and not (len(guessed) > 2 and looks[called_time] is Look.OTHER):
            raise Unclear(
                f"both {names[called_time]} and {names[guessed[0]]} may be the time of the row: "
                f"use --time '{names[called_time]}' or --time '{','.join(names[at] for at in guessed)}'"
            )
        return guessed or (called_time,)
    numbers = [at for at in ranked if looks[at] is Look.NUMBER and may_count(names[at])]
    places = guessed or tuple(numbers[:1]) or tuple(date_parts(names))
    if not places:
        raise Unclear(f"no time column was found among {', '.join(names)}: use --time NAME")
    return places


def _by_values(layout: Layout, looks: Sequence[Look], named_date: tuple[int, ...]) -> tuple[int, ...]:
    """Guess the time columns of a table that has none with a well-known name."""
    names = layout.names
    full = [
        at
        for at, look in enumerate(looks)
        if look is Look.BOTH or (mentions_time(names[at]) and _is_unix_time(layout, looks, at))
    ]
    if len(full) > 1:
        choice = ", ".join(names[at] for at in full)
        raise Unclear(f"{choice} all contain times: select the time column, such as --time '{names[full[0]]}'")
    parts = tuple(date_parts(names))
    if full or named_date or len(parts) > 2:
        return tuple(full) or named_date or parts
    dates = [at for at, look in enumerate(looks) if look is Look.DATE]
    return _date_and_clock(layout, looks, dates) or (parts if len(parts) > 1 else ())


def _date_and_clock(layout: Layout, looks: Sequence[Look], dates: Sequence[int]) -> tuple[int, ...]:
    """Return the first of these date columns, and the column with its time of day if there is one."""
    if not dates:
        return ()
    date = next((at for at in dates if is_date(layout.names[at])), dates[0])
    date = next((at for at in dates if is_time(layout.names[at])), date)
    clocks = [
        at
        for at, name in enumerate(layout.names)
        if is_clock(name)
        and (looks[at] is Look.CLOCK or (looks[at] is Look.NUMBER and _median(layout, at) <= _CLOCK_NUMBER_MAX))
    ]
    clocks += [at for at, look in enumerate(looks) if look is Look.CLOCK and ":" in _cells(layout, at)[0]]
    return (date, clocks[0]) if clocks else (date,)


def _cells(layout: Layout, at: int) -> list[str]:
    return [row[at].strip() for row in layout.sample if at < len(row) and row[at].strip()]


def _median(layout: Layout, at: int) -> float:
    numbers = sorted(abs(float(cell)) for cell in _cells(layout, at) if _IS_NUMBER.fullmatch(cell))
    return numbers[len(numbers) // 2] if numbers else float("inf")


def _is_unix_time(layout: Layout, looks: Sequence[Look], at: int) -> bool:
    return looks[at] is Look.NUMBER and _median(layout, at) >= _UNIX_TIME_MIN


def is_as_exported(names: Sequence[str]) -> bool:
    """Return whether this is the header of an export. Then quoted cells are strings, and NaN is a value."""
    plain = [named(name).text for name in names]
    if len(plain) < 2 or plain[0] != "Time":
        return False
    return plain[1] == "Device" or all(map(is_series_path, plain[1:]))
