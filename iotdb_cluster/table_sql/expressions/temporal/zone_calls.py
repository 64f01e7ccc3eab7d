"""The engine's function `convert_time(mode, zone, micros)`, through which SQL converts times between zones.

DuckDB's own functions would use its own rules, so the engine calls Python for each vector of rows.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.zone_rules import region, region_names, region_with_rules
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.table_sql.expressions.temporal.zones import Conversion, convert_times, zone_named
from iotdb_cluster.table_sql.expressions.tree import COORDINATOR, EngineFunction, Literal, Sql, SqlArgument

CONVERT_TIME = "convert_time"
# The mode is a `Conversion` with these bits.
_IS_USER_TEXT = 16  # the zone may also be an offset or abbreviation, in any case
_WEST_IS_POSITIVE = 32


class ZoneFunction(EngineFunction):
    """The name `convert_time` in a call for one region, or without a `region_name`, for the zone of each row."""

    __slots__ = ("region_name",)

    def __init__(self, region_name: str | None, traits: int) -> None:
        EngineFunction.__init__(self, CONVERT_TIME, traits)
        self.region_name = region_name

    @property
    def regions(self) -> frozenset[str]:
        """The regions on whose rules the result may depend."""
        return region_names() if self.region_name is None else frozenset([self.region_name])


def in_region(conversion: Conversion, name: str, micros: SqlArgument) -> Sql:
    """Return SQL that converts a time in microseconds in a region."""
    function = ZoneFunction(name, 0)
    return Sql("({}({}, {}, {}))", function, conversion.value, Literal(name), micros)


def in_row_zone(conversion: Conversion, zone: SqlArgument, micros: SqlArgument, *, west_is_positive: bool) -> Sql:
    """Return SQL that converts a time in microseconds in the zone that a string names."""
    mode = conversion | _IS_USER_TEXT | (_WEST_IS_POSITIVE if west_is_positive else 0)
    return Sql("({}({}, CAST({} AS VARCHAR), {}))", ZoneFunction(None, COORDINATOR), mode, zone, micros)


def converted_in_region(mode: int, name: str, micros: Int64Array, rules: Mapping[str, bytes]) -> Int64Array:
    """Compute a call of `in_region`. The coordinator's `rules` replace those of this node. Raises CallerError."""
    zone = region_with_rules(name, rules[name]) if name in rules else region(name)
    return convert_times(Conversion(mode), zone, micros)


def has_row_zones(mode: int) -> bool:
    return bool(mode & _IS_USER_TEXT)


def converted_in_row_zones(mode: int, names: Sequence[str], indexes: Int64Array, micros: Int64Array) -> Int64Array:
    """Compute a call of `in_row_zone`, with each zone given as an index into `names`. Raises CallerError."""
    results = np.empty_like(micros)
    for index, name in enumerate(interruptible(names)):
        zone = zone_named(name, west_is_positive=bool(mode & _WEST_IS_POSITIVE))
        rows = indexes == index
        results[rows] = convert_times(Conversion(mode % _IS_USER_TEXT), zone, micros[rows])
    return results
