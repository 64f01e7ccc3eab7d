"""Reads the time of each row from the time columns and the zone column."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, tzinfo
from typing import Any, NamedTuple

import numpy as np
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.headers import DAY_OF_YEAR, time_separators
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.records import PartCells, plain_strings
from iotdb_cluster.cli.import_export.files.repeated_hour import (
    RepeatedHourPosition,
    RepeatedHourPositions,
    resolve_repeated_hour,
)
from iotdb_cluster.cli.import_export.files.tags import RowsByTags, TagKey
from iotdb_cluster.cli.import_export.files.times import TimeRule, parse_times
from iotdb_cluster.cli.import_export.files.values import replace_with_null, trim_cells
from iotdb_cluster.cli.import_export.files.zones import zone_of_cell
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.precision import PER_SECOND


def _join_cells(columns: Sequence[Any], names: Sequence[str]) -> Any:
    """Join the cells of the time columns into one string per row."""
    if len(columns) == 1:
        return columns[0]
    parts = []
    for column, separator in zip(columns, time_separators(names), strict=True):
        strings = pc.utf8_trim_whitespace(plain_strings(column))
        if separator != " ":
            strings = pc.replace_substring_regex(strings, r"\.0*$", "")  # some programs write the month 3 as 3.0
        digits = 3 if separator == DAY_OF_YEAR else 2 if separator == ":" else 1
        parts += [separator[:1] if digits == 3 else separator, pc.utf8_lpad(strings, digits, "0")]
    return pc.binary_join_element_wise(*parts[1:], "", null_handling="emit_null")


@dataclass(frozen=True, slots=True)
class TimeColumns:
    """The columns of an input file that together give each row's time and, optionally, its zone."""

    indexes: tuple[int, ...]
    names: tuple[str, ...]
    zone: int | None = None
    zone_header: str = ""
    clock_digits: int | None = None  # if the last column is the time of day: 4 for HHMM, 6 for HHMMSS, 0 for HH:MM

    @property
    def all_indexes(self) -> tuple[int, ...]:
        return self.indexes if self.zone is None else (*self.indexes, self.zone)

    def strings(self, cells: PartCells) -> Any:
        return self.join([cells.columns[index] for index in self.indexes])

    def join(self, columns: Sequence[Any]) -> Any:
        """Return one time per row, given the cells of each time column."""
        if self.clock_digits is None:
            return _join_cells(columns, self.names)
        dates = trim_cells(_join_cells(columns[:-1], self.names[:-1]))
        dates = pc.replace_substring_regex(dates, r"^(\d{4})(\d\d)(\d\d)$", r"\1-\2-\3")
        clocks = replace_with_null(trim_cells(columns[-1]), ("",))
        if self.clock_digits:
            digits = pc.utf8_lpad(pc.replace_substring_regex(clocks, r"\.0$", ""), self.clock_digits, "0")
            separated = r"\1:\2" if self.clock_digits == 4 else r"\1:\2:\3"
            clocks = pc.replace_substring_regex(digits, "^" + r"(\d\d)" * (self.clock_digits // 2) + "$", separated)
        return pc.binary_join_element_wise(dates, clocks, " ")


class RowTimes(NamedTuple):
    """The parsed times of one part of a file. `positions` carries the `repeated_hour` state to the next part."""

    times: Int64Array
    valid: BoolArray
    positions: dict[TagKey, RepeatedHourPosition]


@dataclass(frozen=True, slots=True)
class TimeReader:
    """Parses the time of each row of a file. `is_local` is true if no time has its own UTC offset."""

    columns: TimeColumns
    rule: TimeRule
    is_local: bool
    options: Options = field(compare=False)

    def read(self, cells: PartCells, groups: RowsByTags, previous_positions: RepeatedHourPositions) -> RowTimes:
        strings = self.columns.strings(cells)
        zones: list[tuple[tzinfo, BoolArray]] = []
        if self.columns.zone is None:
            times, valid = parse_times(strings, self.rule)
            zones.append((self.rule.zone, valid))
        else:
            times, valid = parse_times(strings, replace(self.rule, zone=UTC))
            names = pc.dictionary_encode(pc.fill_null(trim_cells(cells.columns[self.columns.zone]), ""))
            codes = np.asarray(names.indices)
            for code in np.unique(codes[valid]).tolist():
                zone = zone_of_cell(names.dictionary[code].as_py(), self.columns.zone_header, self.options)
                rows = valid & (codes == code)
                times[rows] = parse_times(strings.filter(rows), replace(self.rule, zone=zone))[0]
                zones.append((zone, rows))
        positions = dict(previous_positions)
        for zone, rows in zones:
            if self.is_local and zone.utcoffset(None) is None:
                positions = resolve_repeated_hour(times, rows, groups, zone, PER_SECOND[self.rule.precision], positions)
        return RowTimes(times, valid, positions)
