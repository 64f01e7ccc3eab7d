"""Time zones by the names that Java clients use, and the canonical form of these names."""

from __future__ import annotations

import re
from datetime import timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

from iotdb_cluster.common.zone_rules import offset_text, region, resolve_alias

_OFFSET = re.compile(r"([+-])(\d{1,2}|\d\d:\d\d|\d\d\d\d|\d\d:\d\d:\d\d|\d{6})")
_PREFIXED = re.compile(r"(UTC|GMT|UT)([+-].*)?")
_SECONDS_MAX = 18 * 3600


def _offset_seconds(text: str) -> int:
    """Parse a UTC offset in one of Java's forms into seconds east of UTC. Raises ValueError."""
    if text == "Z":
        return 0
    match = _OFFSET.fullmatch(text)
    if match is None or not text.isascii():
        raise ValueError(f"{text!r} is not a valid offset, such as +08:00")
    digits = match[2].replace(":", "")
    digits = digits.zfill(2).ljust(6, "0")
    hours, minutes, seconds = int(digits[:2]), int(digits[2:4]), int(digits[4:])
    total = hours * 3600 + minutes * 60 + seconds
    if minutes > 59 or seconds > 59 or total > _SECONDS_MAX:
        raise ValueError(f"offset {text!r} is not between -18:00 and +18:00")
    return -total if match[1] == "-" else total


def is_offset(text: str) -> bool:
    """Return whether the zone is an offset, which needs no zone database."""
    return text == "Z" or text[:1] in ("+", "-") or _PREFIXED.fullmatch(text) is not None


def canonical_zone(text: str) -> str:
    """Return a zone's canonical name: "+0800" -> "+08:00", "+0000" -> "Z", "GMT+8" -> "GMT+08:00", regions as is.

    Raises ValueError if the zone is unknown. The first use of a region reads a file of the zone database.
    """
    if text == "Z" or text[:1] in ("+", "-"):
        seconds = _offset_seconds(text)
        return offset_text(seconds) if seconds else "Z"
    prefixed = _PREFIXED.fullmatch(text)
    if prefixed is not None:
        seconds = _offset_seconds(prefixed[2]) if prefixed[2] else 0
        return prefixed[1] + (offset_text(seconds) if seconds else "")
    _region(text)
    return resolve_alias(text)  # a stored `localtime` would depend on the node that reads it


def zone_info(text: str) -> tzinfo:
    """Return the zone as a `tzinfo`. Raises ValueError if it is unknown."""
    if text == "Z" or text[:1] in ("+", "-"):
        return timezone(timedelta(seconds=_offset_seconds(text)))
    prefixed = _PREFIXED.fullmatch(text)
    if prefixed is not None:
        return timezone(timedelta(seconds=_offset_seconds(prefixed[2]) if prefixed[2] else 0))
    return _region(text)


def _region(text: str) -> ZoneInfo:
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9~/._+-]+", text):
        raise ValueError(f"{text!r} is not a time zone")
    # A machine's zone can be named by one of these directories, and stored views have kept such names.
    return region(resolve_alias(text.removeprefix("posix/").removeprefix("right/")))
