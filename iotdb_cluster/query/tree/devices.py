"""SELECT ... ALIGN BY DEVICE: one device after another, the columns named for measurements."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec import structs

from iotdb_cluster.columns import DataType
from iotdb_cluster.interruption import interruptible
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.expressions.values import TEXT, Kind, refuse
from iotdb_cluster.query.operators import Limit, Operator, Pick
from iotdb_cluster.query.plan import Plan, QueryContext, header_of, in_memory
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.query.tree.device_chunks import Demand, DeviceChunks
from iotdb_cluster.query.tree.device_plans import SetPlan, is_device, is_time_or_device, part_of, settled_where
from iotdb_cluster.query.tree.filling import filled, reread_all
from iotdb_cluster.query.tree.matching import Matched, match_sets
from iotdb_cluster.query.tree.parts import Key, Layout, Part, common_columns
from iotdb_cluster.query.tree.plain import is_aggregation
from iotdb_cluster.query.tree.planner import (
    COLUMN_BYTES,
    expressions_of,
    has_call,
    header_of_kinds,
    rows_wanted,
)
from iotdb_cluster.query.tree.sorting import Sort, SortKey
from iotdb_cluster.releases import Release
from iotdb_cluster.schema import split_path
from iotdb_cluster.sql.ast.expressions import Expression, TimeOperand, paths_of
from iotdb_cluster.sql.ast.queries import OrderKey, Query


def prepare_by_device(query: Query, context: QueryContext) -> Steps[Plan]:
    """Raises CallerError."""
    for item in query.items:
        if any(len(split_path(path)) > 1 or path == "**" for path in paths_of(item.expression)):
            raise refuse("ALIGN BY DEVICE: the suffix paths can only be measurement or one-level wildcard")
    matched = yield from match_sets(query, context)
    parts = parts_of(query, context, matched)
    columns = common_columns(query, list(parts.values()), absent=context.release < Release.V1_0)
    if not columns:
        return in_memory(header_of([], query.operation), None)

    named = [("Device", TEXT), *((name, kind) for (_, name), kind in columns.items())]
    timeless = is_aggregation(query) and query.grouping is None
    held, places = _distinct(query, columns)
    header = header_of_kinds(named, query.operation, ignore_time=timeless, places=(0, *(at + 1 for at in places)))
    source = _rows(query, context, matched, parts, held)
    reread = reread_all(lambda: _rows(query, context, matched, parts, held)) if _is_by_device(query) else None
    source = filled(source, query.fill, [TEXT, *held.values()], reread)
    return Plan(
        header, source if query.limit is None and not query.offset else Limit(source, query.limit, query.offset)
    )


def _is_by_device(query: Query) -> bool:
    """Return whether rows come device by device, each in order of time, so that nothing has to be sorted."""
    return not query.order or (is_device(query.order[0].expression) and all(map(is_time_or_device, query.order)))


def _distinct(query: Query, columns: dict[Key, Kind]) -> tuple[dict[Key, Kind], list[int]]:
    """(the columns that the rows hold, where each column of the result stands among them): of equal ones the first."""
    held: dict[Key, Kind] = {}
    first: dict[tuple[Expression | None, str], int] = {}
    places = []
    for (item, name), kind in columns.items():
        place = first.setdefault((query.items[item].expression if item >= 0 else None, name), len(held))
        if place == len(held):
            held[item, name] = kind
        places.append(place)
    return held, places


def _has_rows(query: Query, part: Part, columns: dict[Key, Kind]) -> bool:
    """Return whether a set has one of the columns, and the series without which WHERE holds nowhere."""
    if query.where is not None and settled_where(query, part.find) is None:
        return False
    return any((column.item, column.name) in columns for column in part.columns)


def _is_raw(query: Query) -> bool:
    """Return whether no function is involved, which might depend on the order in which rows are read."""
    return not any(map(has_call, expressions_of(query)))


def _rows(
    query: Query, context: QueryContext, matched: Matched, parts: dict[int, Part], columns: dict[Key, Kind]
) -> Operator:
    parts = {number: part for number, part in parts.items() if _has_rows(query, part, columns)}
    kinds, fleet = list(columns.values()), matched.fleet
    layout = Layout(1, tuple(columns), (*(kind.type for kind in kinds), *_key_types(list(parts.values()))))
    if len(parts) < len(fleet.sets):
        fleet = fleet.take(np.flatnonzero(np.isin(fleet.set_of, list(parts))))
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


def parts_of(query: Query, context: QueryContext, matched: Matched) -> dict[int, Part]:
    """Compile the statement for each set that has a series of the select list, in the order of their first devices."""
    fleet, parts = matched.fleet, {}
    reservation = Reservation("the columns that its wildcards match")  # until the query ends
    for number, positions in interruptible(fleet.by_set()):
        part = part_of(query, context, matched.paths, fleet.sets[number], fleet.devices[positions[0]])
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
