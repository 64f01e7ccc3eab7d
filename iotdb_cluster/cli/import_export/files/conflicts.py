"""Explains why two values have the same series and time, and how to keep both."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.describe import time_text
from iotdb_cluster.cli.import_export.files.overwrites import Conflict, Location
from iotdb_cluster.cli.import_export.files.plan import Plan
from iotdb_cluster.cli.import_export.files.records import Cells, unmarked
from iotdb_cluster.cli.import_export.files.tags import is_value_name, tag_texts
from iotdb_cluster.sql.names import shown_path

CANDIDATES_MAX = 12  # columns that are tried as tags, alone and in pairs


def explain(conflict: Conflict, count: int) -> str:
    """Return one line that names an example, its cause and the options."""
    first, second = conflict.first, conflict.second
    (cells, line), (other_cells, other_line) = _read(first), _read(second)
    plan, precision = first.plan, first.plan.clock.rule.precision
    if second.plan is plan:
        where = f"{plan.source.title}, lines {line} and {other_line},"
        times = [
            unmarked(plan.clock.columns.texts(part))[at.row].as_py()
            for part, at in ((cells, first), (other_cells, second))
        ]
        cause = _cause(plan, [cells] if first.part == second.part else [cells, other_cells], times)
    else:
        where = f"{plan.source.title}, line {line}, and {second.plan.source.title}, line {other_line},"
        cause = "import the files with different values of --device"
    return (
        f"{count:,} {'value' if count == 1 else 'values'} would be overwritten, so nothing was written: "
        f"{where} give {shown_path(conflict.series)} "
        f"different values at the same time, {time_text(conflict.time, precision)}; "
        f"{cause}, or use --last-wins to keep only the last value"
    )


def _read(location: Location) -> tuple[Cells, int]:
    part = next(part for part in location.plan.parts() if part.line == location.part)
    cells = part.cells(location.plan.layout.width)
    return cells, part.record(cells.record_of(location.row))[0]


def _cause(plan: Plan, parts: Sequence[Cells], times: Sequence[str]) -> str:
    if times[0] != times[1]:
        precision = plan.clock.rule.precision
        is_close = times[0].partition(".")[0] == times[1].partition(".")[0] or all(map(str.isdigit, times))
        if precision != "ns" and is_close:
            return (
                f"{times[0]} and {times[1]} differ by less than the server's precision ({precision}): "
                "use a cluster with a finer timestamp_precision"
            )
        return f"{times[0]} and {times[1]} are the same instant at this precision ({precision}): check --zone"
    places = _distinguishing(plan, parts)
    if not places:
        return "no column distinguishes the rows: correct the times"
    names = [plan.layout.names[place] for place in places]
    advice = " ".join(f"--device-column '{plan.layout.names[place]}'" for place in (*plan.tags.devices, *places))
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
