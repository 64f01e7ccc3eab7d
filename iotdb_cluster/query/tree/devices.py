"""SELECT ... ALIGN BY DEVICE: one device after another, the columns named for measurements."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import structs

from iotdb_cluster.columns import DataType
from iotdb_cluster.query.operators import Limit, Operator, Pick
from iotdb_cluster.query.plan import Plan, QueryContext, header_of, in_memory
from iotdb_cluster.query.requests import SeriesInfo, Steps
from iotdb_cluster.query.tree.absent import settled
from iotdb_cluster.query.tree.compiler import Compiler, Find
from iotdb_cluster.query.tree.filling import filled, reread_all
from iotdb_cluster.query.tree.parts import Key, Layout, Part, common_columns, rows_of_parts
from iotdb_cluster.query.tree.plain import is_aggregation
from iotdb_cluster.query.tree.planner import (
    columns_of,
    expressions_of,
    has_call,
    header_of_kinds,
    key_value,
    match_all,
    patterns_of,
    rows_wanted,
)
from iotdb_cluster.query.tree.sorting import Sort, SortKey
from iotdb_cluster.query.tree.values import TEXT, Kind, Value, refuse
from iotdb_cluster.releases import Release
from iotdb_cluster.schema import split_path
from iotdb_cluster.sql.tree.expressions import Expression, Path, TimeOperand, paths_of
from iotdb_cluster.sql.tree.names import shown_node, shown_path
from iotdb_cluster.sql.tree.statements import OrderKey, Query


def prepare_by_device(query: Query, context: QueryContext) -> Steps[Plan]:
    """Raises CallerError."""
    for item in query.items:
        if any(len(split_path(path)) > 1 or path == "**" for path in paths_of(item.expression)):
            raise refuse("ALIGN BY DEVICE: the suffix paths can only be measurement or one-level wildcard")
    known = yield from match_all(query)
    devices = devices_of(query, known, context.precision)
    columns = common_columns(query, devices, absent=context.release < Release.V1_0)
    if not columns:
        return in_memory(header_of([], query.operation), None)

    def answering(parts: list[Part]) -> list[Part]:
        return [device for device in parts if _answers(query, device, columns)]

    named = [("Device", TEXT), *((name, kind) for (_, name), kind in columns.items())]
    timeless = is_aggregation(query) and query.grouping is None
    held, places = _distinct(query, columns)
    header = header_of_kinds(named, query.operation, ignore_time=timeless, places=(0, *(at + 1 for at in places)))
    source = _rows(query, context, answering(devices), held)
    reread = None
    if _is_by_device(query):  # compiled again, because functions such as DIFF keep state between batches
        reread = reread_all(lambda: _rows(query, context, answering(devices_of(query, known, context.precision)), held))
    source = filled(source, query.fill, [TEXT, *held.values()], reread)
    return Plan(
        header, source if query.limit is None and not query.offset else Limit(source, query.limit, query.offset)
    )


def _is_by_device(query: Query) -> bool:
    """Return whether rows come device by device, each in order of time, so that nothing has to be sorted."""
    return not query.order or (_is_device(query.order[0].expression) and all(map(_is_plain, query.order)))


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


def _answers(query: Query, device: Part, columns: dict[Key, Kind]) -> bool:
    """Whether the device has a column, and the series without which WHERE holds nowhere."""
    if query.where is not None and settled(query.where, lambda path: bool(device.find(path))) is None:
        return False
    return any((one.item, one.name) in columns for one in device.columns)


def _is_raw(query: Query) -> bool:
    """Return whether no function is involved, which might depend on the order in which rows are read."""
    return not any(map(has_call, expressions_of(query)))


def _rows(query: Query, context: QueryContext, devices: list[Part], columns: dict[Key, Kind]) -> Operator:
    kinds = list(columns.values())
    layout = Layout(1, tuple(columns), (*(kind.type for kind in kinds), *_key_types(devices)))
    if _is_by_device(query):
        if query.order and query.order[0].descending:
            devices.reverse()
        descending = len(query.order) > 1 and query.order[1].descending
        source = rows_of_parts(query, context, devices, layout, descending=descending)
    else:
        keys = _sort_keys(query.order, len(kinds))
        wanted, unlimited = rows_wanted(query), structs.replace(query, limit=None, offset=0)
        if wanted is not None and keys[0].column is None and _is_raw(query):
            # The times of one device are distinct, so only its first rows in this order can be in the result.
            parts = rows_of_parts(query, context, devices, layout, descending=keys[0].descending, limit=wanted)
        else:
            parts = rows_of_parts(unlimited, context, devices, layout)
        source = Sort(parts, keys, wanted)
    return Pick(source, range(len(kinds) + 1)) if len(source.types) > len(kinds) + 1 else source


def devices_of(query: Query, known: dict[str, Sequence[SeriesInfo]], precision: str) -> list[Part]:
    """The devices that have a series of the select list, by path."""
    by_device: dict[str, dict[str, dict[SeriesInfo, None]]] = {}
    for path in dict.fromkeys(path for node in expressions_of(query) for path in paths_of(node)):
        for pattern in patterns_of(path, query.from_):
            for one in known.get(pattern, ()):
                by_device.setdefault(one.device, {}).setdefault(path, {})[one] = None
    unlimited = structs.replace(query, slimit=None, soffset=0)  # these count the columns of all devices together
    devices = []
    for device in sorted(by_device):
        find = _finder(by_device[device])
        compiler = Compiler(find, precision=precision)
        columns = columns_of(unlimited, compiler)
        if columns:
            holds = query.where is None or settled(query.where, lambda path: bool(find(path))) is not None  # noqa: B023
            keys = tuple(_key(key, compiler) for key in query.order if holds and not _is_plain(key))
            devices.append(Part((shown_path(device),), tuple(columns), compiler, find, keys))
    return devices


def _finder(series: dict[str, dict[SeriesInfo, None]]) -> Find:
    def find(path: str) -> list[tuple[SeriesInfo, str]]:
        return [(one, shown_node(path if path == one.alias else one.measurement)) for one in series.get(path, ())]

    return find


# --- order ------------------------------------------------------------------------------------------------------------
def _is_device(node: Expression) -> bool:
    return isinstance(node, Path) and node.text.upper() == "DEVICE"


def _is_plain(key: OrderKey) -> bool:
    """Whether it is the time or the device, which every row has."""
    return isinstance(key.expression, TimeOperand) or _is_device(key.expression)


def _key(key: OrderKey, compiler: Compiler) -> Value:
    """What rows are sorted by; raises CallerError where this device has it not."""
    return key_value(key, compiler, "")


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
        elif _is_device(key.expression):
            keys.append(SortKey(0, key.descending))
        else:
            keys.append(SortKey(place, key.descending, bool(key.nulls_first)))
            place += 1
    return keys
