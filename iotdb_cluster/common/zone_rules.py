"""The rules of all time zone regions. They come from the package `tzdata`, and from nowhere else.

`ZoneInfo(name)`, Arrow and dateutil read the operating system's rules, and DuckDB has its own. These are updated at
different times, so none of them may convert a time. The first use of a region reads a file.
"""

from __future__ import annotations

import hashlib
import os
import struct
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from functools import cache
from importlib.resources import files
from io import BytesIO
from itertools import chain
from pathlib import Path
from typing import NamedTuple
from zoneinfo import ZoneInfo

import tzdata

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.time_units import DAY_S

FOREIGN_REGIONS_MAX = 256
LOCALTIME = "localtime"  # the operating system's name for the machine's region
LOCALTIME_FILE = Path("/etc/localtime")
_COMPARED_TIMES_S = range(0, 56 * 365 * DAY_S, 45 * DAY_S)  # in the past, on which versions of the rules agree
_SOLAR_TIME_S = -150 * 365 * DAY_S  # before standard time, each city had its own offset


@cache
def region_names() -> frozenset[str]:
    """Return the names of all regions, such as `Europe/Berlin`. There are about 600, which limits the caches here."""
    return frozenset(files(tzdata).joinpath("zones").read_text("ascii").split())


@cache
def rules_of(name: str) -> bytes:
    """Return a region's rules in the format TZif. Raises ValueError if it is unknown."""
    if name not in region_names():
        raise ValueError(f"unknown time zone {name!r}")
    return files(tzdata).joinpath(f"zoneinfo/{name}").read_bytes()


@cache
def region(name: str) -> ZoneInfo:
    """Return a region, always as the same object. Raises ValueError if it is unknown."""
    return ZoneInfo.from_file(BytesIO(rules_of(name)), name)


class ClockReading(NamedTuple):
    """The offset from UTC and the abbreviation that a zone has at one time."""

    time_s: int
    offset_s: int
    abbreviation: str


@cache
def local_region_name() -> str:
    """Return the region that `localtime` stands for. As in the C library, that is UTC without a readable file."""
    return region_of_file(LOCALTIME_FILE) or "UTC"


def region_of_file(path: Path) -> str | None:
    """Return the region with the rules of a TZif file, or None if the file is unreadable.

    Its name is not trusted, because a container may have mounted its host's file over the target of a link.
    """
    try:
        zone = ZoneInfo.from_file(BytesIO(path.read_bytes()))
    except OSError, ValueError, struct.error:
        return None
    linked = os.path.realpath(path).partition("zoneinfo/")[2].removeprefix("posix/").removeprefix("right/")
    readings = [_reading_of(zone, time_s) for time_s in _COMPARED_TIMES_S]
    if linked in region_names() and all(_reading_of(region(linked), each.time_s) == each for each in readings):
        return linked
    return closest_region([_reading_of(zone, _SOLAR_TIME_S), *readings], linked)


def closest_region(readings: Sequence[ClockReading], preferred: str = "") -> str:
    """Return the region that contradicts the fewest readings. A wrong offset counts more than any abbreviations."""
    best, fewest = "UTC", (len(readings) + 1, 0)
    for name in chain({preferred} & region_names(), _regions_by_prominence()):
        zone = ZoneInfo.from_file(BytesIO(rules_of(name)))
        offsets = abbreviations = 0
        for reading in readings:
            own = _reading_of(zone, reading.time_s)
            offsets += own.offset_s != reading.offset_s
            abbreviations += own.abbreviation != reading.abbreviation
            if (offsets, abbreviations) >= fewest:
                break
        else:
            best, fewest = name, (offsets, abbreviations)
        if fewest == (0, 0):
            break
    return best


def _regions_by_prominence() -> Iterator[str]:
    """Yield all regions. Of those with equal rules, the best known is first: Europe/Berlin, not Arctic/Longyearbyen."""
    names = ["UTC"]
    for table in ("zonenow.tab", "zone1970.tab"):
        if (file := files(tzdata).joinpath(f"zoneinfo/{table}")).is_file():
            names += [line.split("\t")[2] for line in file.read_text("utf-8").splitlines() if not line.startswith("#")]
    yield from dict.fromkeys([*names, *sorted(region_names())])


def _reading_of(zone: ZoneInfo, time_s: int) -> ClockReading:
    time = datetime.fromtimestamp(time_s, zone)
    return ClockReading(time_s, int((time.utcoffset() or timedelta()).total_seconds()), time.tzname() or "")


def resolve_alias(name: str) -> str:
    """Return the region for a name that only operating systems define, and any other name as it is."""
    if name == LOCALTIME:
        return local_region_name()
    return "America/New_York" if name == "posixrules" else name


@cached("foreign_regions", FOREIGN_REGIONS_MAX)
def region_with_rules(name: str, rules: bytes) -> ZoneInfo:
    """Return a region as another node knows it, given that node's `rules_of`."""
    is_same = name in region_names() and rules == rules_of(name)
    return region(name) if is_same else ZoneInfo.from_file(BytesIO(rules), name)


def rules_digest(names: Iterable[str]) -> str:
    """Return a short text that changes with the rules of these regions."""
    return hashlib.sha256(b"".join(name.encode() + rules_of(name) for name in sorted(names))).hexdigest()[:12]


@cache
def load_all_rules() -> str:
    """Read all rules, so that a later update of the package cannot affect this process, and return their version."""
    local_region_name()
    return f"{tzdata.IANA_VERSION} ({rules_digest(region_names())})"


def offset_text(seconds: int, colon: str = ":") -> str:
    """Format seconds east of UTC as "+01:00", with the seconds if there are any."""
    minutes, rest = divmod(abs(seconds), 60)
    text = f"{'-' if seconds < 0 else '+'}{minutes // 60:02}{colon}{minutes % 60:02}"
    return f"{text}{colon}{rest:02}" if rest else text
