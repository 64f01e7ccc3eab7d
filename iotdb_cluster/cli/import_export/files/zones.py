"""Finds the time zone of an input file in a header, above the table, or in a separate column."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import lru_cache
from typing import NamedTuple
from zoneinfo import ZoneInfo

from iotdb_cluster.cli.import_export.files.headers import normalize_header, parse_header
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.common.zone_rules import region

# Hours east of UTC.
_ABBREVIATIONS = {
    "UTC": 0,
    "GMT": 0,
    "WET": 0,
    "WEST": 1,
    "CET": 1,
    "MEZ": 1,
    "CEST": 2,
    "MESZ": 2,
    "EET": 2,
    "EEST": 3,
    "EST": -5,
    "EDT": -4,
    "CDT": -5,
    "MST": -7,
    "MDT": -6,
    "PST": -8,
    "PDT": -7,
    "AKST": -9,
    "AKDT": -8,
    "HST": -10,
    "ADT": -3,
    "NST": -3.5,
    "NDT": -2.5,
    "MSK": 3,
    "SAST": 2,
    "SGT": 8,
    "HKT": 8,
    "JST": 9,
    "KST": 9,
    "AWST": 8,
    "ACST": 9.5,
    "ACDT": 10.5,
    "AEST": 10,
    "AEDT": 11,
    "NZST": 12,
    "NZDT": 13,
}
_AMBIGUOUS = frozenset({"CST", "IST", "BST", "AST"})  # each is used for several zones
ZONE_ABBREVIATIONS = _AMBIGUOUS.union(_ABBREVIATIONS)
_USGS_COLUMN, _USGS_ZONES = "tz_cd", {"CST": -6, "AST": -4}
_ZONE_NAMES = frozenset({"tz", _USGS_COLUMN, "timezone", "time_zone", "utc_offset", "tz_offset", "zeitzone", "tzid"})
_OFFSET = re.compile(r"(?:UTC|GMT)?\s?([+-])(\d{1,2})(?::?([0-5]\d))?")
_HOURS = re.compile(r"[+-]?\d{1,2}(?:\.(?:0+|50?|[27]5))?")
_REGION = re.compile(r"[A-Z][A-Za-z]+/[A-Z][A-Za-z_/+\d-]+")
_IN_HEADER = re.compile(
    rf"(?<![A-Za-z])(?:(?i:UTC|GMT)(?:\s?[+-]\d{{1,2}}(?::?\d\d)?)?|{_REGION.pattern}|[A-Z]{{3,4}})(?![A-Za-z])"
)
_ZONE_LABEL = re.compile(
    r"(?i:\b(?:time[ _-]?zone(?:[ _]offset)?|tz|zeitzone|fuseau horaire|zona horaria|(?:utc|gmt)[ _-]?offset)\b)"
    r"(?:\s*[(\[]h\w*[)\]])?\s*(?:[:=]|is\b)?"
)
_TIMES_ARE_IN = re.compile(r"(?i:\b(?:time|time ?stamp|date)s?(?: (?:are|is|given|shown|reported|recorded|in))+ )")
_HOURS_MAX = 14


@lru_cache(maxsize=4_096)
def _parse_zone(text: str) -> tzinfo | None:
    """Parse an offset, an unambiguous abbreviation or a region."""
    hours = 0 if text == "Z" else _ABBREVIATIONS.get(text.upper() if text.upper() in ("UTC", "GMT") else text)
    if offset := _OFFSET.fullmatch(text.upper()):
        hours = (int(offset[2]) + int(offset[3] or 0) / 60) * (-1 if offset[1] == "-" else 1)
    if hours is not None:
        return timezone(timedelta(hours=hours)) if abs(hours) <= _HOURS_MAX else None
    try:
        return region(text) if _REGION.fullmatch(text) else None
    except ValueError:
        return None


def zone_of_cell(text: str, header: str, options: Options) -> tzinfo:
    """Return the zone that a cell of the zone column names. `--zone` applies if it is unknown or ambiguous."""
    zone = _parse_zone(text)
    if zone is None and _HOURS.fullmatch(text) and abs(float(text)) <= _HOURS_MAX:
        zone = timezone(timedelta(hours=float(text)))
    if zone is not None:
        return zone
    if options.zone_given:
        seasons = (datetime(2025, month, 15, tzinfo=options.zone) for month in (1, 7))
        return next((timezone(day.utcoffset() or timedelta()) for day in seasons if day.tzname() == text), options.zone)
    if normalize_header(header) == _USGS_COLUMN and text in _USGS_ZONES:
        return timezone(timedelta(hours=_USGS_ZONES[text]))
    problem = "can mean several zones" if text in _AMBIGUOUS else "is not a known zone"
    raise DataFileError(f"column {header}: '{text}' {problem}: use --zone, such as --zone America/Chicago")


def find_zone_column(layout: FileLayout, others: Sequence[int]) -> int | None:
    """Return the column, among `others`, that gives the zone of each row."""
    for index in others:
        cells = {row[index].strip() for row in layout.sample if index < len(row)} - {""}
        name = normalize_header(parse_header(layout.names[index]).text)
        are_zones = all(cell in _AMBIGUOUS or _parse_zone(cell) for cell in cells)
        # EST or +1 alone could be any kind of value, so the name has to agree.
        is_evident = name in ("zone", "") or all("/" in cell or ":" in cell for cell in cells)
        are_numbers = all(_HOURS.fullmatch(cell) for cell in cells)
        is_likely = are_zones and not are_numbers and (is_evident or "tz" in name or "zone" in name)
        if cells and (name in _ZONE_NAMES or is_likely):
            return index
    return None


def _zone_statements(preamble: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield the texts above a table that say in which zone its times are."""
    for row, below in zip(preamble, [*preamble[1:], ()], strict=False):
        cells = [cell.strip(" #\t") for cell in row]
        for index, cell in enumerate(cells):
            following = " ".join(cells[index + 1 : index + 2])
            if "/" in cell and _parse_zone(cell) is not None:
                yield cell
            elif label := _ZONE_LABEL.search(cell):
                is_heading = len(below) == len(cells) and index > 0 and _stated_zone(following) is None
                value = cell[label.end() :].strip() or (below[index].strip() if is_heading else following)
                if value:
                    yield value
            elif phrase := _TIMES_ARE_IN.search(cell):
                name = _IN_HEADER.match(cell, phrase.end())
                if name and (name[0] in _AMBIGUOUS or _parse_zone(name[0]) is not None):
                    yield cell[phrase.end() :]


