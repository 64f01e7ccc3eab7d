"""GROUP BY TAGS: aggregations over all series that have the same values of some tags."""

from __future__ import annotations

from dataclasses import replace
from typing import TypeAlias

import numpy as np
from msgspec import structs

from iotdb_cluster.query.device_sets import fleet_of_series
from iotdb_cluster.query.expressions.compiler import Compiler, Find
from iotdb_cluster.query.expressions.values import TEXT, refuse
from iotdb_cluster.query.operators.basic import Limit
from iotdb_cluster.query.operators.fill import filled
from iotdb_cluster.query.operators.sorting import Sort, SortKey
from iotdb_cluster.query.plan import Plan, QueryContext, header_of, in_memory
from iotdb_cluster.query.planner.levels import MergedSeries, compares_strings, is_reducible
from iotdb_cluster.query.planner.matching import Matched, SeriesByPattern
from iotdb_cluster.query.planner.parts import ENDS, Layout, Part, common_columns, held_columns, rows_of_parts
from iotdb_cluster.query.planner.series import (
    columns_of,
    descending_by_time,
    header_of_kinds,
    patterns_of,
    rows_wanted,
    written_paths,
)
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import split_path
from iotdb_cluster.sql.ast.expressions import Call
from iotdb_cluster.sql.ast.queries import Item, Query
from iotdb_cluster.sql.names import shown_node

TAGGED_SERIES_MAX = 200_000  # tags belong to single series, so the planner holds an object for each
MERGED_SERIES_MIN = 8  # fewer series are aggregated faster one by one
MISSING = "NULL"  # shown for a tag that a series does not have

Groups: TypeAlias = dict[tuple[str, ...], dict[str, list[SeriesInfo]]]
"""The series by the values of their tags, then by the path of the statement that matches them."""


def plan_by_tags(query: Query, context: QueryContext, known: SeriesByPattern) -> Plan:
    """Plan a GROUP BY TAGS query over the matched series. Raises CallerError."""
    query = structs.replace(query, items=tuple(map(_in_lower_case, query.items)))
    if (count := sum(map(len, known.values()))) > TAGGED_SERIES_MAX:
        raise refuse(
            f"GROUP BY TAGS matches more than {TAGGED_SERIES_MAX} series: select fewer measurements, narrow the "
            "pattern, or use GROUP BY LEVEL"
        )
    groups: Groups = {_labels(one, query.tags): {} for series in known.values() for one in interruptible(series)}
    paths = written_paths(query)
    for path in paths:
        for one in interruptible(one for pattern in patterns_of(path, query.from_) for one in known[pattern]):
            groups[_labels(one, query.tags)].setdefault(path, []).append(one)
    merged = None
    if count >= MERGED_SERIES_MIN and is_reducible(query):
        merged = _merge_series(query, paths, groups)
    unlimited = structs.replace(query, slimit=None, soffset=0)
    parts = []
    for labels, by_path in interruptible(groups.items()):
        find = _finder(by_path)
        compiler = Compiler(find, merge=_merge, precision=context.precision, pushes=context.pushes_expressions)
        own = columns_of(unlimited, compiler)
        if own:
            parts.append(Part(labels, tuple(own), compiler, find))
    columns = held_columns(common_columns(query, parts))
    if not columns:
        return in_memory(header_of([], query.operation), None)
    if clashes := [name for _, name in columns if name in query.tags]:
        raise refuse(f"Output column is duplicated with the tag key: {clashes[0]}")
    named = [*((tag, TEXT) for tag in query.tags), *((name, kind) for (_, name), kind in columns.items())]
    places = list(range(len(named)))
    if ENDS in columns:  # __endTime is shown before the tags
        places.insert(0, places.pop(len(query.tags)))
    header = header_of_kinds(
        [named[at] for at in places], query.operation, ignore_time=query.grouping is None, places=tuple(places)
    )
    layout = Layout(len(query.tags), tuple(columns), tuple(kind.type for kind in columns.values()))
    if merged is not None:
        context = replace(context, state_reader=merged.states)
    source = rows_of_parts(query, context, parts, layout)
    if query.grouping is not None:
        source = Sort(source, [SortKey(None, descending_by_time(query))], rows_wanted(query))
    kinds = [*(TEXT for _ in query.tags), *columns.values()]
    source = filled(source, query.fill, kinds)
    return Plan(header, Limit(source, query.limit, query.offset))


def _in_lower_case(item: Item) -> Item:
    """Lower-case the function name of a select item, as GROUP BY TAGS does in its column names."""
    call = item.expression
    if not isinstance(call, Call):
        return item
    return structs.replace(item, expression=structs.replace(call, name=call.name.lower()))


def _merge(series: SeriesInfo, written: str) -> str:
    """Return the name under which series are merged: the path as written, or the measurement for a wildcard."""
    return shown_node(series.measurement) if "*" in split_path(written)[-1] else written


def _labels(series: SeriesInfo, tags: tuple[str, ...]) -> tuple[str, ...]:
    own = dict(series.tags)
    return tuple(own.get(tag, MISSING) for tag in tags)


def _finder(by_path: dict[str, list[SeriesInfo]]) -> Find:
    return lambda path: [(series, series.path) for series in by_path.get(path, ())]


def _merge_series(query: Query, paths: list[str], groups: Groups) -> MergedSeries | None:
    """Replace the series in `groups` with merged series, unless data groups cannot reduce them."""
    matches = [
        (labels, number, series)
        for number, path in enumerate(paths)
        for labels, by_path in groups.items()
        for series in by_path.get(path, ())
    ]
    fleet = fleet_of_series((number, series) for _, number, series in matches)
    if compares_strings(query, Matched(paths, fleet)):
        return None
    if len(query.from_) > 1:  # of points with the same time, first and last values follow the order of FROM
        positions = {device: position for position, device in enumerate(fleet.devices)}
        fleet = fleet.take(np.array(list(dict.fromkeys(positions[series.device] for _, _, series in matches))))
    group_of = np.zeros(len(fleet), np.int64)
    merged, numbers = MergedSeries(query, fleet, group_of), {}
    replaced: dict[tuple[tuple[str, ...], int], dict[int, None]] = {}
    for labels, number, series in interruptible(matches):
        key = labels, number, series.measurement, series.declared_type
        numbers[number, series.path] = merged.number(key, series)
        replaced.setdefault((labels, number), {})[numbers[number, series.path]] = None
    for (labels, number), own in replaced.items():
        groups[labels][paths[number]] = [merged.series[index] for index in own]
    for set_number, positions_of_set in fleet.by_set():
        members = fleet.sets[set_number]
        columns = [(number, position) for number, matched in members.matches for position in matched]
        names = [(number, members.measurements[position].name) for number, position in columns]
        distinct: dict[tuple[int, ...], int] = {}  # devices whose series go to the same merged ones are a group
        for position in interruptible(positions_of_set.tolist()):
            targets = tuple(numbers[number, f"{fleet.devices[position]}.{name}"] for number, name in names)
            group_of[position] = distinct.setdefault(targets, len(distinct))
        for (number, position), targets in zip(columns, zip(*distinct, strict=True), strict=True):
            merged.add(set_number, number, position, targets)
    return merged
