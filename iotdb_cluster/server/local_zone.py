"""Finds the name of the machine's time zone, and checks it against the local times of the C library."""

from __future__ import annotations

import logging
import os
import re
import time
from bisect import bisect_left
from contextlib import suppress
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from iotdb_cluster.common.time_units import DAY_S
from iotdb_cluster.common.zone_rules import (
    LOCALTIME_FILE,
    ClockReading,
    closest_region,
    local_region_name,
    offset_text,
    region_of_file,
)
from iotdb_cluster.rpc.zones import canonical_zone, is_offset, zone_info

logger = logging.getLogger(__name__)

_COMPARED_DAYS = 366  # before now, because versions of the rules differ most about the future
_POSIX_ZONE = re.compile(r"(?:[A-Za-z]{3,}|<[\w+-]{3,}>)[+-]?\d")
_UTC = re.compile(r"(?i:(?:.*/)?(?:UTC|GMT))?")  # for these, the C library's fallback to UTC is what was meant


class MachineZone(NamedTuple):
    """The machine's zone, such as `Europe/Berlin` or `+05:30`. `doubt` says why it may be wrong, if it may."""

    name: str
    doubt: str = ""


def machine_zone() -> str:
    """Return the name of the machine's time zone."""
    return checked_machine_zone().name


def checked_machine_zone() -> MachineZone:
    """Return the machine's time zone. The first call logs a doubt as a warning."""
    return zone_of_setting(os.environ.get("TZ"))


@lru_cache(maxsize=1)
def zone_of_setting(setting: str | None) -> MachineZone:
    """Return the machine's zone while TZ has this value, or is not set."""
    time.tzset()
    readings = _library_readings()
    value = str(LOCALTIME_FILE) if setting is None else setting.removeprefix(":")
    name = _named_zone(value)
    is_stated = name is not None and (not value.startswith("/") or os.path.realpath(value).endswith(f"/{name}"))
    doubt = ""
    if name is None:
        offsets = {reading.offset_s for reading in readings}
        name = closest_region(readings) if len(offsets) > 1 else canonical_zone(offset_text(offsets.pop()))
        name = "UTC" if name == "Z" else name
        if not (_POSIX_ZONE.match(value) or _UTC.fullmatch(value)):
            doubt = f"TZ={setting} is not a known time zone, so {name} is assumed"
    if doubt := doubt or _disagreement(name, readings):
        logger.warning("%s: set TZ to a region such as Europe/Berlin, and update the system's package tzdata", doubt)

    # A zone that was chosen by name is the intended one, even if the system lacks its rules or has outdated ones.
    return MachineZone(name, "" if is_stated else doubt)


def _named_zone(setting: str) -> str | None:
    """Return the zone that a value of TZ names, or None if only the C library can interpret it."""
    if Path(setting) == LOCALTIME_FILE:
        return local_region_name()
    if setting.startswith("/"):
        return region_of_file(Path(setting))
    if is_offset(setting) and _POSIX_ZONE.match(setting):  # GMT+5 is west of Greenwich here, but east in Java
        return None
    with suppress(ValueError):
        return canonical_zone(setting)
    return None


def _library_readings() -> list[ClockReading]:
    """Return what the C library makes of each of the past days, and of the seconds around each change of the clocks."""
    now_s = int(time.time())
    days = range(now_s - _COMPARED_DAYS * DAY_S, now_s + 1, DAY_S)
    times_s = list(days)
    for before_s, after_s in pairwise(days):
        if time.localtime(before_s).tm_gmtoff != time.localtime(after_s).tm_gmtoff:
            change_s = _time_of_change(before_s, after_s)
            times_s += [change_s - 1, change_s]
    local_times = map(time.localtime, times_s)
    return [
        ClockReading(time_s, local.tm_gmtoff, local.tm_zone) for time_s, local in zip(times_s, local_times, strict=True)
    ]


def _time_of_change(before_s: int, after_s: int) -> int:
    """Return the first second between two times at which the C library has another offset."""
    offset_s = time.localtime(before_s).tm_gmtoff
    times_s = range(before_s, after_s)
    return before_s + bisect_left(times_s, True, key=lambda time_s: time.localtime(time_s).tm_gmtoff != offset_s)


def _disagreement(name: str, readings: list[ClockReading]) -> str:
    """Describe the first reading whose offset is not that of a zone, or return "" if there is none."""
    zone = zone_info(name)
    for time_s, offset_s, _ in readings:
        local = datetime.fromtimestamp(time_s, zone)
        if local.utcoffset() != timedelta(seconds=offset_s):
            return (
                f"this machine's time zone is taken to be {name}, but at {local.isoformat(timespec='minutes')} "
                f"the operating system has the offset {offset_text(offset_s)}"
            )
    return ""
