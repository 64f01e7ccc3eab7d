"""Reads the time of each row from the time columns and the zone column."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, tzinfo
from typing import Any, NamedTuple

import numpy as np
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.names import DAY_OF_YEAR, signs_between
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.records import Cells, unmarked
from iotdb_cluster.cli.import_export.files.repeated_hour import Position, Positions, resolve
from iotdb_cluster.cli.import_export.files.tags import Groups, Key
from iotdb_cluster.cli.import_export.files.times import TimeRule, moments_of
from iotdb_cluster.cli.import_export.files.values import trimmed
from iotdb_cluster.cli.import_export.files.zones import zone_of_cell
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.precision import PER_SECOND


def joined(columns: Sequence[Any], names: Sequence[str]) -> Any:
    """Join the cells of the time columns into one string per row."""
    if len(columns) == 1:
        return columns[0]
    parts = []
    for column, sign in zip(columns, signs_between(names), strict=True):
        texts = pc.utf8_trim_whitespace(unmarked(column))
        if sign != " ":
            texts = pc.replace_substring_regex(texts, r"\.0*$", "")  # some programs write the month 3 as 3.0
        digits = 3 if sign == DAY_OF_YEAR else 2 if sign == ":" else 1
        parts += [sign[:1] if digits == 3 else sign, pc.utf8_lpad(texts, digits, "0")]
    return pc.binary_join_element_wise(*parts[1:], "", null_handling="emit_null")


@dataclass(frozen=True, slots=True)
class TimeColumns:
    """The columns of an input file that together give each row's time and, optionally, its zone."""

    places: tuple[int, ...]
    names: tuple[str, ...]
    zone: int | None = None
    zone_header: str = ""

    @property
    def all_places(self) -> tuple[int, ...]:
        return self.places if self.zone is None else (*self.places, self.zone)

    def texts(self, cells: Cells) -> Any:
        return joined([cells.columns[place] for place in self.places], self.names)


class RowTimes(NamedTuple):
    """The parsed times of one part of a file. `positions` carries the `repeated_hour` state to the next part."""

    times: Int64Array
    valid: BoolArray
    positions: dict[Key, Position]


@dataclass(frozen=True, slots=True)
class Clock:
    """Parses the time of each row of a file. `is_local` is true if no time has its own UTC offset."""

    columns: TimeColumns
    rule: TimeRule
    is_local: bool
    options: Options = field(compare=False)

    def read(self, cells: Cells, groups: Groups, before: Positions) -> RowTimes:
        texts = self.columns.texts(cells)
        zones: list[tuple[tzinfo, BoolArray]] = []
        if self.columns.zone is None:
            times, valid = moments_of(texts, self.rule)
            zones.append((self.rule.zone, valid))
        else:
            times, valid = moments_of(texts, replace(self.rule, zone=UTC))
            names = pc.dictionary_encode(pc.fill_null(trimmed(cells.columns[self.columns.zone]), ""))
            codes = np.asarray(names.indices)
            for code in np.unique(codes[valid]).tolist():
                zone = zone_of_cell(names.dictionary[code].as_py(), self.columns.zone_header, self.options)
                rows = valid & (codes == code)
                times[rows] = moments_of(texts.filter(rows), replace(self.rule, zone=zone))[0]
                zones.append((zone, rows))
        positions = dict(before)
        for zone, rows in zones:
            if self.is_local and zone.utcoffset(None) is None:
                positions = resolve(times, rows, groups, zone, PER_SECOND[self.rule.precision], positions)
        return RowTimes(times, valid, positions)
