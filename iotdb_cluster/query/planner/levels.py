"""GROUP BY LEVEL and TAGS over any number of series.

The planner sees one *merged series* in place of all series of one type that go into one column. Its requests for the
states of merged series are translated into requests for devices, which the data groups reduce.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.time_ranges import ALL_TIME
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.devices.sets import DeviceSelection
from iotdb_cluster.query.functions.registry import AGGREGATES
from iotdb_cluster.query.plan import QueryContext, QueryPlan
from iotdb_cluster.query.planner.compiler import EXPANSIONS_MAX, NamedSeries, is_aggregate, too_many_expansions
from iotdb_cluster.query.planner.matching import DeviceMatch, sort_by_from_prefix
from iotdb_cluster.query.planner.merged_states import MergeMember, StateMerger
from iotdb_cluster.query.planner.plain_select import END_TIME
from iotdb_cluster.query.planner.select_list import counts_all
from iotdb_cluster.query.planner.series import expressions_of, patterns_of, plan_series
from iotdb_cluster.query.requests import Needs, SeriesInfo, Steps
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import split_path
from iotdb_cluster.sql.ast.expressions import Call, Expression, Path, children_of, paths_of
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import GroupByTime
from iotdb_cluster.sql.intervals import time_intervals_of
from iotdb_cluster.storage.statistics.states import Partials, dense, run_starts, state_kind, take

NAMES_AT_ONCE = tunable(16_384, tests=(3,))  # devices that one call of a C function processes
_NAME_BYTES = bytes(code for code in range(256) if code not in b".\n")


def aggregate_calls(query: Query) -> list[Call]:
    def calls_in(node: Expression) -> Iterator[Call]:
        if isinstance(node, Call) and is_aggregate(node):
            yield node
        else:
            for child in children_of(node):
                yield from calls_in(child)

    return [call for node in expressions_of(query) for call in calls_in(node)]


def is_reducible(query: Query) -> bool:
    """Return whether data groups can compute all aggregations, unless they compare strings."""
    if not (query.grouping is None or isinstance(query.grouping, GroupByTime)):
        return False
    return time_intervals_of(query.where)[1] and all(
        AGGREGATES[call.name.upper()].is_partial and len(call.arguments) == 1 and isinstance(call.arguments[0], Path)
        for call in aggregate_calls(query)
    )


def compares_strings(query: Query, matched: DeviceMatch) -> bool:
    """Return whether MIN_VALUE or MAX_VALUE is applied to a string series, which requires reading its rows."""
    compared = [call.arguments[0] for call in aggregate_calls(query) if AGGREGATES[call.name.upper()].fold]
    groups = {number for number, path in enumerate(matched.paths) if Path(path) in compared}
    return any(
        measurement_set.measurements[position].type is DataType.TEXT
        for measurement_set in matched.selection.sets
        for group, positions in measurement_set.matches
        if group in groups
        for position in positions
    )


def counts_twice(query: Query, context: QueryContext, matched: DeviceMatch) -> bool:
    """Return whether two items that may be merged into one column match the same series."""
    groups: dict[tuple[str, bool], set[int]] = {}
    by_series = context.dialect.query.selects_series
    unnamed = structs.replace(query, items=tuple(item for item in query.items if not item.alias), having=None, order=())
    for call in aggregate_calls(query if by_series else unnamed):
        for path in set(paths_of(call)) - {END_TIME}:
            has_starred_name = not by_series and _merges_measurements(query, context, path)
            groups.setdefault((call.name, has_starred_name), set()).add(matched.paths.index(path))
    for merged in (merged for merged in groups.values() if len(merged) > 1):
        for measurement_set in interruptible(matched.selection.sets):
            positions = [
                position
                for group, group_positions in measurement_set.matches
                if group in merged
                for position in group_positions
            ]
            if len(set(positions)) < len(positions):
                return True
    return False


class MergedSeries:
    """The synthetic series of a GROUP BY LEVEL or TAGS query, each of which aggregates many stored series.

    They are numbered, and each has its number in its `database_id` field.
    """

    def __init__(self, query: Query, selection: DeviceSelection, groups: Int64Array) -> None:
        """Start without merged series. `groups` has each device's group number within its measurement set."""
        with_times = any(AGGREGATES[call.name.upper()].needs_times for call in aggregate_calls(query))
        self._merger = StateMerger(selection, groups, {}, with_times)
        self._numbers: dict[object, int] = {}
        self._members: list[tuple[int, int, int, Int64Array]] = []  # set, path, measurement, merged series by group
        self._members_of: list[list[int]] = []  # by merged series
        self.series: list[SeriesInfo] = []

    def __contains__(self, key: object) -> bool:
        return key in self._numbers

    def number(self, key: object, example: SeriesInfo | None) -> int:
        """Return the number of the merged series for `key`, creating it with the name and type of `example` if new."""
        if example is not None and key not in self._numbers:
            self._numbers[key] = len(self.series)
            self.series.append(structs.replace(example, database_id=len(self.series)))
            self._members_of.append([])
        return self._numbers[key]

    def add(self, set_number: int, path: int, position: int, numbers: Sequence[int]) -> None:
        """Add one matched measurement of a set to merged series: the devices of group g go into `numbers[g]`."""
        for number in numbers:
            self._members_of[number].append(len(self._members))
        self._members.append((set_number, path, position, np.array(numbers, np.int64)))

    def states(
        self, requested: Sequence[SeriesInfo], requested_needs: Sequence[Needs], starts: Int64Array, ends: Int64Array
    ) -> Steps[list[Partials]]:
        """Request the aggregation states of merged series over the given windows. This is a `StateReader`."""
        numbers, windows = [series.database_id for series in requested], len(starts)
        targets = np.full(len(self.series), -1)
        targets[numbers] = np.arange(len(numbers))
        needs: dict[int, Needs] = {}  # the series of one path have the same needs, so that their states can be merged
        for number, need in zip(numbers, requested_needs, strict=True):
            path = self._members[self._members_of[number][0]][1]
            needs[path] = needs.get(path, need) | need
        members: dict[int, list[MergeMember]] = {}
        for index in sorted({index for number in numbers for index in self._members_of[number]}):
            set_number, path, position, merged = self._members[index]
            members.setdefault(set_number, []).append(MergeMember(position, needs[path], targets[merged]))
        response = yield from replace(self._merger, members=members).states(starts, ends, ALL_TIME)
        results, by_kind = [], {}
        for target, series in enumerate(interruptible(requested)):
            kind = state_kind(series.type, needs[self._members[self._members_of[series.database_id][0]][1]])
            if kind not in by_kind:
                by_kind[kind] = dense(response.get(kind), kind, 0, len(numbers) * windows)
            results.append(take(by_kind[kind], slice(target * windows, (target + 1) * windows)))
        return results


