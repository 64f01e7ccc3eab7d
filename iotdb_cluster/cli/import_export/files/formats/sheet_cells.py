"""Handles what a spreadsheet's raw cell values omit: merged ranges, and codes that look like numbers."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from iotdb_cluster.cli.import_export.files.records import csv_field
from iotdb_cluster.cli.import_export.files.rounding import is_identifier_name
from iotdb_cluster.cli.import_export.files.tags import is_value_name
from iotdb_cluster.cli.import_export.files.values import NO_VALUE

SPELLINGS_MAX = 1_000  # distinct decimals that are compared per column
_VALUE = re.compile(r"[+-]?\d[\d\s.,:/TZ+-]*(?:[AP]M)?")
_NUMBER = re.compile(r"[+-]?\d+(?:\.\d+)?(?:[eE][+-]?\d+)?")
_SHORTEST_NUMBER = re.compile(r"-?(?:0|[1-9]\d*)(?:\.\d*[1-9])?")
_FRACTION = re.compile(r"\d+\.\d*[1-9]0*")
_CODE = re.compile(r"\d+[eE]\d+|\+\d{9,}")  # programs write a reading as 1.2E4 or 1E+04
_LABEL_NAME = re.compile(r"(?i)(?:^|[\W_])(?:fw|firmware|ver|\w*version|revision|release|build|batch|lot|sku)\W*$")


class MergedRange(NamedTuple):
    """The first column of a merged range. Rows and columns count from 0."""

    top: int
    bottom: int
    column: int


def fill_merged(rows: Iterable[list[str]], ranges: Iterable[MergedRange]) -> Iterator[list[str]]:
    """Repeat the value of each merged range in its other rows. Titles, headers and empty rows are unchanged."""
    pending = sorted(ranges, reverse=True)
    active: dict[MergedRange, str] = {}
    in_data = False
    for index, row in enumerate(rows):
        while pending and pending[-1].top <= index:
            merged = pending.pop()
            active[merged] = row[merged.column] if merged.column < len(row) else ""
        if active:
            in_data = in_data or any(map(_VALUE.fullmatch, row))
            if in_data and any(row):
                for merged, value in active.items():
                    row += [""] * (merged.column + 1 - len(row))
                    row[merged.column] = row[merged.column] or value
            active = {merged: value for merged, value in active.items() if merged.bottom > index}
        yield row


class SheetColumn:
    """Decides whether the text cells of a column are codes, or readings that were saved as text."""

    def __init__(self) -> None:
        self._is_label = False
        self._is_shared = False  # the value column of a narrow table, in which each tag has its own type
        self._in_data = False
        self._has_number_cells = False
        self._has_codes = False
        self._spellings: dict[str, str] = {}
        self._has_collision = False  # such as 1.1 and 1.10

    def add(self, value: object) -> None:
        """Examine the next cell of the column."""
        if isinstance(value, int | float):
            self._in_data = self._has_number_cells = True
        elif isinstance(value, str) and _NUMBER.fullmatch(value):
            self._in_data = True
            if _CODE.fullmatch(value) or (self._is_label and not _SHORTEST_NUMBER.fullmatch(value)):
                self._has_codes = True
            elif len(self._spellings) < SPELLINGS_MAX and _FRACTION.fullmatch(value):
                self._has_collision |= self._spellings.setdefault(value.rstrip("0"), value) != value
        elif isinstance(value, str) and not self._in_data:
            self._is_label |= is_identifier_name(value) or _LABEL_NAME.search(value) is not None
            self._is_shared |= is_value_name(value, state=True)

    def field(self, text: str) -> str:
        """Return a cell as a CSV field. Codes are quoted, so that the import infers a string type."""
        if self._is_shared:
            return csv_field(text, quote=self._has_codes and _CODE.fullmatch(text) is not None)
        is_code = self._has_codes or (self._has_collision and not self._has_number_cells)
        return (
            csv_field(text.strip(), quote=True) if is_code and text.strip() not in ("", *NO_VALUE) else csv_field(text)
        )
