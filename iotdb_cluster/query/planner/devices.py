"""Plans SELECT ... ALIGN BY DEVICE, whose rows come device by device and whose columns are measurements."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
from msgspec import structs

from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects.queries import QueryOptions
from iotdb_cluster.query.aggregation.windows import has_distinct_times, windows_of
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.devices.sets import DeviceSelection
from iotdb_cluster.query.expressions.values import TEXT, ValueKind, invalid_query
from iotdb_cluster.query.operators.basic import Chained, Operator, Pick, WithoutNull
from iotdb_cluster.query.operators.fill import FillValue, apply_fill, fill_interleaved, reread_all
from iotdb_cluster.query.operators.sorting import Sort, SortKey
from iotdb_cluster.query.plan import QueryContext, QueryPlan, header_of, in_memory_plan
from iotdb_cluster.query.planner.compiler import EXPANSIONS_MAX, NamedSeries, SeriesFinder, too_many_expansions
from iotdb_cluster.query.planner.conditions import compile_condition
from iotdb_cluster.query.planner.device_chunks import DeviceChunks, RowDemand
from iotdb_cluster.query.planner.device_plans import (
    ExecutionMethod,
    SetPlan,
    compile_device,
    is_device,
    is_time_or_device,
    simplify_where,
)
from iotdb_cluster.query.planner.matching import DeviceMatch, globs_of, sort_by_from_prefix
from iotdb_cluster.query.planner.parts import (
    ColumnKey,
    PartLayout,
    ResultPart,
    common_columns,
    different_types,
    rows_of_part,
)
from iotdb_cluster.query.planner.plain_select import is_aggregation
from iotdb_cluster.query.planner.select_list import COLUMN_BYTES, single_path
from iotdb_cluster.query.planner.series import (
    apply_limit,
    descending_by_time,
    header_of_kinds,
    rows_needed,
    unknown_in_where,
    written_paths,
)
from iotdb_cluster.query.planner.time_order import RowsInTimeOrder, WindowsInTimeOrder
from iotdb_cluster.query.requests import MatchDevices, MatchSeries, SeriesInfo, Steps
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import Glob, split_path
from iotdb_cluster.sql.ast.expressions import (
    Call,
    Constant,
    ConstantKind,
    Expression,
    Path,
    TimeOperand,
    Untyped,
    paths_of,
)
from iotdb_cluster.sql.ast.queries import OrderKey, Query
from iotdb_cluster.sql.ast.statements import GroupByTime, is_full_path
from iotdb_cluster.sql.intervals import time_intervals_of

type OtherDeviceSeries = Mapping[str, Sequence[SeriesInfo]]
"""By path, the series of other devices that WHERE tests."""


def own_paths(query: Query, context: QueryContext) -> list[str]:
    """Return the paths that refer to measurements of each device itself. Raises CallerError."""
    if any(len(split_path(path)) > 1 or path == "**" for item in query.items for path in paths_of(item.expression)):
        raise invalid_query("ALIGN BY DEVICE: the suffix paths can only be measurement or one-level wildcard")
    others_allowed = context.dialect.query.where_on_other_devices
    return [path for path in written_paths(query) if not (others_allowed and len(split_path(path)) > 1)]


def prepare_by_device(query: Query, context: QueryContext, matched: DeviceMatch) -> Steps[QueryPlan]:
    """Plan an ALIGN BY DEVICE query, given the schema match of its `own_paths`. Raises CallerError."""
    options, own = context.dialect.query, set(matched.paths)
    if options.devices_in_from_order and query.order:
        query = structs.replace(query, order=(OrderKey(Path("DEVICE")), *query.order))
    remote = [path for path in written_paths(query) if path not in own]
    if options.devices_in_from_order:
        matched = DeviceMatch(matched.paths, sort_by_from_prefix(matched.selection))
    device = yield from _first_device(query, context, matched)
    parts = compile_sets(query, context, matched)
    absent = _absent_columns(query, options, device is not None)
    columns = common_columns(query, list(parts.values()), absent, strict=options.selects_series)
    if not columns and not options.absent_series_are_null:
        return in_memory_plan(header_of([], query.operation), None)
    others = yield from _other_series(query, context, remote)
    if options.where_series_must_exist and device is not None:
        _check_where(query, matched, others, device)

    named = [("Device", TEXT), *((name, kind) for (_, name), kind in columns.items())]
    timeless = is_aggregation(query) and query.grouping is None
    physical, positions = _deduplicate_columns(query, columns, by_name=options.columns_by_name)
    header = header_of_kinds(
        named, query.operation, ignore_time=timeless, positions=(0, *(position + 1 for position in positions))
    )
    device_rows = partial(_device_rows, query, context, matched, parts, physical, others)
    source = device_rows()
    if options.drops_empty_rows and not is_aggregation(query) and isinstance(query.where, Untyped):
        source = WithoutNull(source, "all", first=1)
    for column, (item, name) in enumerate(physical, 1):
        if item >= 0 and isinstance(query.items[item].expression, Constant):
            source = FillValue(source, {column: TEXT}, Constant(ConstantKind.STRING, name))
    kinds = [TEXT, *physical.values()]
    if _is_in_device_order(query):
        source = apply_fill(source, query.fill, kinds, reread_all(device_rows), labels=1)
    else:
        source = fill_interleaved(source, query.fill, kinds, labels=1)
    return QueryPlan(header, apply_limit(query, source, labels=1))


def _first_device(query: Query, context: QueryContext, matched: DeviceMatch) -> Steps[str | None]:
    """Return any device that FROM matches, or None. With 0.12 prefixes it need not have a selected series."""
    if len(matched.selection):
        return matched.selection.devices[0]
    for prefix in () if context.dialect.exact_patterns else query.from_:
        if devices := (yield MatchDevices(prefix, exact=False, limit=1)):
            return str(devices[0].path)
    return None


def _absent_columns(query: Query, options: QueryOptions, has_devices: bool) -> dict[int, str]:
    """Return, by position in the select list, the column name that an item gets if it matches no series."""
    names = {}
    for position, item in enumerate(query.items if options.absent_series_are_null else ()):
        node, path = item.expression, single_path(item.expression)
        if isinstance(node, Constant):
            names[position] = f"'{node.text}'"
        elif path is not None and (options.absent_patterns_are_null or (has_devices and not path.endswith("*"))):
            names[position] = item.alias or (f"{node.name}({path})" if isinstance(node, Call) else path)
    return names


def _other_series(query: Query, context: QueryContext, paths: Sequence[str]) -> Steps[OtherDeviceSeries]:
    others: dict[str, list[SeriesInfo]] = {}
    for path in paths:
        matches = yield MatchSeries(tuple(globs_of(path, query, context)), EXPANSIONS_MAX + 1, exact=True)
        others[path] = [series for match in matches for series in match]
        if len(others[path]) > EXPANSIONS_MAX:
            raise too_many_expansions()
    return others


def _check_where(query: Query, matched: DeviceMatch, others: OtherDeviceSeries, device: str) -> None:
    """Raise CallerError for a path in WHERE that no device has."""
    present = {
        matched.paths[group] for measurement_set in matched.selection.sets for group, _ in measurement_set.matches
    }
    for path in () if query.where is None else paths_of(query.where):
        if path not in present and not others.get(path):
            raise unknown_in_where(path if is_full_path(path) else f"{device}.{path}")


def _is_in_device_order(query: Query) -> bool:
    """Return whether rows come device by device, each in order of time, so that nothing has to be sorted."""
    return not query.order or (is_device(query.order[0].expression) and all(map(is_time_or_device, query.order)))


def _deduplicate_columns(
    query: Query, columns: dict[ColumnKey, ValueKind], *, by_name: bool
) -> tuple[dict[ColumnKey, ValueKind], list[int]]:
    """Deduplicate the result columns. Return the physical columns, and each result column's position among them."""
    kinds = {name: kind for (_, name), kind in columns.items()}
    if by_name and "Device" in kinds:
        raise invalid_query("ALIGN BY DEVICE already has a column named Device: give the measurement an alias with AS")
    if by_name and any(kinds[name] != kind for (_, name), kind in columns.items()):
        raise different_types()
    physical: dict[ColumnKey, ValueKind] = {}
    first: dict[tuple[Expression | None, str], int] = {}
    positions = []
    for (item, name), kind in columns.items():
        expression = query.items[item].expression if item >= 0 and not by_name else None
        position = first.setdefault((expression, name), len(physical))
        if position == len(physical):
            physical[item, name] = kind
        positions.append(position)
    return physical, positions


