"""Recognizes files in which each signal has its own time column, as in `Flow Time,Flow,Valve Time,Valve`."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple, TypeAlias

from iotdb_cluster.cli.import_export.files.column_roles import (
    CellShape,
    column_reference,
    has_full_times,
    sample_cells,
    time_option,
)
from iotdb_cluster.cli.import_export.files.decisions import decide
from iotdb_cluster.cli.import_export.files.headers import is_time_of_day_header, mentions_time, suggests_time
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options, assignment

_ADVISED_SIGNALS_MAX = 4
_TIME_WORDS = frozenset({"time", "timestamp", "date", "datetime", "ts", "at", "zeit", "datum"})
_Time: TypeAlias = tuple[int, ...]  # one column, or a date and a time of day


class Signal(NamedTuple):
    """The columns of a time, and those of the values that may belong to it."""

    time: _Time
    values: tuple[int, ...]


def find_signals(layout: FileLayout, shapes: Sequence[CellShape]) -> list[Signal]:
    """Return each of a file's several times that has values of its own, by their names or else their positions."""
    times = _find_times(layout, shapes)
    if len(times) < 2:
        return []
    time_columns = {index for time in times for index in time}
    values = [
        index
        for index in range(layout.width)
        if index not in time_columns and (layout.names[index] or sample_cells(layout, index))
    ]
    owners = _owners_by_position(times, values) | _owners_by_name(layout, times, values)
    signals = (Signal(time, tuple(sorted(index for index in owners if owners[index] == time))) for time in times)
    return [signal for signal in signals if not time_columns.issuperset(signal.values)]


def _find_times(layout: FileLayout, shapes: Sequence[CellShape]) -> list[_Time]:
    """Return the times that a row has. A time of day takes the date before it."""
    has_dates = any(shapes[i] is CellShape.DATE or has_full_times(layout, shapes, i) for i in range(layout.width))
    times: list[_Time] = []
    date = None
    for index, name in enumerate(layout.names):
        cells = sample_cells(layout, index)
        if shapes[index] is CellShape.DATE:
            date = index
            times.append((index,))
        elif has_full_times(layout, shapes, index):
            times.append((index,))
        elif shapes[index] is CellShape.TIME_OF_DAY and date is not None:
            is_named = suggests_time(name) or is_time_of_day_header(name)
            if times[-1] == (index - 1,) == (date,) and (is_named or ":" in cells[0]):  # 12.50 is usually a value
                times[-1] = date, index
            elif is_named:
                times.append((date, index))
        elif mentions_time(name.rstrip("0123456789")) and not (cells and has_dates):
            times.append((index,))  # it starts after the first rows, or all times have a format that needs an option
    return times


def _owners_by_position(times: Sequence[_Time], values: Sequence[int]) -> dict[int, _Time]:
    """Return the time of each column if times and values alternate. Of adjacent times, the first counts."""
    ends = {time[-1]: time for time in times}
    runs = [list(run) for _, run in groupby(sorted([*ends, *values]), ends.__contains__)]
    if runs[-1][0] in ends and runs[0][0] not in ends:  # each time follows its values
        runs.reverse()
    runs = runs[runs[0][0] not in ends :]  # without leading columns, such as a row number
    if len(runs) < 4:
        return {}
    return {
        index: ends[time_run[0]]
        for time_run, value_run in zip(runs[::2], runs[1::2], strict=False)
        for index in (*time_run[1:], *value_run)
    }


def _owners_by_name(layout: FileLayout, times: Sequence[_Time], values: Sequence[int]) -> dict[int, _Time]:
    """Return the time of each value whose name shares more words with that time's than with any other's."""
    names = {time: _words(layout, time[-1:]) - _TIME_WORDS for time in times}
    owners = {}
    for index in values:
        words = _words(layout, [index])
        (time, most), (_, second) = Counter({time: len(name & words) for time, name in names.items()}).most_common(2)
        if most > second:
            owners[index] = time
    return owners


def _words(layout: FileLayout, indexes: Sequence[int]) -> set[str]:
    text = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", " ".join(layout.names[index] for index in indexes))
    return set(re.findall(r"[^\W\d_]+|\d+", text.lower()))


def are_stated_signals(layout: FileLayout, shapes: Sequence[CellShape], signals: Sequence[Signal]) -> bool:
    """Return whether a file leaves no doubt that each signal has its own time.

    Times of one form then alternate with values. They have one name apart from a number, or each has a word of only
    its own values.
    """
    spans = [(min(signal.time[-1], *signal.values), max(signal.time[-1], *signal.values)) for signal in signals]
    forms = {tuple(shapes[index] for index in signal.time) for signal in signals}
    if len(signals) < 2 or len(forms) > 1 or any(a[1] > b[0] for a, b in pairwise(spans)):
        return False
    names = [_words(layout, signal.time) for signal in signals]
    common = set.intersection(*names)
    if all(word.isdecimal() for name in names for word in name - common):
        return True
    return all((name - common) & _words(layout, signal.values) for name, signal in zip(names, signals, strict=True))


def signal_advice(layout: FileLayout, signals: Sequence[Signal], row_time: Sequence[int] = ()) -> str:
    """Return the options that import each signal with its own times."""
    columns = sorted({index for signal in signals for index in (*signal.time, *signal.values)} | {*row_time})
    commands = []
    for number, signal in enumerate(signals[:_ADVISED_SIGNALS_MAX], 1):
        renamed = {index: "" for index in columns if index not in (*signal.time, *signal.values)}
        for index in signal.values:
            if layout.names[index] in layout.names[:index]:  # it would replace the values of an earlier signal
                renamed[index] = f"{layout.names[index]}_{number}"
        arguments = (assignment(column_reference(layout, index), name) for index, name in renamed.items())
        commands.append(" --rename ".join([time_option(layout, signal.time), *arguments]))
    rest = "; and so on" if len(signals) > len(commands) else ""
    return f"import the file once for each, with {'; then with '.join(commands)}{rest}"


def compared_time_columns(signals: Sequence[Signal], row_time: Sequence[int]) -> dict[int, int]:
    """Map each column of the signals' times to the column of the row's time that it may repeat."""
    return {
        index: row_time[min(position, len(row_time) - 1)]
        for signal in signals
        if row_time[-1] not in signal.values
        for position, index in enumerate(signal.time)
        if index not in row_time
    }


def check_signal_times(
    layout: FileLayout,
    shapes: Sequence[CellShape],
    row_time: Sequence[int],
    stored: Collection[int],
    differing: Collection[int],
    options: Options,
) -> str:
    """Return a warning if `stored` columns may get the times of another signal, or "".

    `differing` has those of `compared_time_columns` that do not repeat the row's time. Raise `DataFileError` if the
    headers say that values would be misplaced, and no option has chosen between the times.
    """
    signals = find_signals(layout, shapes)
    misplaced = [
        (index, signal)
        for signal in signals
        if any(index in differing for index in signal.time)
        for index in signal.values
        if index in stored
    ]
    if not misplaced:
        return ""
    index, signal = misplaced[0]
    value, own_time = (column_reference(layout, column) for column in (index, signal.time[-1]))
    shares_time = decide(
        (True, False),
        option=[True] if options.time or signal.time[-1] not in stored else (),
        stated=[False] if are_stated_signals(layout, shapes, signals) else (),
        usual=[True],
    )
    advice = signal_advice(layout, signals, row_time)
    if shares_time.reading:
        return f"column {value} is not stored at the times of column {own_time}; if each signal has its own, {advice}"
    raise DataFileError(f"each signal has its own time column: {advice}")
