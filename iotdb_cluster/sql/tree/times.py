"""Times and durations of the tree dialect: as `sql.times`, in more forms."""

from __future__ import annotations

import re
from calendar import monthrange

from iotdb_cluster.sql.statements import Duration
from iotdb_cluster.sql.times import ParseContext, duration_of, time_of

_DATE = re.compile(r"([0-9]+)([-/.])([0-9]+)\2([0-9]+)(.*)", re.DOTALL)
_FRACTION = re.compile(r"\.([0-9]{1,9})")
_DURATION = re.compile(r"(?:[0-9]+(?:mo|ms|us|ns|[ywdhms]))+", re.IGNORECASE)
_YEARS = re.compile(r"([0-9]+)y", re.IGNORECASE)


def moment_of(text: str, context: ParseContext) -> int:
    """A date literal in units of the precision; a day that its month does not have is the month's last.

    Raises CallerError (303).
    """
    match = _DATE.fullmatch(text)
    if match is not None:
        year, _, month, day, rest = match.groups()
        if day in ("29", "30", "31") and len(year + month) <= 6 and 1 <= int(month) <= 12 and 1 <= int(year) <= 9999:
            day = str(min(int(day), monthrange(int(year), int(month))[1]))
        text = f"{year}-{month}-{day}" + re.sub(r"^[tT\s]+", "T", rest)
        text = _FRACTION.sub(lambda found: "." + found[1].ljust(-(-len(found[1]) // 3) * 3, "0"), text, count=1)
    return time_of(text, context)


def maybe_duration(text: str, precision: str) -> Duration | None:
    """The duration, if the word is one; a year counts twelve months of the calendar."""
    if not _DURATION.fullmatch(text):
        return None
    found = duration_of(text, precision)
    years = sum(int(count) for count in _YEARS.findall(text))
    if not years:
        return found
    days = duration_of(f"{365 * years}d", precision).fixed
    return Duration(found.months + 12 * years, found.fixed - days, found.total)