def _has_rows(query: Query, part: ResultPart, columns: dict[ColumnKey, ValueKind]) -> bool:
    """Return whether a measurement set can yield rows: it has a result column, and WHERE can hold for it."""
    if query.where is not None and simplify_where(query, part.find) is None:
        return False
    return any((column.item, column.name) in columns for column in part.columns if column.value.leaves)


def _device_rows(
    query: Query,
    context: QueryContext,
    matched: DeviceMatch,
    parts: dict[int, ResultPart],
    columns: dict[ColumnKey, ValueKind],
    others: OtherDeviceSeries,
) -> Operator:
    """Build the operators that produce the ordered rows of all devices, before FILL and LIMIT."""
    parts = {set_index: part for set_index, part in parts.items() if _has_rows(query, part, columns)}
    kinds, selection = list(columns.values()), matched.selection
    types = (*(kind.type for kind in kinds), *_key_types(list(parts.values())))
    layout = PartLayout(1, tuple(columns), types, context.dialect.backquoted_names)
    if len(parts) < len(selection.sets):
        selection = selection.take(np.flatnonzero(np.isin(selection.set_of, list(parts))))
    if others or query.type_fills:
        operators = _per_device_operators(query, context, DeviceMatch(matched.paths, selection), layout, others)
        return Chained(layout.row_types, operators)
    plans = {
        set_index: SetPlan(query, selection.sets[set_index], part, layout)
        for set_index, part in interruptible(parts.items())
    }
    if not _is_in_device_order(query):
        source = _sorted_rows(query, context, DeviceMatch(matched.paths, selection), plans, layout)
        return Pick(source, range(len(kinds) + 1)) if len(source.types) > len(kinds) + 1 else source
    if query.order and query.order[0].descending:
        selection = selection.take(np.arange(len(selection))[::-1])
    row_limit = rows_needed(query)
    windows = (0, row_limit) if row_limit and query.having is None and is_divisible_by_time(plans) else None
    demand = RowDemand(len(query.order) > 1 and query.order[1].descending, total=row_limit, windows=windows)
    return DeviceChunks(query, context, DeviceMatch(matched.paths, selection), plans, layout, demand)


