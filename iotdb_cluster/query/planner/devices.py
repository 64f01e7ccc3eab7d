"""SELECT ... ALIGN BY DEVICE: one device after another, the columns named for measurements."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TypeAlias

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import DataType
from iotdb_cluster.dialects.queries import QueryOptions
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.expressions.compiler import SUBSTITUTES_MAX, Find, Named, too_many_substitutes
from iotdb_cluster.query.expressions.values import TEXT, Kind, refuse
from iotdb_cluster.query.operators.basic import Operator, Pick, WithoutNull
from iotdb_cluster.query.operators.fill import FillValue, filled, reread_all
from iotdb_cluster.query.operators.sorting import Sort, SortKey
from iotdb_cluster.query.plan import Plan, QueryContext, header_of, in_memory
from iotdb_cluster.query.planner.conditions import condition_of
from iotdb_cluster.query.planner.device_chunks import Demand, DeviceChunks
from iotdb_cluster.query.planner.device_plans import SetPlan, is_device, is_time_or_device, part_of, settled_where
from iotdb_cluster.query.planner.matching import Matched, globs_of, in_from_order, match_sets
from iotdb_cluster.query.planner.parts import Chained, Key, Layout, Part, common_columns, different_types, rows_of_part
from iotdb_cluster.query.planner.plain import is_aggregation
from iotdb_cluster.query.planner.select_list import COLUMN_BYTES, single_path
from iotdb_cluster.query.planner.series import (
    expressions_of,
    has_call,
    header_of_kinds,
    paged,
    rows_wanted,
    unknown_in_where,
    written_paths,
)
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
from iotdb_cluster.sql.ast.statements import is_full_path

Others: TypeAlias = Mapping[str, Sequence[SeriesInfo]]
"""By path, the series of other devices that WHERE tests."""


def prepare_by_device(query: Query, context: QueryContext) -> Steps[Plan]:
    """Raises CallerError."""
    if any(len(split_path(path)) > 1 or path == "**" for item in query.items for path in paths_of(item.expression)):
        raise refuse("ALIGN BY DEVICE: the suffix paths can only be measurement or one-level wildcard")
    options, paths = context.dialect.query, written_paths(query)
    if options.devices_in_from_order and query.order:
        query = structs.replace(query, order=(OrderKey(Path("DEVICE")), *query.order))
    remote = [path for path in paths if len(split_path(path)) > 1 and options.where_on_other_devices]
    matched = yield from match_sets(query, context, [path for path in paths if path not in remote])
    if options.devices_in_from_order:
        matched = Matched(matched.paths, in_from_order(matched.fleet))
    device = yield from _first_device(query, context, matched)
    parts = parts_of(query, context, matched)
    absent = _absent_columns(query, options, device is not None)
    columns = common_columns(query, list(parts.values()), absent, strict=options.selects_series)
    if not columns and not options.absent_series_are_null:
        return in_memory(header_of([], query.operation), None)
    others = yield from _other_series(query, context, remote)
    if options.where_series_must_exist and device is not None:
        _check_where(query, matched, others, device)

    named = [("Device", TEXT), *((name, kind) for (_, name), kind in columns.items())]
    timeless = is_aggregation(query) and query.grouping is None
    held, places = _distinct(query, columns, by_name=options.columns_by_name)
    header = header_of_kinds(named, query.operation, ignore_time=timeless, places=(0, *(at + 1 for at in places)))
    source = _rows(query, context, matched, parts, held, others)
    if options.drops_empty_rows and not is_aggregation(query) and isinstance(query.where, Untyped):
        source = WithoutNull(source, "all", first=1)
    for column, (item, name) in enumerate(held, 1):
        if item >= 0 and isinstance(query.items[item].expression, Constant):
            source = FillValue(source, {column: TEXT}, Constant(ConstantKind.STRING, name))
    reread = reread_all(lambda: _rows(query, context, matched, parts, held, others)) if _is_by_device(query) else None
    return Plan(header, paged(query, filled(source, query.fill, [TEXT, *held.values()], reread), labels=1))


def _first_device(query: Query, context: QueryContext, matched: Matched) -> Steps[str | None]:
    """Return a device of FROM. Where prefixes match deeper paths, it need not have any series of the statement."""
    if len(matched.fleet):
        return matched.fleet.devices[0]
    for prefix in () if context.dialect.exact_patterns else query.from_:
        if devices := (yield MatchDevices(prefix, 1)):
            return str(devices[0].path)
    return None


def _absent_columns(query: Query, options: QueryOptions, has_devices: bool) -> dict[int, str]:
    """Return, by item, the name of the column that it gives without any series."""
    names = {}
    for position, item in enumerate(query.items if options.absent_series_are_null else ()):
        node, path = item.expression, single_path(item.expression)
        if isinstance(node, Constant):
            names[position] = f"'{node.text}'"
        elif path is not None and (options.absent_patterns_are_null or (has_devices and not path.endswith("*"))):
            names[position] = item.alias or (f"{node.name}({path})" if isinstance(node, Call) else path)
    return names


def _other_series(query: Query, context: QueryContext, paths: Sequence[str]) -> Steps[Others]:
    others: dict[str, list[SeriesInfo]] = {}
    for path in paths:
        matches = yield MatchSeries(tuple(globs_of(path, query, context)), SUBSTITUTES_MAX + 1, exact=True)
        others[path] = [series for match in matches for series in match]
        if len(others[path]) > SUBSTITUTES_MAX:
            raise too_many_substitutes()
    return others


def _check_where(query: Query, matched: Matched, others: Others, device: str) -> None:
    """Raise CallerError for a path in WHERE that no device has."""
    present = {matched.paths[group] for members in matched.fleet.sets for group, _ in members.matches}
    for path in () if query.where is None else paths_of(query.where):
        if path not in present and not others.get(path):
            raise unknown_in_where(path if is_full_path(path) else f"{device}.{path}")


def _is_by_device(query: Query) -> bool:
    """Return whether rows come device by device, each in order of time, so that nothing has to be sorted."""
    return not query.order or (is_device(query.order[0].expression) and all(map(is_time_or_device, query.order)))


def _distinct(query: Query, columns: dict[Key, Kind], *, by_name: bool) -> tuple[dict[Key, Kind], list[int]]:
    """Return the columns that the rows hold, and the position of each result column among them."""
    kinds = {name: kind for (_, name), kind in columns.items()}
    if by_name and "Device" in kinds:
        raise refuse("ALIGN BY DEVICE already has a column named Device: give the measurement an alias with AS")
    if by_name and any(kinds[name] != kind for (_, name), kind in columns.items()):
        raise different_types()
    held: dict[Key, Kind] = {}
    first: dict[tuple[Expression | None, str], int] = {}
    places = []
    for (item, name), kind in columns.items():
        place = first.setdefault((query.items[item].expression if item >= 0 and not by_name else None, name), len(held))
        if place == len(held):
            held[item, name] = kind
        places.append(place)
    return held, places


def _has_rows(query: Query, part: Part, columns: dict[Key, Kind]) -> bool:
    """Return whether a set has one of the columns, and the series without which WHERE holds nowhere."""
    if query.where is not None and settled_where(query, part.find) is None:
        return False
    return any((column.item, column.name) in columns for column in part.columns if column.value.leaves)


def _is_raw(query: Query) -> bool:
    """Return whether no function is involved, which might depend on the order in which rows are read."""
    return not any(map(has_call, expressions_of(query)))


def _rows(
    query: Query,
    context: QueryContext,
    matched: Matched,
    parts: dict[int, Part],
    columns: dict[Key, Kind],
    others: Others,
) -> Operator:
    parts = {number: part for number, part in parts.items() if _has_rows(query, part, columns)}
    kinds, fleet = list(columns.values()), matched.fleet
    types = (*(kind.type for kind in kinds), *_key_types(list(parts.values())))
    layout = Layout(1, tuple(columns), types, context.dialect.backquoted_names)
    if len(parts) < len(fleet.sets):
        fleet = fleet.take(np.flatnonzero(np.isin(fleet.set_of, list(parts))))
    if others or query.type_fills:
        return Chained(layout.row_types, _one_by_one(query, context, Matched(matched.paths, fleet), layout, others))
    wanted, keys = rows_wanted(query), []
    if _is_by_device(query):
        if query.order and query.order[0].descending:
            fleet = fleet.take(np.arange(len(fleet))[::-1])
        demand = Demand(len(query.order) > 1 and query.order[1].descending, total=wanted)
    else:
        keys = _sort_keys(query.order, len(kinds))
        if wanted is not None and keys[0].column is None and _is_raw(query):
            # The times of one device are distinct, so only its first rows in this order can be in the result.
            demand = Demand(keys[0].descending, each=wanted)
        else:
            query, demand = structs.replace(query, limit=None, offset=0), Demand()
    plans = {number: SetPlan(query, fleet.sets[number], part, layout) for number, part in interruptible(parts.items())}
    source: Operator = DeviceChunks(query, context, Matched(matched.paths, fleet), plans, layout, demand)
    if keys:
        source = Sort(source, keys, wanted)
    return Pick(source, range(len(kinds) + 1)) if len(source.types) > len(kinds) + 1 else source


def _one_by_one(
    query: Query, context: QueryContext, matched: Matched, layout: Layout, others: Others
) -> Iterator[Operator]:
    """Yield the rows of each device, for statements that read points outside the device's own rows."""

    def find(device: str, own: Find, path: str) -> Sequence[Named]:
        if path not in others:
            return own(path)
        glob = Glob.parse(f"{device}.{path}")
        return [(one, path) for one in others[path] if is_full_path(path) or glob.matches(split_path(one.path))]

    descending = any(key.descending for key in query.order)
    for device, number in zip(matched.fleet.devices, matched.fleet.set_of.tolist(), strict=True):
        part = part_of(query, context, matched.paths, matched.fleet.sets[number], device)
        part = replace(part, find=partial(find, device, part.find))
        yield rows_of_part(query, context, part, layout, descending=descending)