def _stated_zone(text: str) -> tzinfo | None:
    """Parse a statement of a zone. Return None if it leaves daylight saving time open, as `(UTC+01:00) Rome` does."""
    regions = [zone for name in _REGION.findall(text) if (zone := _parse_zone(name)) is not None]
    text = re.sub(r"(?i:coordinated universal time)", "", text).strip(" .()[]\"'") or text
    if _HOURS.fullmatch(text) and abs(float(text)) <= _HOURS_MAX:
        return timezone(timedelta(hours=float(text)))
    return regions[0] if regions else _parse_zone(text)


class ZoneChoice(NamedTuple):
    """The zone of times without an offset, with a description of where it comes from."""

    zone: tzinfo
    description: str


def default_zone(layout: FileLayout, time: Sequence[int], options: Options, *, is_needed: bool) -> ZoneChoice:
    """Choose the zone of times without an offset.

    If the file has such times (`is_needed`), raise `DataFileError` for an unclear statement above the table, a
    statement that contradicts --zone, or a doubt about the machine's zone.
    """
    fallback = ZoneChoice(options.zone, options.zone_name)
    try:
        stated = _zone_of_file(layout, time, is_needed=is_needed)
    except DataFileError:
        if not options.zone_given:
            raise
        return fallback  # the option answers the question
    if options.zone_doubt and is_needed and not stated:
        raise DataFileError(
            f"the times have no offset, and {options.zone_doubt}: use --zone, such as --zone Europe/Berlin"
        )
    if not stated:
        return fallback
    if not options.zone_given:
        return stated[0]
    if is_needed and not options.force_zone and not may_mean(stated[0].zone, options.zone):
        raise DataFileError(
            f"--zone {options.zone_name} contradicts the zone {stated[0].description}: omit --zone if the file is "
            "right, or add --force-zone"
        )
    return fallback


def may_mean(stated: tzinfo, given: tzinfo) -> bool:
    """Return whether a stated zone may stand for the given one, as CET often does for Europe/Berlin all year."""
    stated_offsets, given_offsets = (
        {datetime(2025, month, 15, tzinfo=zone).utcoffset() for month in (1, 7)} for zone in (stated, given)
    )
    return stated_offsets == given_offsets or (stated != UTC and stated_offsets < given_offsets)


def header_zone(layout: FileLayout, indexes: Sequence[int], options: Options) -> tzinfo | None:
    """Return the zone in the header of these columns, if any. An ambiguous one is --zone, or raises `DataFileError`."""
    try:
        return next((stated.zone for stated in _zone_of_headers(layout, indexes)), None)
    except DataFileError:
        if not options.zone_given:
            raise
        return options.zone


def _zone_of_headers(layout: FileLayout, time: Sequence[int]) -> list[ZoneChoice]:
    for header in layout.headers_of(time):
        for text in _IN_HEADER.findall(header):
            if text in _AMBIGUOUS:
                raise DataFileError(f"column {header}: {text} can mean several zones: use --zone")
            if (zone := _parse_zone(text)) is not None:
                return [ZoneChoice(UTC if zone == UTC else zone, f"{text}, from the column")]
    return []


def _zone_of_file(layout: FileLayout, time: Sequence[int], *, is_needed: bool) -> list[ZoneChoice]:
    """Return the zone that the time's header or else a line above the table states, if any."""
    if in_header := _zone_of_headers(layout, time):
        return in_header
    stated = {_stated_zone(text): text for text in _zone_statements(layout.preamble)}
    regions: list[tzinfo | None] = [zone for zone in stated if isinstance(zone, ZoneInfo)]
    zones = regions or list(stated)
    if len(zones) == 1 and zones[0] is not None:
        return [ZoneChoice(zones[0], f"{stated[zones[0]]}, from the file")]
    if stated and is_needed:
        raise DataFileError(
            f"the file gives its time zone as {' and '.join(map(repr, stated.values()))}, which is unknown or "
            "ambiguous: use --zone, such as --zone Europe/Berlin or --zone +01:00"
        )
    return []
