"""Recognizes files in which each signal has its own time column, as in `Flow Time,Flow,Valve Time,Valve`."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from iotdb_cluster.cli.import_export.files.column_roles import (
    CellShape,
    column_reference,
    has_full_times,
    sample_cells,
    time_option,
)
from iotdb_cluster.cli.import_export.files.headers import is_time_of_day_header, mentions_time, suggests_time
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, assignment
from iotdb_cluster.cli.import_export.files.table_tags import may_name_device

_ADVISED_SIGNALS_MAX = 4
_TIME_WORDS = frozenset({"time", "timestamp", "date", "datetime", "ts", "at", "zeit", "datum"})
_END_WORDS = frozenset({"end", "ended", "ending", "finish", "finished", "stop", "stopped", "until", "ende", "bis"})
type _Time = tuple[int, ...]  # one column, or a date and a time of day


class Signal(NamedTuple):
    """The columns of a time, and those of the values that may belong to it."""

    time: _Time
    values: tuple[int, ...]


def find_signals(layout: FileLayout, shapes: Sequence[CellShape], tags: Collection[int]) -> list[Signal]:
    """Return each of a file's several times that has values of its own, by their names or else their positions.

    The end of an event is not such a time. The `tags`, and other columns that may name the device, belong to no signal.
    """
    times = _find_times(layout, shapes)
    time_columns = {index for time in times for index in time}
    times = [time for time in times if _END_WORDS.isdisjoint(_words(layout, time))]
    if len(times) < 2:
        return []
    values = [
        index
        for index in range(layout.width)
        if index not in time_columns and index not in tags and (layout.names[index] or sample_cells(layout, index))
    ]
    named = _owners_by_name(layout, times, values)
    owners = _owners_by_position(times, values) | named
    for index in values:
        siblings = [other for other in owners if other != index and owners[other] == owners.get(index)]
        is_label = index not in named and shapes[index] is CellShape.OTHER and _has_words(layout, index)
        is_label = is_label and not all(_has_words(layout, other) for other in siblings)
        if (
            siblings
            and layout.names.count(layout.names[index]) == 1
            and (is_label or may_name_device(layout.names[index]))
        ):
            del owners[index]
    signals = (Signal(time, tuple(sorted(index for index in owners if owners[index] == time))) for time in times)
    return [signal for signal in signals if not time_columns.issuperset(signal.values)]


def _has_words(layout: FileLayout, index: int) -> bool:
    return any(re.match(r"[^\W\d]", cell) for cell in sample_cells(layout, index))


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
    signals: Sequence[Signal],
    row_time: Sequence[int],
    stored: Collection[int],
    differing: Collection[int],
) -> None:
    """Raise `DataFileError` if the headers say that `stored` columns would get the times of another signal.

    `differing` has those of `compared_time_columns` that do not repeat the row's time. Where the headers do not pair
    each time with its values, a further time is a field like any other.
    """
    values = [index for signal in signals for index in signal.values]
    named = _owners_by_name(layout, [signal.time for signal in signals], values) if len(signals) > 1 else {}
    if len(set(named.values())) < 2 and not are_stated_signals(layout, shapes, signals):
        return
    for signal in signals:
        if any(index in differing for index in signal.time) and any(index in stored for index in signal.values):
            own_time = signal.time[-1]
            kind = "TIMESTAMP" if has_full_times(layout, shapes, own_time) else "TEXT"
            raise DataFileError(
                f"each signal seems to have its own time column. If a row has only one time, use "
                f"--type {assignment(column_reference(layout, own_time), kind)} to store the other as a value; "
                f"otherwise {signal_advice(layout, signals, row_time)}"
            )