def plan_by_level(query: Query, context: QueryContext, matched: DeviceMatch) -> QueryPlan:
    """Plan a GROUP BY LEVEL whose aggregations the data groups can compute. Raises CallerError."""
    selection = sort_by_from_prefix(matched.selection)  # the order of columns, and of the series within one
    labels = level_labels(selection, query.levels)
    groups = np.zeros(len(selection), np.int64)
    merged = MergedSeries(query, selection, groups)
    ranked: list[dict[int, tuple[int, str]]] = [{} for _ in matched.paths]  # by path: merged series -> its sort key
    for set_number, positions in interruptible(selection.by_set()):
        measurement_set, firsts = selection.sets[set_number], positions[:1]
        if (labels[positions] != labels[firsts]).any():
            _, index, groups[positions] = np.unique(labels[positions], return_index=True, return_inverse=True)
            firsts = positions[index]
        examples = [(int(labels[first]), int(selection.origins[first]), selection.devices[first]) for first in firsts]
        for path, matches in measurement_set.matches:
            any_name = _merges_measurements(query, context, matched.paths[path])
            for position in interruptible(matches):
                measurement, numbers = measurement_set.measurements[position], []
                for label, origin, device in examples:
                    key = path, label, "" if any_name else measurement.name, measurement.declared_type
                    number = merged.number(key, None if key in merged else measurement_set.series(device, position))
                    rank = origin, f"{device}.{measurement.name}"
                    ranked[path][number] = min(rank, ranked[path].get(number, rank))
                    numbers.append(number)
                    if len(ranked[path]) > EXPANSIONS_MAX:
                        raise too_many_expansions()
                merged.add(set_number, path, position, numbers)
    by_path: dict[str, Sequence[NamedSeries]] = {END_TIME: []}  # written like a path, but matches no series
    by_path |= {
        path: [(merged.series[number], "") for number in sorted(ranks, key=ranks.__getitem__)]
        for path, ranks in zip(matched.paths, ranked, strict=True)
    }

    def find_under_each(path: str) -> Sequence[NamedSeries]:
        return by_path[path] if selection.matched.issuperset(patterns_of(path, query.from_)) else []

    context = replace(context, state_reader=merged.states)
    return plan_series(query, context, {}, by_path.__getitem__, find_under_each)


