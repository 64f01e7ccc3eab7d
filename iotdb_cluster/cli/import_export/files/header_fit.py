"""Decides which columns the names of a header belong to, if the records have more or fewer fields than it."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise

from iotdb_cluster.cli.import_export.files.column_roles import CellShape, classify_cells, is_unix_time, sample_cells
from iotdb_cluster.cli.import_export.files.decisions import Basis, decide, is_majority
from iotdb_cluster.cli.import_export.files.headers import (
    date_parts,
    is_duration_header,
    is_time_of_day_header,
    parse_header,
    suggests_time,
    time_rank,
)
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.plan import NUMBER_TYPES
from iotdb_cluster.tables.catalog import Category, TableColumn

_RECENT_UNIX_TIME = re.compile(r"[12]\d{9}(?:\d{3}){0,3}(?:\.\d*)?")
_YEAR = re.compile(r"(?:19|20)\d\d")
_DECIMAL = re.compile(r"\d+\.\d+")


def fit_header(layout: FileLayout, options: Options, existing: Mapping[str, TableColumn]) -> FileLayout:
    """Return the layout with each name above its column. Raise `DataFileError` if the evidence does not say how.

    `existing` has the columns of the target table, if any.
    """
    header = _Header(layout, options, existing)
    if layout.unnamed:
        return header.with_unnamed_columns()
    if layout.sample and max(map(len, layout.sample)) < layout.width and not options.names:
        header.check_missing_columns()
    return layout


@dataclass(frozen=True)
class _Header:
    """A header and the first records below it. A *shift* is the number of unnamed columns before its first name."""

    layout: FileLayout
    options: Options
    existing: Mapping[str, TableColumn]

    @cached_property
    def names(self) -> list[str]:
        return self.layout.names[: self.layout.width - self.layout.unnamed]

    @cached_property
    def cells(self) -> list[list[str]]:
        return [sample_cells(self.layout, index) for index in range(self.layout.width)]

    @cached_property
    def shapes(self) -> list[CellShape]:
        """The shape of each column. 20.15 is a reading, unless it follows a date and may be named as a time of day."""
        shapes = list(map(classify_cells, self.cells))
        for index, cells in enumerate(self.cells):
            is_after_date = index > 0 and shapes[index - 1] is CellShape.DATE
            may_be_clock = is_after_date and any(map(is_time_of_day_header, self.names))
            is_decimal = is_majority(map(_DECIMAL.fullmatch, cells))
            if shapes[index] is CellShape.TIME_OF_DAY and is_decimal and not may_be_clock:
                shapes[index] = CellShape.NUMBER
        return shapes

    def with_unnamed_columns(self) -> FileLayout:
        """Return the layout with its unnamed columns first, as R writes row names, or last."""
        filled = max((index + 1 for index, cells in enumerate(self.cells) if cells), default=0)
        shift = filled - len(self.names)
        if shift <= 0:  # the records end with a separator, or R's last column is empty
            is_shifted = self._has_row_names and self._best((0, 1), self._fit_of_time_names) == [1]
            return self._shifted(int(is_shifted))

        shifts = 0, shift
        is_like_r = shift == 1 and self.layout.quotes_first_fields and self._has_row_names
        has_split_time = shift == 1 and self.shapes[:2] == [CellShape.DATE, CellShape.TIME_OF_DAY]
        has_clock = has_split_time and not _DECIMAL.fullmatch(self.cells[1][0])
        decision = decide(
            shifts,
            stated=self._best(shifts, self._fit_of_time_names),
            possible=self._best(shifts, self._fit_of_types),
            usual=[shift] if is_like_r or has_split_time else (),
            pattern=self._best(shifts, self._fit_of_hints),
        )
        last, first = (_names_option(self.layout, self._completed_names(each, filled)) for each in shifts)
        counts = f"the header has {len(self.names)} fields but the records have {filled}"
        advice = f"if the names start at the first column, use {last}; if they end at the last, use {first}"
        if decision.is_open or (decision.basis is Basis.CONVENTION and is_like_r and self._fit_of_likely_times(0) > 0):
            raise DataFileError(f"{counts}: {advice}")
        if decision.reading == 0:
            if cause := self._split_values():
                raise DataFileError(f"{counts}, perhaps because {cause}: correct the file, or {advice}")
            self._check_renamed(counts, filled, last)
            # Without a name, a counter among the last columns would be skipped as row numbers.
            return replace(self.layout, names=self._completed_names(0, filled), unnamed=0)
        if shift == 1 and (decision.basis is not Basis.CONVENTION or has_clock or self._has_row_numbers):
            return self._shifted(shift)
        raise DataFileError(f"{counts}: {advice}")

    def check_missing_columns(self) -> None:
        """Raise `DataFileError` unless the times show that it is the last columns that all first records lack."""
        width = max(map(len, self.layout.sample))
        named = self._time_names or [0]
        has_full_time = CellShape.DATETIME in self.shapes
        if not all(
            self.shapes[index] >= CellShape.TIME_OF_DAY or (self._time_likeness(index) and not has_full_time)
            for index in named
        ):
            example = _names_option(self.layout, [f"x{number}" for number in range(1, width + 1)])
            raise DataFileError(
                f"the header has {self.layout.width} fields but the records have {width}, and it is unclear which "
                f"they lack: use {example} with the names of those that they have"
            )

    def _shifted(self, shift: int) -> FileLayout:
        names = [""] * shift + self.layout.names[: self.layout.width - shift]
        return replace(self.layout, names=names, unnamed=0)

    def _completed_names(self, shift: int, width: int) -> list[str]:
        last = [f"column_{index + 1}" for index in range(shift + len(self.names), width)]
        return [""] * shift + self.names + last + [""] * (self.layout.width - width)

    def _check_renamed(self, counts: str, width: int, names_option: str) -> None:
        """Raise `DataFileError` unless an option or the table confirms that it is the last columns that lack names."""
        numbers = [str(index + 1) for index in range(len(self.names), width)]
        missing = [n for n in numbers if n not in self.options.rename and f"column_{n}" not in self.existing]
        if missing:
            renames = " ".join(f"--rename {number}=column_{number}" for number in missing)
            raise DataFileError(
                f"{counts}: if the names are missing at the end, use {renames}; otherwise correct the order in "
                f"{names_option}"
            )

    def _split_values(self) -> str:
        """Return how one named value may have become two fields, or "" if nothing suggests that."""
        for index, shapes in enumerate(pairwise(self.shapes[: len(self.names)]), 1):
            if shapes == (CellShape.DATE, CellShape.TIME_OF_DAY) and index not in self._likely_time_names:
                return "date and time of day share a name"
        numbers = [
            shape is CellShape.NUMBER and index not in self._likely_time_names
            for index, shape in enumerate(self.shapes)
        ]
        has_points = any("." in cell for index, cells in enumerate(self.cells) if numbers[index] for cell in cells)
        if self.layout.dialect.separator == "," and not has_points and (True, True) in pairwise(numbers):
            return "numbers have decimal commas"
        return ""

    # --- evidence -----------------------------------------------------------------------------------------------------

    @staticmethod
    def _best(shifts: tuple[int, int], fit: Callable[[int], float]) -> list[int]:
        """Return the shift that fits better, or none if they are equal."""
        return [] if fit(shifts[0]) == fit(shifts[1]) else [max(shifts, key=fit)]

    @cached_property
    def _time_names(self) -> list[int]:
        """The positions of the names that an option, the table or their meaning make the time."""
        plain = [parse_header(name).text for name in self.names]
        chosen = {text.lower() for text in self.options.time}
        chosen |= {name for name, column in self.existing.items() if column.category is Category.TIME}
        return [
            index
            for index, name in enumerate(plain)
            if name.lower() in chosen or time_rank(name) is not None or index == self._year_name
        ]

    @cached_property
    def _year_name(self) -> int | None:
        """The position of the year's name, if the header names the parts of a date."""
        parts = list(date_parts(parse_header(name).text for name in self.names))
        return parts[0] if len(parts) > 1 else None

    @cached_property
    def _likely_time_names(self) -> list[int]:
        return [
            index
            for index, name in enumerate(self.names)
            if index in self._time_names
            or ((suggests_time(name) or is_time_of_day_header(name)) and not is_duration_header(name))
        ]

    def _time_likeness(self, index: int) -> int:
        """Rate how much the cells of a column look like times, from 0 to 4."""
        cells = self.cells[index]
        if self.shapes[index] >= CellShape.TIME_OF_DAY or is_majority(":" in cell for cell in cells):
            return 4
        if self.shapes[index] is not CellShape.NUMBER:
            return 0
        if is_majority(_RECENT_UNIX_TIME.fullmatch(cell) or _YEAR.fullmatch(cell) for cell in cells):
            return 3
        return 2 if is_unix_time(self.layout, self.shapes, index) else 1

    def _fit_of_time_names(self, shift: int) -> int:
        return sum(
            self._time_likeness(index + shift)
            for index in self._time_names
            if index != self._year_name or self.shapes[index + shift] is CellShape.NUMBER
        )

    def _fit_of_likely_times(self, shift: int) -> int:
        return sum(self._time_likeness(index + shift) > 2 for index in self._likely_time_names)

    def _fit_of_types(self, shift: int) -> int:
        """Count against a shift the numeric columns of the table that it would give times or words."""
        return -sum(
            column.type in NUMBER_TYPES
            and (self.shapes[index] >= CellShape.TIME_OF_DAY or not re.search(r"\d|^$", "".join(self.cells[index])))
            for index, column in self._stored_columns(shift).items()
            if column is not None
        )

    def _fit_of_hints(self, shift: int) -> int:
        """Count the names that suggest the times below them, less the named values that the table does not have."""
        new_values = [
            index
            for index, column in self._stored_columns(shift).items()
            if self.existing and column is None and self._time_likeness(index) < 3
        ]
        return self._fit_of_likely_times(shift) - len(new_values)

    def _stored_columns(self, shift: int) -> dict[int, TableColumn | None]:
        """Return the table's column, if it has one, for each named column of the file."""
        names = (self.options.rename.get(name) or parse_header(name).text for name in self.names)
        return {index: self.existing.get(name.lower()) for index, name in enumerate(names, shift)}

    @cached_property
    def _has_row_names(self) -> bool:
        """Whether the first column can be the index of a data frame: times, or distinct cells that are no readings."""
        cells = self.cells[0]
        has_decimals = self.shapes[0] is CellShape.NUMBER and any("." in cell for cell in cells)
        return self._time_likeness(0) > 1 or (len(set(cells)) == len(self.layout.sample) and not has_decimals)

    @property
    def _has_row_numbers(self) -> bool:
        return all(map(str.isdecimal, self.cells[0])) and self._time_likeness(0) == 1


def _names_option(layout: FileLayout, names: Sequence[str]) -> str:
    """Return the options that replace the header with these names."""
    listed = shlex.quote(",".join(name.replace(",", " ") for name in names))
    return f"--skip-rows {layout.line - 1} --names {listed}" if layout.line > 1 else f"--names {listed}"
