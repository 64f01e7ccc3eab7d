"""SELECT LAST: the newest point of each series, as text."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cache

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import DataType
from iotdb_cluster.common.limits import INT64_MAX, MATCHED_SERIES_CACHED_MAX
from iotdb_cluster.query.expressions.values import refuse
from iotdb_cluster.query.operators.basic import Operator
from iotdb_cluster.query.operators.sorting import Sort, SortKey
from iotdb_cluster.query.operators.sources import InIntervals
from iotdb_cluster.query.plan import Header, Plan, QueryContext, header_of
from iotdb_cluster.query.planner.device_last import FleetSeries, LastRows, ListedSeries, can_hold_items
from iotdb_cluster.query.planner.matching import (
    Matched,
    SeriesByPattern,
    in_from_order,
    interleaves,
)
from iotdb_cluster.query.planner.parts import Chained
from iotdb_cluster.query.planner.plain import plain_of
from iotdb_cluster.query.planner.select_list import listed_series, sliced
from iotdb_cluster.query.planner.series import finder, paged, rows_wanted
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import split_path
from iotdb_cluster.sql.ast.expressions import Path, TimeOperand
from iotdb_cluster.sql.ast.queries import OrderKey, Query
from iotdb_cluster.sql.intervals import Intervals, times_of
from iotdb_cluster.sql.names import shown_path


def check_last(query: Query) -> None:
    """Raise CallerError unless the statement selects series, under a condition on time."""
    if not all(isinstance(item.expression, Path) for item in query.items):
        raise refuse("Last queries can only be applied on raw time series.")
    if not times_of(query.where)[1]:
        raise refuse("Only time filters are supported in LAST query")


def plan_last(query: Query, context: QueryContext, match: Matched | SeriesByPattern) -> Plan:
    """Plan a SELECT LAST over the matched series. Raises CallerError."""
    options, intervals = context.dialect.query, times_of(query.where)[0]
    searched = ((intervals[0][0], INT64_MAX),) if options.last_filters_newest and intervals else intervals
    if isinstance(match, Matched):
        source = _rows_of_sets(query, context, match, searched)
    else:
        source = LastRows(_listed(query, context, match), searched, None)
    if searched != intervals:
        source = InIntervals(source, intervals)
    if query.order:
        source = Sort(source, [_key(one) for one in query.order], rows_wanted(query))
    return Plan(_header(options.last_columns), paged(query, source))


@cache
def _header(names: tuple[str, ...]) -> Header:
    return header_of([(name, DataType.TEXT) for name in names], "LAST")


def _rows_of_sets(query: Query, context: QueryContext, matched: Matched, intervals: Intervals) -> Operator:
    wanted = None if query.order else rows_wanted(query)

    def rows(part: Matched) -> Operator:
        return LastRows(FleetSeries(part, context.dialect), intervals, wanted)

    if not context.dialect.query.last_in_select_order:
        return rows(matched)
    unsorted = interleaves(matched.fleet)
    matched = Matched(matched.paths, in_from_order(matched.fleet))
    if wanted is None and not unsorted and can_hold_items(matched):
        return rows(matched)
    sources = (Sort(rows(part), [SortKey(0)]) if unsorted else rows(part) for part in _by_item(matched, unsorted))
    return Chained((DataType.TEXT,) * 3, sources)


def _listed(query: Query, context: QueryContext, match: SeriesByPattern) -> ListedSeries:
    """Name and order the matched series of a LAST query. Short lists are cached while the same series match."""
    plain, key, inputs = plain_of(query), (ListedSeries, context.dialect), [query.slimit, query.soffset, match]
    listed: ListedSeries | None = None if plain is None else plain.compiled(key, inputs)
    if listed is not None:
        return listed
    if context.dialect.query.last_in_select_order:
        by_name: dict[str, SeriesInfo] = {}
        for item, (series, name) in sliced(
            query, listed_series(query, finder(match, query.from_, context)), strict=True
        ):
            by_name.setdefault(query.items[item].alias or name, series)
        listed = ListedSeries([(series, name) for name, series in by_name.items()])
    else:
        names = {series: shown_path(series.path) for matches in match.values() for series in matches}
        listed = ListedSeries(sorted(names.items(), key=lambda pair: pair[0].device))
    if plain is not None and sum(map(len, match.values())) <= MATCHED_SERIES_CACHED_MAX:
        plain.keep(key, inputs, listed)
    return listed


def _by_item(matched: Matched, unsorted: bool) -> Iterator[Matched]:
    """Split a match by select item, omitting series that an earlier item shows; if `unsorted`, also by FROM prefix."""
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