def _merges_measurements(query: Query, context: QueryContext, path: str) -> bool:
    """Return whether GROUP BY LEVEL merges the series of a select path even if their measurement names differ."""
    if context.dialect.query.selects_series:
        return all(counts_all(item) for item in query.items if path in paths_of(item.expression))
    return split_path(path)[-1] in ("*", "**")


def level_labels(selection: DeviceSelection, levels: Sequence[int]) -> Int64Array:
    """Return numbers that are equal for devices with the same depth and the same nodes at these levels."""
    numbers: dict[object, int] = {}
    labels = [np.zeros(0, np.int64)]
    databases = {measurement_set.database for measurement_set in selection.sets}
    shared_levels = len(split_path(databases.pop())) if len(databases) == 1 else 1  # levels that all devices share
    varying = sorted({level for level in levels if level >= shared_levels})
    for first in interruptible(range(0, len(selection), NAMES_AT_ONCE)):
        devices = selection.devices[first : first + NAMES_AT_ONCE]
        text = "\n".join(devices) + "\n"
        keys: Sequence[object]
        lengths: list[int] | int = 1  # of the runs of devices that share each key
        if '"' in text:
            keys = [(len(nodes), *_nodes_at(nodes, varying)) for nodes in map(split_path, devices)]
        else:
            keys, lengths = _key_runs(text, varying)
        for key in dict.fromkeys(keys):
            numbers.setdefault(key, len(numbers))
        labels.append(np.fromiter(map(numbers.__getitem__, keys), np.int64, len(keys)).repeat(lengths))
    return np.concatenate(labels)


def _key_runs(text: str, levels: Sequence[int]) -> tuple[Sequence[object], list[int] | int]:
    """Return the depth and the nodes at ascending `levels` for runs of unquoted paths in lines, and their lengths."""
    separators = np.frombuffer(text.encode().translate(None, _NAME_BYTES), np.uint8)
    depths = np.diff(np.flatnonzero(separators == ord("\n")), prepend=-1)
    starts = run_starts(depths)
    if not levels:
        return list(zip(depths[starts].tolist())), np.diff(starts, append=len(depths)).tolist()
    lengths: list[int] | int = 1
    if len(starts) == 1 and levels[-1] + 1 < depths[0]:  # neighbors usually share their ancestors
        runs = re.findall(rf"(((?:[^.]*+\.){{{levels[-1] + 1}}}).*+\n(?>\2.*+\n)*+)", text)
        lengths = [lines.count("\n") for lines, _ in runs]
        text = "\n".join([ancestor for _, ancestor in runs]) + "\n"
        depths = depths[: len(runs)]
    return list(zip(depths.tolist(), *(_nodes_of_lines(text, level, depths) for level in levels), strict=True)), lengths


def _nodes_at(nodes: Sequence[str], levels: Sequence[int]) -> list[str]:
    return [nodes[level] if level < len(nodes) else "" for level in levels]


def _nodes_of_lines(text: str, level: int, depths: Int64Array) -> list[str]:
    """Return the node at `level` of each unquoted path in `text` (one per line), or "" if the path is too short."""
    if level >= depths.max():
        return [""] * len(depths)
    return re.findall(rf"(?:(?:[^.\n]*+\.){{{level}}}([^.\n]*+))?[^\n]*+\n", text)
