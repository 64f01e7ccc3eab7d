"""Recognizes files in which each signal has its own time column, as in `Flow Time,Flow,Valve Time,Valve`."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Sequence
from itertools import groupby
from typing import NamedTuple

from iotdb_cluster.cli.import_export.files.column_roles import (
    CellShape,
    column_reference,
    has_full_times,
    sample_cells,
    time_option,
)
from iotdb_cluster.cli.import_export.files.decisions import decide
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options

_ADVISED_SIGNALS_MAX = 4


class Signal(NamedTuple):
    """Adjacent columns with a time and the values that may belong to it."""

    time: tuple[int, ...]
    values: tuple[int, ...]


def find_signals(layout: FileLayout, shapes: Sequence[CellShape]) -> list[Signal]:
    """Return the groups of a file in which times and values alternate, or none if it has another layout."""

    def is_time(index: int) -> bool:
        return shapes[index] >= CellShape.TIME_OF_DAY or has_full_times(layout, shapes, index)

    filled = [index for index in range(layout.width) if sample_cells(layout, index)]
    runs = [tuple(run) for _, run in groupby(filled, is_time)]
    if runs and is_time(runs[-1][0]):  # each time follows its values
        runs.reverse()
    runs = runs[len(runs) % 2 :]  # without leading columns, such as a row number
    signals = sorted(map(Signal, runs[::2], runs[1::2]))
    forms = {tuple(shapes[index] for index in signal.time) for signal in signals}
    if len(signals) < 2 or len(forms) > 1 or not is_time(signals[0].time[0]):
        return []
    is_regular = len({len(signal.values) for signal in signals}) == 1
    return signals if is_regular or _are_named_as_signals(layout, signals) else []


def _are_named_as_signals(layout: FileLayout, signals: Sequence[Signal]) -> bool:
    """Return whether the times all have one name apart from a number, or each has a word of only its own values."""

    def words(indexes: Sequence[int]) -> set[str]:
        text = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", " ".join(layout.names[index] for index in indexes))
        return set(re.findall(r"[^\W\d_]+|\d+", text.lower()))

    names = [words(signal.time) for signal in signals]
    common = set.intersection(*names)
    if all(word.isdecimal() for name in names for word in name - common):
        return True
    return all((name - common) & words(signal.values) for name, signal in zip(names, signals, strict=True))


def signal_advice(layout: FileLayout, signals: Sequence[Signal]) -> str:
    """Return the options that import each signal with its own times."""
    commands = []
    for number, signal in enumerate(signals[:_ADVISED_SIGNALS_MAX], 1):
        renamed = {index: "" for other in signals if other != signal for index in (*other.time, *other.values)}
        for index in signal.values:
            if layout.names[index] in layout.names[:index]:  # it would replace the values of an earlier signal
                renamed[index] = f"{layout.names[index]}_{number}"
        arguments = (shlex.quote(f"{column_reference(layout, index)}={name}") for index, name in renamed.items())
        commands.append(" --rename ".join([time_option(layout, signal.time), *arguments]))
    rest = "; and so on" if len(signals) > len(commands) else ""
    return f"import the file once for each, with {'; then with '.join(commands)}{rest}"


def check_signal_times(
    layout: FileLayout, shapes: Sequence[CellShape], time: Sequence[int], stored: Collection[int], options: Options
) -> str:
    """Return a warning if `stored` columns may get the times of another signal, or "".

    Raise `DataFileError` if the headers say that they would, and no option chose the time.
    """
    signals = find_signals(layout, shapes)

    def has_other_times(signal: Signal) -> bool:
        # The survey drops a column of dates only if it repeats the time in the whole file.
        is_kept = any(index in stored and shapes[index] is not CellShape.NUMBER for index in signal.time)
        has_numbers = shapes[signal.time[0]] is CellShape.NUMBER
        return is_kept or (has_numbers and sample_cells(layout, signal.time[0]) != sample_cells(layout, time[0]))

    misplaced = [
        (index, signal) for signal in signals if has_other_times(signal) for index in signal.values if index in stored
    ]
    if not misplaced:
        return ""
    index, signal = misplaced[0]
    value, own_time = (column_reference(layout, column) for column in (index, signal.time[-1]))
    shares_time = decide(
        (True, False),
        option=[True] if options.time else (),
        stated=[False] if _are_named_as_signals(layout, signals) else (),
        usual=[True],
    )
    advice = signal_advice(layout, signals)
    if shares_time.reading:
        return f"column {value} is not stored at the times of column {own_time}; if each signal has its own, {advice}"
    raise DataFileError(f"each signal has its own time column: {advice}")
