"""The values of the TimeZone setting. Offsets with a name or a colon count westwards, as in POSIX."""

from __future__ import annotations

import re
from datetime import timedelta, timezone, tzinfo
from functools import cache
from zoneinfo import ZoneInfo, available_timezones

OFFSET_S_MAX = 18 * 3600
_OFFSET = r"([+-]?)(\d{1,2})(?::([0-5]\d)(?::([0-5]\d))?)?"
_POSIX = re.compile(rf"(?:[A-Z]*|<[^>]*>){_OFFSET}", re.ASCII)
_INTERVAL = re.compile(rf"INTERVAL '(?=.*:){_OFFSET}'", re.ASCII)
_HOURS = re.compile(r"[+-]?\d{1,2}(\.\d*)?", re.ASCII)


@cache
def _region_names() -> dict[str, str]:
    return {name.upper(): name for name in available_timezones()}


@cache
def _region(name: str) -> ZoneInfo:
    """Load a region and keep it, so that later uses read no file. There are about 600."""
    return ZoneInfo(name)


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


def resolve_zone(text: str) -> tuple[str, tzinfo]:
    """Return a zone's name as SHOW prints it, and its rules. Its first use reads files. Raises ValueError."""
    name = text.upper()
    if region := _region_names().get(name):
        return region, _region(region)
    if _HOURS.fullmatch(name):
        seconds = int(float(name) * 3600)
        name = fixed_zone_name(seconds)
    elif match := _INTERVAL.fullmatch(name):
        seconds = _seconds(match)
        name = fixed_zone_name(seconds)
    elif match := _POSIX.fullmatch(name):
        seconds = -_seconds(match)
    else:
        raise ValueError("expected a region such as Europe/Berlin, or a number of hours")
    if abs(seconds) > OFFSET_S_MAX:
        raise ValueError("an offset can be at most 18 hours")
    return name, timezone(timedelta(seconds=seconds))
