"""Finds the columns that make up the time."""

from __future__ import annotations

import re
from collections.abc import Sequence

from iotdb_cluster.cli.import_export.files.clock_columns import TimeChoice, choose_timestamp, with_clock
from iotdb_cluster.cli.import_export.files.column_roles import (
    CellShape,
    has_full_times,
    is_export_header,
    is_unix_time,
    resolve_column,
    sample_cells,
    time_option,
)
from iotdb_cluster.cli.import_export.files.headers import (
    allows_numeric_times,
    date_parts,
    declared_categories,
    is_complete_date,
    is_date_header,
    is_time_header,
    parse_header,
    time_rank,
)
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.signal_times import are_stated_signals, find_signals, signal_advice
from iotdb_cluster.tables.catalog import Category

_ADVISED_TIMES_MAX = 3


def find_time_columns(layout: FileLayout, shapes: Sequence[CellShape], options: Options) -> TimeChoice:
    """Return the columns that make up the time, in order. A column's name counts for more than its values."""
    if options.time:
        return TimeChoice(tuple(resolve_column(text, layout.names, "--time") for text in options.time))
    if is_export_header(layout.names):
        return TimeChoice((0,))
    for index, category in declared_categories(layout.names).items():
        if category is Category.TIME:
            return TimeChoice((index,))

    names = [parse_header(name).text for name in layout.names]
    ranks = {index: rank for index, name in enumerate(names) if (rank := time_rank(name)) is not None}
    ranked = sorted(ranks, key=ranks.__getitem__)
    complete = [
        index
        for index in ranked
        if shapes[index] is CellShape.DATETIME
        or (allows_numeric_times(names[index]) and is_unix_time(layout, shapes, index))
    ]
    named_date = _date_and_clock(
        layout, shapes, [index for index in ranked if shapes[index] is CellShape.DATE], options
    )
    date = named_date.indexes
    if complete and (is_time_header(names[complete[0]]) or len(date) < 2):
        return TimeChoice((choose_timestamp(layout, complete, options),))
    if len(date) > 1 or (date and is_time_header(names[date[0]])):
        return named_date

    guessed, question = _guess_time_columns(layout, shapes, named_date, options)
    named_time = next((index for index in ranked if is_time_header(names[index]) and sample_cells(layout, index)), None)
    if named_time is not None and named_time not in guessed and shapes[named_time] is not CellShape.TIME_OF_DAY:
        if guessed and not date and not (len(guessed) > 2 and shapes[named_time] is CellShape.OTHER):
            raise DataFileError(
                f"both {names[named_time]} and {names[guessed[0]] or f'column {guessed[0] + 1}'} may be the time of "
                f"the row: use {time_option(layout, [named_time])} or {time_option(layout, guessed)}"
            )
        return TimeChoice(guessed or (named_time,), question)

    numbers = [index for index in ranked if shapes[index] is CellShape.NUMBER and allows_numeric_times(names[index])]
    unreadable = [
        index
        for index in ranked
        if allows_numeric_times(names[index]) and re.search(r"\d", "".join(sample_cells(layout, index)))
    ]
    indexes = guessed or tuple(numbers[:1]) or tuple(date_parts(names)) or tuple(unreadable[:1])
    if not indexes:
        advice = "use --time NAME, or for a list without times, --reference with a new --table"
        raise DataFileError(f"no time column was found among {', '.join(names)}: {advice}")
    return TimeChoice(indexes, question)


def _guess_time_columns(
    layout: FileLayout, shapes: Sequence[CellShape], named_date: TimeChoice, options: Options
) -> TimeChoice:
    """Guess the time columns of a table that has none with a well-known name."""
    names = layout.names
    full = [index for index in range(layout.width) if has_full_times(layout, shapes, index)]
    if len(full) > 1:
        devices = [resolve_column(text, names, options.tag_option) for text in options.device_columns]
        signals = find_signals(layout, shapes, devices)
        choices = " or ".join(time_option(layout, [index]) for index in full[:_ADVISED_TIMES_MAX])
        advice = f"select the time column, such as {choices}"
        if signals:
            advice += f"; or if each signal has its own, {signal_advice(layout, signals)}"
        if are_stated_signals(layout, shapes, signals):
            advice = f"each signal has its own time column, so {signal_advice(layout, signals)}"
        raise DataFileError(f"{', '.join(names[index] for index in full)} all contain times: {advice}")
    if full:
        return TimeChoice(tuple(full))
    if named_date.indexes:
        return named_date

    parts = TimeChoice(tuple(date_parts(names)))
    if is_complete_date([names[index] for index in parts.indexes]):
        parts = with_clock(layout, shapes, parts.indexes, options)
    dates = [index for index, shape in enumerate(shapes) if shape is CellShape.DATE]
    if len(parts.indexes) > 2 or (len(parts.indexes) == 2 and not dates):
        return parts
    return _date_and_clock(layout, shapes, dates, options)


def _date_and_clock(
    layout: FileLayout, shapes: Sequence[CellShape], dates: Sequence[int], options: Options
) -> TimeChoice:
    """Return the best named of these date columns, and the column with its time of day if there is one."""
    if not dates:
        return TimeChoice(())
    date = next((index for index in dates if is_date_header(layout.names[index])), dates[0])
    date = next((index for index in dates if is_time_header(layout.names[index])), date)
    return with_clock(layout, shapes, (date,), options)