def is_divisible_by_time(plans: Mapping[int, SetPlan]) -> bool:
    """Return whether the rows of a time range can be computed without those of other times."""
    return all(plan.method is not ExecutionMethod.PER_DEVICE for plan in plans.values())


def _sorted_rows(
    query: Query, context: QueryContext, matched: DeviceMatch, plans: Mapping[int, SetPlan], layout: PartLayout
) -> Operator:
    """Return the rows in an order that mixes devices. With a LIMIT in time order, only the first times are read."""
    selection, grouping = matched.selection, query.grouping
    row_limit, keys = rows_needed(query), _sort_keys(query.order, len(layout.keys))

    def read(devices: DeviceSelection, demand: RowDemand) -> Operator:
        device_query = structs.replace(query, limit=demand.per_device, offset=0)
        return DeviceChunks(device_query, context, DeviceMatch(matched.paths, devices), plans, layout, demand)

    if row_limit and len(selection) and keys[0].column is None and is_divisible_by_time(plans):
        if not is_aggregation(query):
            if len(selection) > 1 and (intervals := time_intervals_of(query.where)[0]):
                return RowsInTimeOrder(read, selection, keys, row_limit, plans, intervals)
            return read(selection, RowDemand(keys[0].descending, per_device=row_limit))
        if isinstance(grouping, GroupByTime) and has_distinct_times(grouping):
            windows = windows_of(grouping, context.zone, context.precision)
            return WindowsInTimeOrder(read, selection, keys, row_limit, len(windows))
    # Windows with equal times must come in the same order, whether their device is streamed or in a chunk.
    descending = grouping is not None and descending_by_time(query) and is_divisible_by_time(plans)
    return Sort(read(selection, RowDemand(descending)), keys, row_limit)


def _per_device_operators(
    query: Query, context: QueryContext, matched: DeviceMatch, layout: PartLayout, others: OtherDeviceSeries
) -> Iterator[Operator]:
    """Yield the rows of each device, for statements that read points outside the device's own rows."""

    def find(device: str, find_own: SeriesFinder, path: str) -> Sequence[NamedSeries]:
        if path not in others:
            return find_own(path)
        glob = Glob.parse(f"{device}.{path}")
        return [
            (series, path) for series in others[path] if is_full_path(path) or glob.matches(split_path(series.path))
        ]

    descending = any(key.descending for key in query.order)
    for device, set_index in zip(matched.selection.devices, matched.selection.set_of.tolist(), strict=True):
        part = compile_device(query, context, matched.paths, matched.selection.sets[set_index], device)
        part = replace(part, find=partial(find, device, part.find))
        yield rows_of_part(query, context, part, layout, descending=descending)


def compile_sets(query: Query, context: QueryContext, matched: DeviceMatch) -> dict[int, ResultPart]:
    """Compile the statement for each set that has a series of the select list, in the order of their first devices."""
    selection, parts = matched.selection, {}
    reservation = Reservation("the columns that its wildcards match")  # until the query ends
    for set_index, positions in interruptible(selection.by_set()):
        part = compile_device(query, context, matched.paths, selection.sets[set_index], selection.devices[positions[0]])
        if not part.columns and isinstance(query.where, Untyped):
            compile_condition(query.where, part.find)  # its literals must fit the series of every device
        if part.columns:
            parts[set_index] = part
            reservation.add(COLUMN_BYTES * (len(part.columns) + 1))
    return parts


# --- order ------------------------------------------------------------------------------------------------------------


def _key_types(parts: Sequence[ResultPart]) -> list[DataType]:
    kinds = {tuple(key.kind.type for key in part.keys) for part in parts}
    if len(kinds) > 1:
        raise invalid_query("ALIGN BY DEVICE: a sort key must have the same data type across devices.")
    return [kind for key_types in kinds for kind in key_types]


def _sort_keys(order: Sequence[OrderKey], columns: int) -> list[SortKey]:
    keys, position = [], columns + 1
    for key in order:
        if isinstance(key.expression, TimeOperand):
            keys.append(SortKey(None, key.descending))
        elif is_device(key.expression):
            keys.append(SortKey(0, key.descending))
        else:
            keys.append(SortKey(position, key.descending, bool(key.nulls_first)))
            position += 1
    return keys