def parts_of(query: Query, context: QueryContext, matched: Matched) -> dict[int, Part]:
    """Compile the statement for each set that has a series of the select list, in the order of their first devices."""
    fleet, parts = matched.fleet, {}
    reservation = Reservation("the columns that its wildcards match")  # until the query ends
    for number, positions in interruptible(fleet.by_set()):
        part = part_of(query, context, matched.paths, fleet.sets[number], fleet.devices[positions[0]])
        if not part.columns and isinstance(query.where, Untyped):
            condition_of(query.where, part.find)  # its literals must fit the series of every device
        if part.columns:
            parts[number] = part
            reservation.add(COLUMN_BYTES * (len(part.columns) + 1))
    return parts


# --- order ------------------------------------------------------------------------------------------------------------


def _key_types(devices: Sequence[Part]) -> list[DataType]:
    kinds = {tuple(key.kind.type for key in device.keys) for device in devices}
    if len(kinds) > 1:
        raise refuse("ALIGN BY DEVICE: what rows are sorted by should have the same data type across devices.")
    return [kind for one in kinds for kind in one]


def _sort_keys(order: Sequence[OrderKey], columns: int) -> list[SortKey]:
    keys, place = [], columns + 1
    for key in order:
        if isinstance(key.expression, TimeOperand):
            keys.append(SortKey(None, key.descending))
        elif is_device(key.expression):
            keys.append(SortKey(0, key.descending))
        else:
            keys.append(SortKey(place, key.descending, bool(key.nulls_first)))
            place += 1
    return keys
