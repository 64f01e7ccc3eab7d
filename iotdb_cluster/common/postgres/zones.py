"""Parses time zones: regions, abbreviations and offsets. The first use of a region reads files."""

from __future__ import annotations

import re
from datetime import timedelta, timezone, tzinfo
from functools import cache
from zoneinfo import ZoneInfo

from iotdb_cluster.common.zone_rules import LOCALTIME, region, region_names, resolve_alias

OFFSET_S_MAX = 19 * 3600 - 1
_ADVICE = "use a name such as 'Europe/Berlin'"
_OFFSET = r"([+-]?)(\d{1,2})(?::([0-5]\d)(?::([0-5]\d))?)?"
_POSIX = re.compile(rf"(?:[A-Z]*|<[^>]*>){_OFFSET}", re.ASCII)
_ISO = re.compile(rf"(?:UTC|GMT)?{_OFFSET}", re.ASCII)
_INTERVAL = re.compile(rf"INTERVAL '(?=.*:){_OFFSET}'", re.ASCII)
_HOURS = re.compile(r"[+-]?\d{1,2}(\.\d*)?", re.ASCII)
_STANDARD_HOURS = {
    "HST": -10, "AKST": -9, "PST": -8, "MST": -7, "CST": -6, "EST": -5, "UTC": 0, "GMT": 0, "Z": 0, "ZULU": 0, "WET": 0,
    "CET": 1, "MET": 1, "EET": 2, "JST": 9, "AEST": 10,
}  # fmt: skip
SUMMER_HOURS = {"AKDT": -8, "PDT": -7, "MDT": -6, "CDT": -5, "EDT": -4, "BST": 1, "CEST": 2, "EEST": 3, "AEDT": 11}
ABBREVIATED_HOURS = _STANDARD_HOURS | SUMMER_HOURS
# The form of PostgreSQL's other abbreviations. Many are ambiguous: its IST is Israel's, not India's.
_OTHER_ABBREVIATION = re.compile("[A-Z]{1,5}T|MS[DK]|MES?Z|BRA")


class UnsupportedZone(ValueError):
    """A zone abbreviation that PostgreSQL may know, but this server does not."""


@cache
def _region_names() -> dict[str, str]:
    return {name.upper(): name for name in (*region_names(), LOCALTIME)}


def _seconds(match: re.Match[str]) -> int:
    sign, hours, minutes, seconds = match.groups("0")
    return (-1 if sign == "-" else 1) * (3600 * int(hours) + 60 * int(minutes) + int(seconds))


def offset_text(seconds: int) -> str:
    """Format an offset as +02, +05:30 or +00:53:28."""
    hours, rest = divmod(abs(seconds), 3600)
    text = f"{'-' if seconds < 0 else '+'}{hours:02}:{rest // 60:02}:{rest % 60:02}"
    return text.removesuffix(":00").removesuffix(":00")


def fixed_zone_name(seconds: int) -> str:
    return f"<{offset_text(seconds)}>{'+' if seconds < 0 else '-'}{offset_text(seconds)[1:]}"


def _fixed_zone(seconds: int) -> tzinfo:
    if abs(seconds) > OFFSET_S_MAX:
        raise ValueError("an offset must be less than 19 hours")
    return timezone(timedelta(seconds=seconds))


def all_regions() -> dict[str, ZoneInfo]:
    return {name: region(resolve_alias(name)) for name in sorted(_region_names().values())}


def parse_zone(text: str, *, west_is_positive: bool = True) -> tzinfo:
    """Return the zone with an abbreviation, region name or offset, ignoring case. Raises ValueError.

    An abbreviation is a fixed offset, even if a region has the same name. By default, offsets count as in POSIX.
    """
    name = text.upper()
    if name in ABBREVIATED_HOURS:
        return _fixed_zone(3600 * ABBREVIATED_HOURS[name])
    if match := (_POSIX if west_is_positive else _ISO).fullmatch(name):
        return _fixed_zone(-_seconds(match) if west_is_positive else _seconds(match))
    if spelling := _region_names().get(name):
        return region(resolve_alias(spelling))
    error = UnsupportedZone if _OTHER_ABBREVIATION.fullmatch(name) else ValueError
    raise error(_ADVICE)


def session_zone(text: str) -> tuple[str, tzinfo]:
    """Parse the setting TimeZone, and return the name that SHOW prints and the zone. Raises ValueError.

    The setting takes no abbreviation, and a plain number or an interval counts eastwards.
    """
    name = text.upper()
    if spelling := _region_names().get(name):
        return spelling, region(resolve_alias(spelling))
    if name in ABBREVIATED_HOURS:
        raise ValueError(_ADVICE)
    if _HOURS.fullmatch(name):
        name = fixed_zone_name(int(float(name) * 3600))
    elif match := _INTERVAL.fullmatch(name):
        name = fixed_zone_name(_seconds(match))
    return name, parse_zone(name)
