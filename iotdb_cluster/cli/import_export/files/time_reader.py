"""Reads the time of each row from the time columns and the zone column."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, tzinfo
from typing import Any, NamedTuple

import numpy as np
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.date_orders import OrderChoice
from iotdb_cluster.cli.import_export.files.day_ends import have_offsets, move_midnights
from iotdb_cluster.cli.import_export.files.day_hours import DayHours
from iotdb_cluster.cli.import_export.files.headers import DAY_OF_YEAR, time_separators
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.packed_dates import PackedDate
from iotdb_cluster.cli.import_export.files.records import PartCells, plain_strings
from iotdb_cluster.cli.import_export.files.repeated_hour import (
    DeviceHour,
    RepeatedHourEvidence,
    RepeatedHourPosition,
    RepeatedHourPositions,
    RepeatedHourRun,
    repeat_shifts,
    resolve_repeated_hour,
)
from iotdb_cluster.cli.import_export.files.tags import RowsByTags, TagKey
from iotdb_cluster.cli.import_export.files.time_words import TimeWords
from iotdb_cluster.cli.import_export.files.times import TimeRule, parse_times
from iotdb_cluster.cli.import_export.files.values import replace_with_null, to_mask, trim_cells
from iotdb_cluster.cli.import_export.files.zone_offsets import is_repeated_local_time, near_forward_change, offsets_at
from iotdb_cluster.cli.import_export.files.zones import zone_of_cell
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import INSERTED_TIME_MS_MAX, INT64_MAX
from iotdb_cluster.common.precision import PER_MS, PER_SECOND
from iotdb_cluster.common.time_units import DAY_S
from iotdb_cluster.common.zone_rules import region, region_names

_HOUR_S = 3_600
_PACKED_CLOCKS = {4: (r"^0*(\d\d)(\d\d)$", r"\1:\2"), 6: (r"^0*(\d\d)(\d\d)(\d\d(?:\.\d+)?)$", r"\1:\2:\3")}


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
    has_hours: bool = False  # the last column has hours, which may be counted from midnight; see `day_hours`
    packed: PackedDate | None = None  # the form of the first column, if its dates lack separators
    words: TimeWords | None = None  # set if the times have words that must be rewritten

    @property
    def all_indexes(self) -> tuple[int, ...]:
        return self.indexes if self.zone is None else (*self.indexes, self.zone)

    def strings(self, cells: PartCells) -> Any:
        return self.join([cells.columns[index] for index in self.indexes])

    def join(self, columns: Sequence[Any]) -> Any:
        """Return one time per row, given the cells of each time column."""
        strings = self._joined(self._unpacked(columns))
        return strings if self.words is None else self.words.rewrite(strings)

    def _unpacked(self, columns: Sequence[Any]) -> Sequence[Any]:
        return columns if self.packed is None else [self.packed.with_separators(columns[0]), *columns[1:]]

    def _joined(self, columns: Sequence[Any]) -> Any:
        if self.clock_digits is None:
            return _join_cells(columns, self.names)
        clocks = replace_with_null(trim_cells(columns[-1]), ("",))
        if self.has_hours:
            clocks = pc.replace_substring_regex(clocks, r"\.0$", "")
        if self.clock_digits:
            digits = pc.binary_join_element_wise("0" * 5, pc.replace_substring_regex(clocks, r"\.0$", ""), "")
            pattern, separated = _PACKED_CLOCKS[self.clock_digits]
            is_packed = pc.match_substring_regex(digits, pattern)
            clocks = pc.if_else(is_packed, pc.replace_substring_regex(digits, pattern, separated), clocks)
        return pc.binary_join_element_wise(self._dates(columns), clocks, " ")

    def day_hours(self, cells: PartCells) -> DayHours:
        columns = self._unpacked([cells.columns[index] for index in self.indexes])
        return DayHours.of(self._dates(columns), columns[-1])

    def _dates(self, columns: Sequence[Any]) -> Any:
        dates = pc.dictionary_encode(_join_cells(columns[:-1], self.names[:-1]))
        distinct = pc.replace_substring_regex(trim_cells(dates.dictionary), r"^(\d{4})(\d\d)(\d\d)$", r"\1-\2-\3")
        return distinct.take(dates.indices)


def _end_last_interval(seconds: Int64Array, is_skipped: BoolArray, zone: tzinfo) -> BoolArray:
    """Find the instant of a change where a log writes it as 02:00 instead of 03:00, as in 01:45, 02:00, 03:15."""
    skipped, others = np.unique(seconds[is_skipped]), seconds[~is_skipped]
    changes = skipped[offsets_at(skipped - 1, zone) != offsets_at(skipped, zone)]
    ends = [
        change
        for change in changes.tolist()
        if change not in others
        and all(((steps > 0) & (steps <= _HOUR_S)).any() for steps in (change - others, others - change))
    ]
    return np.isin(seconds, ends)


def _is_date(text: str, seconds: Int64Array, zone: tzinfo) -> bool:
    """Return whether a time is a date alone, which means the start of its day even where midnight occurs twice."""
    return ":" not in text and not ((seconds + offsets_at(seconds, zone)) % DAY_S).any()


class ParsedTimes(NamedTuple):
    """Times in which a repeated hour is still its first occurrence. `zones` has the rows that are read in each zone."""

    strings: Any
    times: Int64Array
    valid: BoolArray
    zones: list[tuple[tzinfo, BoolArray]]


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
    counted_days: Mapping[str, int] = field(default_factory=dict)  # see `DayHourEvidence.counted_days`
    order_choice: OrderChoice | None = field(default=None, compare=False)  # if the order was inferred
    lone_hours: frozenset[DeviceHour] = frozenset()  # the hours to which --repeated-hour applies
    is_mixed: bool = False  # only some times have their own UTC offset

    @property
    def latest_time(self) -> int:
        """The latest time that the server accepts."""
        return min(INSERTED_TIME_MS_MAX * PER_MS[self.rule.precision], INT64_MAX)

    def read(self, cells: PartCells, groups: RowsByTags, previous_positions: RepeatedHourPositions) -> RowTimes:
        if cells.times is not None:
            return RowTimes(cells.times, np.ones(len(cells.times), np.bool_), {})
        return self.resolve(self.parse(cells), groups, previous_positions)

    def parse(self, cells: PartCells) -> ParsedTimes:
        strings = self.columns.strings(cells)
        ends_days = self.options.midnight == "end"
        zones: list[tuple[tzinfo, BoolArray]] = []
        if self.columns.zone is None:
            times, valid = parse_times(strings, self.rule)
            if ends_days:
                move_midnights(strings, times, self.rule)
            is_counted = self._count_hours(cells, times)
            zones.append((self.rule.zone, valid & ~is_counted))
            valid = valid | is_counted
        else:
            times, valid = parse_times(strings, replace(self.rule, zone=UTC))
            names = pc.dictionary_encode(pc.fill_null(trim_cells(cells.columns[self.columns.zone]), ""))
            codes = np.asarray(names.indices)
            for code in np.unique(codes[valid]).tolist():
                zone = zone_of_cell(names.dictionary[code].as_py(), self.columns.zone_header, self.options)
                rows = valid & (codes == code)
                zone_strings, rule = strings.filter(rows), replace(self.rule, zone=zone)
                zone_times = parse_times(zone_strings, rule)[0]
                if ends_days:
                    move_midnights(zone_strings, zone_times, rule)
                times[rows] = zone_times
                zones.append((zone, rows))
        return ParsedTimes(strings, times, valid, zones)

    def resolve(
        self,
        parsed: ParsedTimes,
        groups: RowsByTags,
        previous_positions: RepeatedHourPositions,
        evidence: RepeatedHourEvidence | None = None,
    ) -> RowTimes:
        """Move, in place, the times that belong in the second occurrence of a repeated hour."""
        strings, times, valid, zones = parsed
        positions, per_second = dict(previous_positions), PER_SECOND[self.rule.precision]
        for zone, rows in zones:
            if not (self.is_local or self.is_mixed) or zone.utcoffset(None) is not None:
                continue
            local_rows = self._without_exact_repeats(parsed, rows, zone) if self.is_mixed else rows
            runs, positions = resolve_repeated_hour(times, local_rows, groups, zone, per_second, positions)
            for run in runs:
                text = plain_strings(strings.take(run.rows[:1]))[0].as_py()
                if len(run.rows) == 1 and _is_date(text, run.first_times // per_second, zone):
                    continue
                if evidence is not None:
                    evidence.add(run, self._explain_repeated(text, zone, run))
                is_second = self.options.repeated_hour == "second" if run.hour in self.lone_hours else run.is_second
                times[run.rows] += run.shift * is_second
        return RowTimes(times, valid, positions)

    def _without_exact_repeats(self, parsed: ParsedTimes, rows: BoolArray, zone: tzinfo) -> BoolArray:
        """Return the rows without those in a repeated hour whose own offset has already placed them."""
        indexes = np.flatnonzero(rows)
        indexes = indexes[repeat_shifts(parsed.times[indexes] // PER_SECOND[self.rule.precision], zone) > 0]
        remaining = rows.copy()
        if len(indexes):
            remaining[indexes] = ~have_offsets(parsed.strings.take(indexes), self.rule)
        return remaining

    def _count_hours(self, cells: PartCells, times: Int64Array) -> BoolArray:
        if not self.counted_days:
            return np.zeros(len(times), np.bool_)
        return self.columns.day_hours(cells).count_from_midnight(self.counted_days, self.rule.precision, times)

    def is_repeated_elsewhere(self, cells: PartCells, row: int) -> bool:
        """Return whether a row's local time occurs twice in some region, but only once in the chosen zone."""
        if not self.is_local or self.columns.zone is not None:
            return False
        times, valid = parse_times(self.columns.strings(cells)[row : row + 1], replace(self.rule, zone=UTC))
        second = int(times[0]) // PER_SECOND[self.rule.precision]
        if not valid[0] or is_repeated_local_time(self.rule.zone, second):
            return False
        return any(is_repeated_local_time(region(name), second) for name in region_names())

    def skipped_time(self, parsed: ParsedTimes) -> str:
        """Explain the first time that does not exist because the clocks go forward; "" if there is none."""
        per_second = PER_SECOND[self.rule.precision]
        for zone, is_in_zone in parsed.zones:
            if zone.utcoffset(None) is not None:
                continue
            rows = np.flatnonzero(is_in_zone)
            rows = rows[near_forward_change(parsed.times[rows] // per_second, zone)]
            if not len(rows):
                continue
            strings, rule = plain_strings(parsed.strings.take(rows)), replace(self.rule, zone=zone)
            local, times = (parse_times(parsed.strings.take(rows), each)[0] for each in (replace(rule, zone=UTC), rule))
            offsets = (local - times) // per_second
            is_skipped = (offsets != offsets_at(times // per_second, zone)) & ~have_offsets(strings, rule)
            # A date alone means the start of its day, even where the clocks skip midnight.
            is_skipped &= (local % (DAY_S * per_second) != 0) | to_mask(pc.match_substring(strings, ":"))
            is_skipped &= ~_end_last_interval(times // per_second, is_skipped, zone)
            for row in np.flatnonzero(is_skipped)[:1].tolist():
                return self._explain_skipped(strings[row].as_py(), zone, int(offsets[row]))
        return ""

    def _explain_skipped(self, time: str, zone: tzinfo, offset_s: int) -> str:
        return (
            f"{time} does not exist in {zone}, where the clocks go forward at that time: "
            f"use {self._fixed_zone_advice(zone, offset_s)}"
            "--shift-skipped-times to read such times with the offset from before the change"
        )

    def _explain_repeated(self, time: str, zone: tzinfo, run: RepeatedHourRun) -> str:
        offset_s = int(offsets_at((run.first_times[:1] + run.shift) // PER_SECOND[self.rule.precision], zone)[0])
        return (
            f"{time} occurs twice in {zone}, where the clocks go back, and the order of the rows does not show which "
            f"is meant: use {self._fixed_zone_advice(zone, offset_s)}"
            "--repeated-hour first or second for the time before or after the change"
        )

    def _fixed_zone_advice(self, zone: tzinfo, offset_s: int) -> str:
        """Return the start of a list of remedies, which suggests a fixed offset; "" if a column gives the zone."""
        if self.columns.zone is not None:
            return ""
        hours, minutes = divmod(abs(offset_s) // 60, 60)
        option = f"--zone {'-' if offset_s < 0 else '+'}{hours:02}:{minutes:02}"
        if zone != self.options.zone:
            option += " --force-zone"
        return f"{option} if the source keeps standard time all year, or "
