"""Decides which of a file's clocks gives the time of its rows."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import timedelta
from typing import NamedTuple

from iotdb_cluster.cli.import_export.files.column_roles import (
    CellShape,
    is_packed_clock,
    median_magnitude,
    sample_cells,
    time_option,
)
from iotdb_cluster.cli.import_export.files.decisions import Basis, decide
from iotdb_cluster.cli.import_export.files.headers import clock_source, is_time_header, is_time_of_day_header
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.zones import ZONE_ABBREVIATIONS

_CLOCK_NUMBER_MAX = 240_000  # hhmmss
_UNIVERSAL = re.compile(r"(?i)(?:utc|gmt|gps)(?!\s?[+-])")
_ENDS_WITHOUT_ZONE = re.compile(r"(?i)[ T][\d:.,]+(?: ?[ap]m)?$")
_ZONE_SOURCES = ("utc", "gmt", "local", "lcl")  # unlike `Log time`, `UTC time` cannot be a duration


class TimeChoice(NamedTuple):
    """The columns that make up the time, in order, and the error to report if others may be meant."""

    indexes: tuple[int, ...]
    question: str = ""


def with_clock(layout: FileLayout, shapes: Sequence[CellShape], date: tuple[int, ...], options: Options) -> TimeChoice:
    """Return the columns of a date, followed by the column with its time of day if there is one."""
    names = layout.names
    others = [index for index in range(layout.width) if index not in date]
    written = [index for index in others if shapes[index] is CellShape.TIME_OF_DAY]
    with_colons = [index for index in written if len(date) == 1 and ":" in sample_cells(layout, index)[0]]
    named = [
        index
        for index in others
        if is_time_of_day_header(names[index]) and (index in written or _has_clock_numbers(layout, shapes, date, index))
    ]
    named += [index for index in with_colons if is_time_header(names[index]) and index not in named]

    # `Time` belongs to `Date`, and `GPS time` to `GPS date`. Under any other name, numbers are usually values.
    own = [index for index in named if clock_source(names[index]) == clock_source(names[date[0]])]
    own = own or [index for index in named if not clock_source(names[index])]
    doubtful = [index for index in named if index not in (*own, *written) and not _is_evident_clock(layout, index)]
    named = [index for index in named if index not in doubtful]
    clocks = [*named, *with_colons] or [
        index
        for index in (*doubtful, *_named_by_zone(layout, written, date))
        if _separates_rows(layout, shapes, date, index)
    ]
    if not clocks:
        rivals = [(*date, index) for index in doubtful if is_packed_clock(layout, index)]
        return _choice(layout, date, rivals)

    local = [index for index in named if not any(map(_UNIVERSAL.search, layout.headers_of((*date, index))))]
    decision = decide(clocks, option=local if _wants_local_clock(options) else (), stated=own, usual=named)
    rivals = [(*date, index) for index in clocks if index != decision.reading]
    if decision.reading in doubtful:
        rivals.append(date)
    elif decision.basis in (Basis.OPTION, Basis.STATEMENT):
        rivals = []
    return _choice(layout, (*date, decision.reading), rivals)


def choose_timestamp(layout: FileLayout, ranked: Sequence[int], options: Options) -> int:
    """Return the first of these columns of complete times, or the local one if --zone would misread the first."""
    first = ranked[0]
    is_universal = any(map(_UNIVERSAL.search, layout.headers_of((first,))))
    needs_zone = any(map(_ENDS_WITHOUT_ZONE.search, sample_cells(layout, first)))
    local = [index for index in ranked if "local" in layout.names[index].lower()]
    return decide(ranked, option=local if is_universal and needs_zone and _wants_local_clock(options) else ()).reading


def _wants_local_clock(options: Options) -> bool:
    """Return whether --zone names a zone other than UTC, which only makes sense for a local clock."""
    return options.zone_given and options.zone.utcoffset(None) != timedelta()


def _choice(layout: FileLayout, indexes: tuple[int, ...], rivals: Sequence[tuple[int, ...]]) -> TimeChoice:
    if not rivals:
        return TimeChoice(indexes)
    choices = " or ".join(time_option(layout, columns) for columns in (indexes, *rivals))
    return TimeChoice(indexes, f"it is unclear which columns make up the time of a row: use {choices}")


def _has_clock_numbers(layout: FileLayout, shapes: Sequence[CellShape], date: Sequence[int], index: int) -> bool:
    if len(date) > 1:  # a column of hours would be one of the date's parts
        return is_packed_clock(layout, index)
    return shapes[index] is CellShape.NUMBER and median_magnitude(layout, index) <= _CLOCK_NUMBER_MAX


def _is_evident_clock(layout: FileLayout, index: int) -> bool:
    """Return whether numbers are times of day by a zone in their header, or by a form such as 0930 or 101558."""
    if clock_source(layout.names[index]) in _ZONE_SOURCES:
        return True
    cells = sample_cells(layout, index)
    is_padded = any(re.match(r"0\d{3}", cell) for cell in cells)
    has_seconds = all(re.match(r"[0-2]\d[0-5]\d{3}", cell) for cell in cells)
    return is_packed_clock(layout, index) and (is_padded or has_seconds)


def _named_by_zone(layout: FileLayout, written: Sequence[int], date: Sequence[int]) -> list[int]:
    """Return the column after the date, if it has a name such as MST and may have times of day."""
    index = max(date) + 1
    if index >= layout.width or layout.names[index] not in ZONE_ABBREVIATIONS:
        return []
    return [index] if (len(date) > 1 and index in written) or is_packed_clock(layout, index) else []


def _separates_rows(layout: FileLayout, shapes: Sequence[CellShape], date: Sequence[int], index: int) -> bool:
    """Return whether a column tells apart rows that have the same date and text, which rules out the date alone."""
    columns = (*date, *(other for other, shape in enumerate(shapes) if shape is CellShape.OTHER), index)
    keys = {tuple(row[column] if column < len(row) else "" for column in columns) for row in layout.sample}
    return len({key[:-1] for key in keys}) < len(keys)
