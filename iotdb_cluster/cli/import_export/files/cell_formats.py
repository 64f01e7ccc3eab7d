"""Decides how the numbers of each column are written: their decimal separator, unit of measure and sign."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from iotdb_cluster.cli.import_export.files.column_roles import sample_cells
from iotdb_cluster.cli.import_export.files.decisions import Decision, decide
from iotdb_cluster.cli.import_export.files.evidence import ColumnEvidence
from iotdb_cluster.cli.import_export.files.headers import parse_header
from iotdb_cluster.cli.import_export.files.options import DataFileError, Suffix
from iotdb_cluster.cli.import_export.files.signs import CompassColumn, check_suffix, check_unit, choose_suffix
from iotdb_cluster.cli.import_export.files.survey import FileSurvey
from iotdb_cluster.cli.import_export.files.values import CellFormat


class FormatChoices:
    """The cell formats that follow from a survey. `decimal` is set if an option or the file's format fixes it."""

    def __init__(
        self, survey: FileSurvey, decimal: str | None, renamed: Mapping[int, str], suffixes: Mapping[int, Suffix]
    ) -> None:
        self._survey = survey
        self._layout = survey.table.layout
        self._decimal = decimal
        self._file_separators = {mark for evidence in survey.columns.values() for mark in _separators(evidence)}
        self._compass = {
            index: CompassColumn(self._header(index), renamed.get(index, ""), evidence.compass, suffixes.get(index))
            for index, evidence in survey.columns.items()
            if evidence.compass.suffixes
        }
        self._suffixes = {index: choose_suffix(each, self._compass.values()) for index, each in self._compass.items()}

    @property
    def formats(self) -> dict[int, CellFormat]:
        return {index: self._format(index, surveyed) for index, surveyed in self._survey.cell_formats.items()}

    def check_decimals(self, strings: Collection[int]) -> None:
        """Raise `DataFileError` if the decimal separator of a column is ambiguous, unless it is among `strings`."""
        for index, evidence in self._survey.columns.items():
            if index not in strings and self._separator(evidence).is_open:
                raise DataFileError(
                    f"{self._ambiguity(index)}, and no other value resolves the ambiguity: use --decimal , or "
                    "--decimal ."
                )

    def check_signs(self, indexes: Collection[int], typed: Collection[int]) -> None:
        """Raise `DataFileError` if the suffix of these numbers may be their sign. --type names those in `typed`."""
        for index in indexes:
            if (unit := self._survey.cell_formats[index].unit) and index not in typed:
                check_unit(unit, self._header(index), sample_cells(self._layout, index))
            if index in self._compass:
                check_suffix(self._compass[index], self._suffixes[index], has_type=index in typed)

    def _header(self, index: int) -> str:
        return parse_header(self._layout.names[index]).text or str(index + 1)

    def _format(self, index: int, surveyed: CellFormat) -> CellFormat:
        evidence = self._survey.columns.get(index, ColumnEvidence())
        is_signed = index in self._suffixes and self._suffixes[index].reading is Suffix.HEMISPHERE
        unit = "" if is_signed else surveyed.unit or _unit(evidence)
        separator = self._separator(evidence)
        # In a column with both separators, that of the first rows stays, and the other cells are not numbers.
        decimal = surveyed.decimal if len(_separators(evidence)) > 1 else separator.reading
        return replace(surveyed, decimal=decimal, unit=unit, has_hemispheres=is_signed)

    def _separator(self, evidence: ColumnEvidence) -> Decision[str]:
        # If the columns of a file disagree, --decimal is for those that do not show their own separator.
        has_own = len(self._file_separators) > 1 and len(_separators(evidence)) == 1 and not self._survey.table.decimal
        return decide(
            ".,",
            option=[self._decimal] if self._decimal and not has_own else (),
            possible=_separators(evidence) or self._file_separators,
            usual=() if self._ambiguous_number(evidence) else ["."],
        )

    def _ambiguous_number(self, evidence: ColumnEvidence) -> str:
        """Return a number for which no separator is usual, such as 1,234, or 1.234 between semicolons."""
        if 2 * evidence.numbers <= evidence.cells or _separators(evidence):
            return ""
        return evidence.ambiguous_comma or (evidence.ambiguous_point if self._layout.dialect.separator == ";" else "")

    def _ambiguity(self, index: int) -> str:
        number = self._ambiguous_number(self._survey.columns[index])
        fraction = number.replace(",", ".")
        return f"column {self._header(index)}: {number} may be {fraction.replace('.', '')} or {fraction}"


def _separators(evidence: ColumnEvidence) -> set[str]:
    """Return the decimal separators that a column's values prove."""
    return {mark for mark, occurs in ((".", evidence.has_decimal_point), (",", evidence.has_decimal_comma)) if occurs}


def _unit(evidence: ColumnEvidence) -> str:
    is_unit = evidence.non_numeric * 2 > evidence.cells or evidence.unit in ("%", "°C", "°F")
    # In 900, 1.2k, 3k the letter is a factor. Dropping it would change the values.
    is_factor = evidence.unit == "k" or (evidence.numbers and evidence.unit in ("K", "M", "G", "B"))
    return evidence.unit if is_unit and not is_factor else ""
