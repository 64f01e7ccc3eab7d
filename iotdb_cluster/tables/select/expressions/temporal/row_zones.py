"""Conversions in a time zone that each row names, as in `time AT TIME ZONE tz`.

DuckDB reads zone names and offsets differently, so the engine asks `zone_offsets` for each vector of rows.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.tables.select.expressions.temporal.bins import Bins
from iotdb_cluster.tables.select.expressions.temporal.conversions import (
    combine,
    instant_from,
    micros_of,
    modulo,
    with_repeatable,
)
from iotdb_cluster.tables.select.expressions.temporal.zones import offsets_at, wall_clock_offsets, zone_named
from iotdb_cluster.tables.select.expressions.times import Calendar, floor_mod
from iotdb_cluster.tables.select.expressions.tree import COORDINATOR, EngineFunction, Sql
from iotdb_cluster.tables.select.expressions.types import INSTANTS, INT64, LOCAL_TIMESTAMP, STRING_TYPES
from iotdb_cluster.tables.select.expressions.values import SqlValue, bind, computed_value, constant

_ZONE_OFFSET = EngineFunction("zone_offset", COORDINATOR)
# The bits of its first argument.
_OF_WALL_CLOCK = 1
_PREFERS_LATER = 2
_WEST_IS_POSITIVE = 4


def zone_offsets(mode: int, names: Sequence[str], indexes: Int64Array, micros: Int64Array) -> Int64Array:
    """Return the offset of each time in its zone, given as an index into `names`. Raises CallerError."""
    offsets = np.empty_like(micros)
    for index, name in enumerate(interruptible(names)):
        zone = zone_named(name, west_is_positive=bool(mode & _WEST_IS_POSITIVE))
        rows = indexes == index
        if mode & _OF_WALL_CLOCK:
            offsets[rows] = wall_clock_offsets(zone, micros[rows], prefers_later=bool(mode & _PREFERS_LATER))
        else:
            offsets[rows] = offsets_at(zone, micros[rows])
    return offsets


def is_row_zone(zone: SqlValue) -> bool:
    """Return whether a zone argument is a string whose value is not known while planning, or null."""
    return zone.type in (*STRING_TYPES, None) and not zone.is_constant


def at_row_zone(time: SqlValue, zone: SqlValue, calendar: Calendar) -> SqlValue:
    """Convert an instant to its wall-clock time, or such a time to its instant."""
    conventions = calendar.conventions
    is_instant = time.type in INSTANTS
    mode = 0 if is_instant else _OF_WALL_CLOCK
    mode |= _PREFERS_LATER if conventions.prefers_later_instant else 0
    mode |= _WEST_IS_POSITIVE if conventions.west_is_positive else 0
    body = Sql("m {} {}({}, CAST(z AS VARCHAR), m)", "+" if is_instant else "-", _ZONE_OFFSET, mode)
    sql = bind(body, m=micros_of(time, calendar).sql, z=zone.sql)
    return computed_value(sql, LOCAL_TIMESTAMP) if is_instant else instant_from(computed_value(sql, INT64), calendar)


def row_zone_label(
    time: SqlValue, zone: SqlValue, bins: Bins, calendar: Calendar, origin: SqlValue | None = None
) -> SqlValue:
    """Return the label of an instant's wall-clock window. The constant instant `origin` replaces that of `bins`."""

    def build(instant: SqlValue, name: SqlValue) -> SqlValue:
        local = at_row_zone(instant, name, calendar)
        if bins.keeps_offset:
            return instant_from(combine(micros_of(instant, calendar), "-", modulo(local, bins.span_us)), calendar)
        first = constant(bins.origin, INT64) if origin is None else at_row_zone(origin, name, calendar)
        return at_row_zone(computed_value(_window_start(local, first, bins), LOCAL_TIMESTAMP), name, calendar)

    return with_repeatable([time, zone], build)


def _window_start(local: SqlValue, origin: SqlValue, bins: Bins) -> Sql:
    if bins.span_us:
        return bind(Sql("w - {}", floor_mod("(w - o)", bins.span_us)), w=local.sql, o=origin.sql)
    months = Sql("CAST(floor(date_diff('month', o, w) / {width}) * {width} AS INTEGER)", bins.months)
    start = Sql("epoch_us(o + to_months({n} - if(o + to_months({n}) > w, {}, 0)))", months, bins.months)
    return bind(start, w=Sql("make_timestamp({})", local), o=Sql("make_timestamp({})", origin))
