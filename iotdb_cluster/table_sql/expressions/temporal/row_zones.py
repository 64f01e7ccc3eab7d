"""Conversions in a time zone that each row names, as in `time AT TIME ZONE tz`."""

from __future__ import annotations

from functools import partial

from iotdb_cluster.table_sql.expressions.monotonic import follows
from iotdb_cluster.table_sql.expressions.preimages import Deviation
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.temporal.conversions import instant_from, micros_of, with_repeatable
from iotdb_cluster.table_sql.expressions.temporal.zone_calls import in_row_zone
from iotdb_cluster.table_sql.expressions.temporal.zones import CHANGES_APART_US, Conversion
from iotdb_cluster.table_sql.expressions.times import Calendar, floor_mod
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import INSTANTS, INT64, LOCAL_TIMESTAMP, STRING_TYPES
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, constant


def is_row_zone(zone: SqlValue) -> bool:
    """Return whether a zone argument is a string whose value is not known while planning, or null."""
    return zone.type in (*STRING_TYPES, None) and not zone.is_constant


def at_row_zone(time: SqlValue, zone: SqlValue, calendar: Calendar) -> SqlValue:
    """Convert an instant to its wall-clock time, or such a time to its instant."""
    micros = micros_of(time, calendar)
    if time.type in INSTANTS:
        local = computed_value(_converted(zone, calendar, Conversion.WALL_CLOCK, micros.sql), LOCAL_TIMESTAMP)
        return follows(local, micros, Deviation(CHANGES_APART_US))
    return instant_from(computed_value(_converted(zone, calendar, calendar.to_instant, micros.sql), INT64), calendar)


def _converted(zone: SqlValue, calendar: Calendar, conversion: Conversion, micros: Sql) -> Sql:
    return in_row_zone(conversion, zone, micros, west_is_positive=calendar.conventions.west_is_positive)


def row_zone_label(
    time: SqlValue, zone: SqlValue, bins: Bins, calendar: Calendar, origin: SqlValue | None = None
) -> SqlValue:
    """Return the label of an instant's wall-clock window. The constant instant `origin` replaces that of `bins`."""

    def build(instant: SqlValue, name: SqlValue) -> SqlValue:
        convert = partial(_converted, name, calendar)
        micros = micros_of(instant, calendar).sql
        first = constant(bins.origin, INT64) if origin is None else at_row_zone(origin, name, calendar)
        if bins.keeps_offset:
            label = bins.label_at_own_offset(micros, first.sql, convert)
        else:
            local = convert(Conversion.WALL_CLOCK if bins.follows_clock_back else Conversion.PEAK_CLOCK, micros)
            label = convert(bins.to_label, _window_start(local, first, bins))
        return instant_from(computed_value(label, INT64), calendar)

    return with_repeatable([time, zone], build)


def _window_start(local: Sql, origin: SqlValue, bins: Bins) -> Sql:
    if bins.span_us:
        return bind(Sql("w - {}", floor_mod("(w - o)", bins.span_us)), w=local, o=origin.sql)
    months = Sql("CAST(floor(date_diff('month', o, w) / {width}) * {width} AS INTEGER)", bins.months)
    start = Sql("epoch_us(o + to_months({n} - if(o + to_months({n}) > w, {}, 0)))", months, bins.months)
    return bind(start, w=Sql("make_timestamp({})", local), o=Sql("make_timestamp({})", origin))
