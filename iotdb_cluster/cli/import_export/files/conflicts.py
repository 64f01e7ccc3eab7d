"""Explains why two values have the same series and time, and how to keep both."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.batch import destination_name, tag_indexes
from iotdb_cluster.cli.import_export.files.describe import time_text
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.overwrites import Conflict, Location
from iotdb_cluster.cli.import_export.files.plan import Plan
from iotdb_cluster.cli.import_export.files.planned_input import Cell, Scan
from iotdb_cluster.cli.import_export.files.records import Cells, unmarked
from iotdb_cluster.cli.import_export.files.tags import is_value_name, tag_texts

CANDIDATES_MAX = 12  # columns that are tried as tags, alone and in pairs


def explain(conflict: Conflict, count: int, options: Options) -> str:
    """Return the error message for conflicting values: an example, its likely cause and the options that help."""
    first = _read(conflict.first)
    is_same_batch = conflict.first[:2] == conflict.second[:2]
    second = first._replace(row=conflict.second.row) if is_same_batch else _read(conflict.second)
    line, other_line = (cell.batch.refusal(cell.row, "").line for cell in (first, second))
    where = f"{first.input.title}, line {line}, and {second.input.title}, line {other_line},"
    if second.input is first.input:
        where = f"{first.input.title}, lines {line} and {other_line},"
        cause = first.input.conflict_cause(first, second)
    elif second.input.source.path == first.input.source.path:
        cause = "use --sheet-tag NAME to keep the sheets apart, --sheet to import only one"
    else:
        cause = "use --file-tag NAME to keep the files apart"
        if options.database is None:
            cause += ", import them with different values of --device"
    return (
        f"{count:,} {'value' if count == 1 else 'values'} would be overwritten, so nothing was written: "
        f"{where} give {_series_name(first, conflict.first.target)} "
        f"different values at the same time, {time_text(conflict.time, options.precision)}; "
        f"{cause}, or use --last-wins to keep only the last value"
    )


def _read(location: Location) -> Cell:
    return Cell(location.input, next(location.input.batches(Scan(start=location.position))), location.row)


def _series_name(cell: Cell, target: int) -> str:
    pairs = zip(cell.batch.tablets, cell.batch.origins, strict=True)
    tablet, origin = next(pair for pair in pairs if target in pair[1].targets and cell.row in pair[1].rows)
    row = np.flatnonzero(origin.rows == cell.row)
    tags = [
        f"{tablet.shape.measurements[index]}={value.decode(errors='replace')!r}"
        for index in tag_indexes(tablet)
        if (value := tablet.columns[index][row].tolist()[0]) is not None
    ]
    return destination_name(tablet, origin.targets.index(target)) + (f" ({', '.join(tags)})" if tags else "")


def likely_cause(plan: Plan, first: tuple[Cells, int], second: tuple[Cells, int]) -> str:
    """Return why two rows of one file, each given with the cells of its part, have the same series and time."""
    times = [unmarked(plan.clock.columns.texts(cells))[row].as_py() for cells, row in (first, second)]
    if times[0] != times[1]:
        precision = plan.clock.rule.precision
        is_close = times[0].partition(".")[0] == times[1].partition(".")[0] or all(map(str.isdigit, times))
        if precision != "ns" and is_close:
            return (
                f"{times[0]} and {times[1]} differ by less than the server's precision ({precision}): "
                "use a cluster with a finer timestamp_precision"
            )
        return f"{times[0]} and {times[1]} are the same instant at this precision ({precision}): check --zone"
    places = _distinguishing(plan, [first[0]] if first[0] is second[0] else [first[0], second[0]])
    if not places:
        return "no column distinguishes the rows: correct the times"
    names = [plan.layout.names[place] for place in places]
    option = "--device-column" if plan.into is None else "--tag"
    advice = " ".join(f"{option} '{plan.layout.names[place]}'" for place in (*plan.tags.devices, *places))
    return f"{' and '.join(names)} {'tell' if len(names) > 1 else 'tells'} the rows apart: use {advice}"


def _distinguishing(plan: Plan, parts: Sequence[Cells]) -> tuple[int, ...]:
    """Return the fewest value columns that, as tags, make all different rows of these parts unique."""
    columns = {
        place: pa.concat_arrays([tag_texts(cells.columns[place]) for cells in parts])
        for place in range(plan.layout.width)
    }
    key = [columns[place] for place in (*plan.clock.columns.all_places, *plan.tags.places)]
    different_rows = _count_distinct([*key, *(columns[target.place] for target in plan.targets)])

    def is_words(place: int) -> bool:
        return bool(pc.any(pc.match_substring_regex(columns[place], r"\pL")).as_py())

    candidates = [
        target.place
        for target in plan.targets
        if target.header
        and not is_value_name(target.header, state=True)
        and not pc.any(pc.match_substring_regex(columns[target.place], r"^$|^-?\d*[.,]\d+$")).as_py()
    ]
    candidates.sort(key=lambda place: (not is_words(place), pc.count_distinct(columns[place]).as_py()))
    for places in sorted(
        (places for size in (1, 2) for places in combinations(candidates[:CANDIDATES_MAX], size)),
        key=lambda places: not all(map(is_words, places)),
    ):
        tags = [columns[place] for place in places]
        # A column of many different integers is a reading, even if it happens to make the rows unique.
        is_plausible = all(map(is_words, places)) or _count_distinct(tags) <= max(100, len(tags[0]) // 2)
        if len(places) < len(plan.targets) and is_plausible and _count_distinct([*key, *tags]) == different_rows:
            return tuple(sorted(places))
    return ()


def _count_distinct(columns: Sequence[Any]) -> int:
    codes = np.zeros(len(columns[0]), np.int64)
    for column in columns:
        encoded = pc.dictionary_encode(column)
        codes = np.unique(codes * len(encoded.dictionary) + np.asarray(encoded.indices), return_inverse=True)[1]
    return int(codes.max(initial=-1)) + 1
