"""SELECT LAST: the newest point of each series, as text."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cache

import numpy as np
from msgspec import structs

from iotdb_cluster.common.limits import INT64_MAX, MATCHED_SERIES_CACHED_MAX
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.expressions.values import invalid_query
from iotdb_cluster.query.operators.basic import Chained, Operator
from iotdb_cluster.query.operators.sorting import Sort, SortKey
from iotdb_cluster.query.operators.sources import InIntervals
from iotdb_cluster.query.plan import PlanHeader, QueryContext, QueryPlan, header_of
from iotdb_cluster.query.planner.last_rows import LastRows, ListedSeries, SelectionSeries, can_read_items_together
from iotdb_cluster.query.planner.matching import DeviceMatch, SeriesByPattern, interleaves, sort_by_from_prefix
from iotdb_cluster.query.planner.plain_select import plain_select_of
from iotdb_cluster.query.planner.select_list import apply_slimit, listed_series
from iotdb_cluster.query.planner.series import apply_limit, rows_needed, series_finder
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import split_path
from iotdb_cluster.sql.ast.expressions import Path, TimeOperand
from iotdb_cluster.sql.ast.queries import OrderKey, Query
from iotdb_cluster.sql.intervals import time_intervals_of
from iotdb_cluster.sql.names import display_path


def check_last(query: Query) -> None:
    """Raise CallerError unless the statement selects series, under a condition on time."""
    if not all(isinstance(item.expression, Path) for item in query.items):
        raise invalid_query("Last queries can only be applied on raw time series.")
    if not time_intervals_of(query.where)[1]:
        raise invalid_query("Only time filters are supported in LAST query")


def plan_last(query: Query, context: QueryContext, match: DeviceMatch | SeriesByPattern) -> QueryPlan:
    """Plan a SELECT LAST over the matched series. Raises CallerError."""
    options, intervals = context.dialect.query, time_intervals_of(query.where)[0]
    searched = ((intervals[0][0], INT64_MAX),) if options.last_filters_newest and intervals else intervals
    if isinstance(match, DeviceMatch):
        source = _rows_of_sets(query, context, match, searched)
    else:
        source = LastRows(_list_series(query, context, match), searched, None)
    if searched != intervals:
        source = InIntervals(source, intervals)
    if query.order:
        source = Sort(source, [_sort_key(key) for key in query.order], rows_needed(query))
    return QueryPlan(_header(options.last_columns), apply_limit(query, source))


@cache
def _header(names: tuple[str, ...]) -> PlanHeader:
    return header_of([(name, DataType.TEXT) for name in names], "LAST")


def _rows_of_sets(query: Query, context: QueryContext, matched: DeviceMatch, intervals: Intervals) -> Operator:
    row_limit = None if query.order else rows_needed(query)

    def rows(part: DeviceMatch) -> Operator:
        return LastRows(SelectionSeries(part, context.dialect), intervals, row_limit)

    if not context.dialect.query.last_in_select_order:
        return rows(matched)
    unsorted = interleaves(matched.selection)
    matched = DeviceMatch(matched.paths, sort_by_from_prefix(matched.selection))
    if row_limit is None and not unsorted and can_read_items_together(matched):
        return rows(matched)
    sources = (Sort(rows(part), [SortKey(0)]) if unsorted else rows(part) for part in _split_by_item(matched, unsorted))
    return Chained((DataType.TEXT,) * 3, sources)


def _list_series(query: Query, context: QueryContext, match: SeriesByPattern) -> ListedSeries:
    """Name and order the matched series of a LAST query. Short lists are cached while the same series match."""
    plain, key, inputs = plain_select_of(query), (ListedSeries, context.dialect), [query.slimit, query.soffset, match]
    listed: ListedSeries | None = None if plain is None else plain.get_compiled(key, inputs)
    if listed is not None:
        return listed
    if context.dialect.query.last_in_select_order:
        by_name: dict[str, SeriesInfo] = {}
        selected = listed_series(query, series_finder(match, query.from_, context))
        for item, (series, name) in apply_slimit(query, selected, strict=True):
            by_name.setdefault(query.items[item].alias or name, series)
        listed = ListedSeries([(series, name) for name, series in by_name.items()])
    else:
        names = {series: display_path(series.path) for matches in match.values() for series in matches}
        listed = ListedSeries(sorted(names.items(), key=lambda pair: pair[0].device))
    if plain is not None and sum(map(len, match.values())) <= MATCHED_SERIES_CACHED_MAX:
        plain.put_compiled(key, inputs, listed, sum(map(len, match.values())))
    return listed


def _split_by_item(matched: DeviceMatch, unsorted: bool) -> Iterator[DeviceMatch]:
    """Split a match by select item, omitting series that an earlier item shows; if `unsorted`, also by FROM prefix."""
    selection = matched.selection
    shown: list[set[tuple[int, bool]]] = [set() for _ in selection.sets]  # by set: (measurement, whether by its alias)
    for group, path in enumerate(matched.paths):
        sets = []
        for measurement_set, earlier in interruptible(zip(selection.sets, shown, strict=True)):
            positions = dict(measurement_set.matches).get(group, ())
            measurements = measurement_set.measurements
            names = [(position, measurements[position].alias == split_path(path)[-1]) for position in positions]
            unshown = tuple(name[0] for name in names if name not in earlier)
            sets.append(structs.replace(measurement_set, matches=((0, unshown),)))
            earlier.update(names)
        has_matches = np.array([bool(measurement_set.matches[0][1]) for measurement_set in sets], np.bool_)
        selected = has_matches[selection.set_of]
        for origin in np.unique(selection.origins[selected]) if unsorted else [None] * int(selected.any()):
            mask = selected if origin is None else selected & (selection.origins == origin)
            part = selection if mask.all() else selection.take(np.flatnonzero(mask))
            yield DeviceMatch([path], replace(part, sets=sets))


def _sort_key(key: OrderKey) -> SortKey:
    if isinstance(key.expression, TimeOperand):
        return SortKey(None, key.descending)
    word = key.expression.text.upper() if isinstance(key.expression, Path) else ""
    column_names = ["TIMESERIES", "VALUE", "DATATYPE"]
    if word not in column_names:
        raise invalid_query("Last queries can only be sorted by time, timeseries, value or datatype")
    return SortKey(column_names.index(word), key.descending)
