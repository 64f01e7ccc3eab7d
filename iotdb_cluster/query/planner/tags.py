"""GROUP BY TAGS: aggregations over all series that have the same values of some tags."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
from msgspec import structs

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.query.devices.sets import selection_of_series
from iotdb_cluster.query.expressions.values import TEXT, invalid_query
from iotdb_cluster.query.operators.basic import Limit
from iotdb_cluster.query.operators.fill import fill_interleaved
from iotdb_cluster.query.operators.sorting import Sort, SortKey
from iotdb_cluster.query.plan import QueryContext, QueryPlan, header_of, in_memory_plan
from iotdb_cluster.query.planner.compiler import ExpressionCompiler, SeriesFinder
from iotdb_cluster.query.planner.levels import MergedSeries, compares_strings, is_reducible
from iotdb_cluster.query.planner.matching import DeviceMatch, SeriesByPattern
from iotdb_cluster.query.planner.parts import (
    END_TIME_KEY,
    PartLayout,
    ResultPart,
    common_columns,
    first_of_each_name,
    rows_of_parts,
)
from iotdb_cluster.query.planner.series import (
    compile_columns,
    descending_by_time,
    header_of_kinds,
    patterns_of,
    rows_needed,
    written_paths,
)
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import split_path
from iotdb_cluster.sql.ast.expressions import Call
from iotdb_cluster.sql.ast.queries import Query, SelectItem
from iotdb_cluster.sql.names import display_node

TAGGED_SERIES_MAX = 200_000  # tags belong to single series, so the planner holds an object for each
MERGED_SERIES_MIN = tunable(8, tests=(2,))  # fewer series are aggregated faster one by one
MISSING = "NULL"  # shown for a tag that a series does not have

type TagGroups = dict[tuple[str, ...], dict[str, list[SeriesInfo]]]
"""The series by the values of their tags, then by the path of the statement that matches them."""


def plan_by_tags(query: Query, context: QueryContext, series_by_pattern: SeriesByPattern) -> QueryPlan:
    """Plan a GROUP BY TAGS query over the matched series. Raises CallerError."""
    query = structs.replace(query, items=tuple(map(_lower_case_call, query.items)))
    if (count := sum(map(len, series_by_pattern.values()))) > TAGGED_SERIES_MAX:
        raise invalid_query(
            f"GROUP BY TAGS matches more than {TAGGED_SERIES_MAX} series: select fewer measurements, narrow the "
            "pattern, or use GROUP BY LEVEL"
        )
    groups: TagGroups = {
        _tag_values(item, query.tags): {} for series in series_by_pattern.values() for item in interruptible(series)
    }
    paths = written_paths(query)
    for path in paths:
        for item in interruptible(
            item for pattern in patterns_of(path, query.from_) for item in series_by_pattern[pattern]
        ):
            groups[_tag_values(item, query.tags)].setdefault(path, []).append(item)
    merged = None
    if count >= MERGED_SERIES_MIN and is_reducible(query):
        merged = _merge_series(query, paths, groups)
    unlimited = structs.replace(query, slimit=None, soffset=0)
    parts = []
    for labels, by_path in interruptible(groups.items()):
        find = _finder(by_path)
        compiler = ExpressionCompiler(find, merge=_merged_name, precision=context.precision, pushdown=True)
        part_columns = compile_columns(unlimited, compiler)
        if part_columns:
            parts.append(ResultPart(labels, tuple(part_columns), compiler, find))
    columns = first_of_each_name(common_columns(query, parts))
    if not columns:
        return in_memory_plan(header_of([], query.operation), None)
    if clashes := [name for _, name in columns if name in query.tags]:
        raise invalid_query(f"Output column is duplicated with the tag key: {clashes[0]}")
    named = [*((tag, TEXT) for tag in query.tags), *((name, kind) for (_, name), kind in columns.items())]
    positions = list(range(len(named)))
    if END_TIME_KEY in columns:  # __endTime is shown before the tags
        positions.insert(0, positions.pop(len(query.tags)))
    header = header_of_kinds(
        [named[position] for position in positions],
        query.operation,
        ignore_time=query.grouping is None,
        positions=tuple(positions),
    )
    layout = PartLayout(len(query.tags), tuple(columns), tuple(kind.type for kind in columns.values()))
    if merged is not None:
        context = replace(context, state_reader=merged.states)
    source = rows_of_parts(query, context, parts, layout)
    if query.grouping is not None:
        source = Sort(source, [SortKey(None, descending_by_time(query))], rows_needed(query))
    kinds = [*(TEXT for _ in query.tags), *columns.values()]
    source = fill_interleaved(source, query.fill, kinds, labels=len(query.tags))
    return QueryPlan(header, Limit(source, query.limit, query.offset))


def _lower_case_call(item: SelectItem) -> SelectItem:
    """Lower-case the function name of a select item, as GROUP BY TAGS does in its column names."""
    call = item.expression
    if not isinstance(call, Call):
        return item
    return structs.replace(item, expression=structs.replace(call, name=call.name.lower()))


def _merged_name(series: SeriesInfo, written: str) -> str:
    """Return the name under which series are merged: the path as written, or the measurement for a wildcard."""
    return display_node(series.measurement) if "*" in split_path(written)[-1] else written


def _tag_values(series: SeriesInfo, tags: tuple[str, ...]) -> tuple[str, ...]:
    series_tags = dict(series.tags)
    return tuple(series_tags.get(tag, MISSING) for tag in tags)


def _finder(by_path: dict[str, list[SeriesInfo]]) -> SeriesFinder:
    return lambda path: [(series, series.path) for series in by_path.get(path, ())]


def _merge_series(query: Query, paths: list[str], groups: TagGroups) -> MergedSeries | None:
    """Replace the series in `groups` with merged series, unless data groups cannot reduce them."""
    matches = [
        (labels, path_index, series)
        for path_index, path in enumerate(paths)
        for labels, by_path in groups.items()
        for series in by_path.get(path, ())
    ]
    selection = selection_of_series((path_index, series) for _, path_index, series in matches)
    if compares_strings(query, DeviceMatch(paths, selection)):
        return None
    if len(query.from_) > 1:  # of points with the same time, first and last values follow the order of FROM
        positions = {device: position for position, device in enumerate(selection.devices)}
        selection = selection.take(np.array(list(dict.fromkeys(positions[series.device] for _, _, series in matches))))
    group_of = np.zeros(len(selection), np.int64)
    merged, numbers = MergedSeries(query, selection, group_of), {}
    replaced: dict[tuple[tuple[str, ...], int], dict[int, None]] = {}
    for labels, path_index, series in interruptible(matches):
        key = labels, path_index, series.measurement, series.declared_type
        numbers[path_index, series.path] = merged.number(key, series)
        replaced.setdefault((labels, path_index), {})[numbers[path_index, series.path]] = None
    for (labels, path_index), merged_numbers in replaced.items():
        groups[labels][paths[path_index]] = [merged.series[index] for index in merged_numbers]
    for set_number, positions_of_set in selection.by_set():
        measurement_set = selection.sets[set_number]
        columns = [(path_index, position) for path_index, matched in measurement_set.matches for position in matched]
        names = [(path_index, measurement_set.measurements[position].name) for path_index, position in columns]
        distinct: dict[tuple[int, ...], int] = {}  # devices whose series go to the same merged ones are a group
        for position in interruptible(positions_of_set.tolist()):
            targets = tuple(numbers[path_index, f"{selection.devices[position]}.{name}"] for path_index, name in names)
            group_of[position] = distinct.setdefault(targets, len(distinct))
        for (path_index, position), targets in zip(columns, zip(*distinct, strict=True), strict=True):
            merged.add(set_number, path_index, position, targets)
    return merged
