"""Rewrites the words in times, such as `odp.` and `CEST`, as AM, PM and offsets, and suggests patterns for others."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import permutations
from typing import Any

import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.times import TimeRule, parse_times
from iotdb_cluster.cli.import_export.files.values import trim_cells
from iotdb_cluster.cli.import_export.files.zones import ZONE_ABBREVIATIONS, zone_of_cell

_HALVES = {
    "AM": r"dop\.?|vorm\.?|de\.|ap\.|f\.?m\.?|π\.?μ\.?|ÖÖ|上午|午前|오전|ص|a\.\x{a0}m\.",
    "PM": r"odp\.?|pop\.?|nachm\.?|du\.|ip\.|e\.?m\.?|μ\.?μ\.?|ÖS|下午|午後|오후|م|p\.\x{a0}m\.",
}
_CLOCK = r"\d{1,2}[:.]\d\d(?:[:.]\d\d(?:[.,]\d+)?)?"
_BLANK = r"[ \x{a0}\x{202f}]?"
_NAME = r"[A-Z]{3,5}"
_OFFSET = r"[+-]\d\d:?\d\d"
_HALF_REWRITES = [
    (rf"({_CLOCK}){_BLANK}(?:{words})( |$)|(?:{words}){_BLANK}({_CLOCK})", rf"\1\3 {half}\2")
    for half, words in _HALVES.items()
] + [(r"[\x{a0}\x{202f}]([AP]M)", r" \1")]
_OFFSET_REWRITES = [
    (rf"{_NAME} ?({_OFFSET})(?: \(.*\))?$|({_OFFSET}) ?\(?{_NAME}\)?$", r"\1\2"),
    (r"(?:UTC|GMT)([+-])(\d(?::\d\d)?)$", r"\10\2"),
    (r"(?:UTC|GMT)([+-]\d\d)$", r"\1"),
]
_ZONE_DIRECTIVES = re.compile(r"%Z ?%z|%z ?\(?%Z\)?|%Z")
_PATTERN_PARTS = (
    (r"\d{1,2}:\d\d:\d\d", "%H:%M:%S"),
    (r"\d{1,2}:\d\d(?!\d)", "%H:%M"),
    (r"(?<=%[SM])( ?)[+-]\d{4}", r"\1%z"),
    (r"%H(.*)(?i:\b[ap]m\b)", r"%I\1%p"),
    (r"(?<!\d)(?:\d{4}(?!\d)|(?:19|20)\d\d(?=\d{4}(?!\d)))", "%Y"),  # alone, or in 20240630
    (r"(?i:\b(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*)", "%b"),
    (r"(?i:\b(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*)", "%a"),
)


@dataclass(frozen=True, slots=True)
class TimeWords:
    """Rewrites the words in one time column. With a pattern, it rewrites only those that %p and %Z stand for."""

    column: str
    options: Options = field(compare=False)

    @property
    def pattern(self) -> str:
        """The user's pattern, adapted to the rewritten cells."""
        pattern = self.options.time_pattern
        return _ZONE_DIRECTIVES.sub("%z", pattern) if self._rewrites_zones else pattern

    @property
    def _rewrites_zones(self) -> bool:
        pattern = self.options.time_pattern
        return not pattern or ("%Z" in pattern and ("%z" in pattern or not self.options.zone_given))

    def rewrite(self, cells: Any) -> Any:
        """Return the cells with AM, PM and numeric offsets. Raise `DataFileError` for an ambiguous zone."""
        cells = trim_cells(cells)
        has_halves = not self.options.time_pattern or self.options.time_pattern.endswith("%p")
        for pattern, replacement in _HALF_REWRITES * has_halves + _OFFSET_REWRITES * self._rewrites_zones:
            cells = pc.replace_substring_regex(cells, pattern, replacement)
        if not self._rewrites_zones:
            return cells
        names = pc.struct_field(pc.extract_regex(cells, rf"[\d ](?P<name>{_NAME})$"), "name")
        for name in sorted(ZONE_ABBREVIATIONS.intersection(pc.unique(names).to_pylist())):
            zone = zone_of_cell(name, self.column, self.options)
            offset = "" if zone.utcoffset(None) is None else f" {datetime(2000, 1, 1, tzinfo=zone):%z}"
            cells = pc.replace_substring_regex(cells, rf"(?:(\d)| ){name}$", rf"\1{offset}")
        return cells


def format_advice(cells: Any) -> str:
    """Say how to import times in an unknown format. A pattern is suggested only if it reads all of these cells."""
    cells = trim_cells(cells)
    cells = cells.filter(pc.not_equal(cells, ""))
    candidates = _patterns_of(cells[0].as_py()) if len(cells) else ()
    patterns = [pattern for pattern in candidates if parse_times(cells, TimeRule(UTC, pattern=pattern))[1].all()]
    if not patterns:
        return "use --time for another column, or rewrite the times in a form such as 2024-06-30 23:15:00"
    advice = "use --time-format " + " or ".join(f"'{pattern}'" for pattern in patterns)
    word = re.search(r"[^\W\d_]{2,}", re.sub("%.", " ", patterns[0]))
    return advice if word is None else f"{advice}, unless '{word[0]}' is a zone or means the afternoon"


def day_after_year_pattern(cell: str) -> str:
    """Return the pattern for a time such as 2024-30-06 23:15."""
    patterns = (pattern for pattern in _patterns_of(cell) if re.search("(?i:%y).*%m.*%d", pattern))
    return re.sub("%m(.*)%d", r"%d\1%m", next(patterns, "%Y-%m-%d %H:%M"))


def _patterns_of(cell: str) -> Iterator[str]:
    """Yield the patterns that have a directive for each number of a cell, and a whole date."""
    template = cell.replace("%", "%%")
    for part, directive in _PATTERN_PARTS:
        template = re.sub(part, directive, template, count=1)
    missing = ["%d"] + ["%m"] * ("%b" not in template) + ["%y"] * ("%Y" not in template)
    clock = [] if "%M" in template else ["%H", "%M", "%S"]
    *texts, end = re.split(r"\d{1,2}", template)
    if len(missing) <= len(texts) <= len(missing) + len(clock):
        for date in permutations(missing):
            pattern = "".join(text + directive for text, directive in zip(texts, (*date, *clock), strict=False)) + end
            if "".join(re.findall("%([dmby])", pattern.replace("%Y", "%y"))).replace("b", "m") in ("dmy", "mdy", "ymd"):
                yield pattern
