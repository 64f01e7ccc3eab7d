"""SELECT LAST: the newest point of each series, as text."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cache

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import DataType
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.query.expressions.values import refuse
from iotdb_cluster.query.operators.basic import Operator
from iotdb_cluster.query.operators.sorting import Sort, SortKey
from iotdb_cluster.query.operators.sources import InIntervals
from iotdb_cluster.query.plan import Header, Plan, QueryContext, header_of
from iotdb_cluster.query.planner.by_time import match_few
from iotdb_cluster.query.planner.device_last import FleetSeries, LastRows, ListedSeries, can_hold_items
from iotdb_cluster.query.planner.matching import (
    Matched,
    in_from_order,
    interleaves,
    match_sets,
    reads_sets,
    spans_devices,
)
from iotdb_cluster.query.planner.parts import Chained
from iotdb_cluster.query.planner.select_list import listed_series, sliced
from iotdb_cluster.query.planner.series import finder, match_all, paged, rows_wanted
from iotdb_cluster.query.requests import SeriesInfo, Steps
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import split_path
from iotdb_cluster.sql.ast.expressions import Path, TimeOperand
from iotdb_cluster.sql.ast.queries import OrderKey, Query
from iotdb_cluster.sql.intervals import Intervals, times_of
from iotdb_cluster.sql.names import shown_path


def prepare_last(query: Query, context: QueryContext) -> Steps[Plan]:
    """Raises CallerError."""
    options = context.dialect.query
    if not all(isinstance(item.expression, Path) for item in query.items):
        raise refuse("Last queries can only be applied on raw time series.")
    intervals, exact = times_of(query.where)
    if not exact:
        raise refuse("Only time filters are supported in LAST query")
    searched = ((intervals[0][0], INT64_MAX),) if options.last_filters_newest and intervals else intervals
    source = yield from _last_rows(query, context, searched)
    if searched != intervals:
        source = InIntervals(source, intervals)
    if query.order:
        source = Sort(source, [_key(one) for one in query.order], rows_wanted(query))
    return Plan(_header(options.last_columns), paged(query, source))


@cache
def _header(names: tuple[str, ...]) -> Header:
    return header_of([(name, DataType.TEXT) for name in names], "LAST")


def _last_rows(query: Query, context: QueryContext, intervals: Intervals) -> Steps[Operator]:
    in_select_order, known = context.dialect.query.last_in_select_order, None
    by_set = spans_devices(query, context)
    if in_select_order and (query.slimit is not None or any(item.alias for item in query.items)):
        by_set = False
    elif not by_set and not context.dialect.exact_patterns:  # any path may have many devices below it
        known = yield from match_few(query, context)
        by_set = known is None and reads_sets(query, context)
    if by_set:
        matched = yield from match_sets(query, context)
        wanted = None if query.order else rows_wanted(query)
        if not in_select_order:
            return LastRows(FleetSeries(matched, context.dialect), intervals, wanted)
        unsorted = interleaves(matched.fleet)
        matched = Matched(matched.paths, in_from_order(matched.fleet))
        if wanted is None and not unsorted and can_hold_items(matched):
            return LastRows(FleetSeries(matched, context.dialect), intervals, wanted)
        sources = (
            Sort(rows, [SortKey(0)]) if unsorted else rows
            for part in _by_item(matched, unsorted)
            for rows in [LastRows(FleetSeries(part, context.dialect), intervals, wanted)]
        )
        return Chained((DataType.TEXT,) * 3, sources)
    if known is None:
        known = yield from match_all(query, context)
    if not in_select_order:
        series = {one: shown_path(one.path) for matches in known.values() for one in matches}
        return LastRows(ListedSeries(sorted(series.items(), key=lambda pair: pair[0].device)), intervals, None)
    by_name: dict[str, SeriesInfo] = {}
    for item, (one, name) in sliced(query, listed_series(query, finder(known, query.from_, context)), strict=True):
        by_name.setdefault(query.items[item].alias or name, one)
    return LastRows(ListedSeries([(one, name) for name, one in by_name.items()]), intervals, None)


def _by_item(matched: Matched, unsorted: bool) -> Iterator[Matched]:
    """Yield the series of each path that no earlier path shows; if they are `unsorted`, apart for each prefix."""
    fleet = matched.fleet
    shown: list[set[tuple[int, bool]]] = [set() for _ in fleet.sets]  # by set: (measurement, whether by its alias)
    for group, path in enumerate(matched.paths):
        sets = []
        for members, earlier in interruptible(zip(fleet.sets, shown, strict=True)):
            positions = dict(members.matches).get(group, ())
            names = [(at, members.measurements[at].alias == split_path(path)[-1]) for at in positions]
            sets.append(
                structs.replace(members, matches=((0, tuple(name[0] for name in names if name not in earlier)),))
            )
            earlier.update(names)
        selected = np.array([bool(members.matches[0][1]) for members in sets], np.bool_)[fleet.set_of]
        for origin in np.unique(fleet.origins[selected]) if unsorted else [None] * int(selected.any()):
            wanted = selected if origin is None else selected & (fleet.origins == origin)
            part = fleet if wanted.all() else fleet.take(np.flatnonzero(wanted))
            yield Matched([path], replace(part, sets=sets))


def _key(key: OrderKey) -> SortKey:
    if isinstance(key.expression, TimeOperand):
        return SortKey(None, key.descending)
    word = key.expression.text.upper() if isinstance(key.expression, Path) else ""
    places = ["TIMESERIES", "VALUE", "DATATYPE"]
    if word not in places:
        raise refuse("Last queries can only be sorted by time, timeseries, value or datatype")
    return SortKey(places.index(word), key.descending)
