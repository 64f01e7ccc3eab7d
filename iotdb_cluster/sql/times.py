"""Converts date and duration literals to int64 in the server's precision."""

from __future__ import annotations

import re
from calendar import monthrange
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import EXPRESSION_DEPTH_MAX, INT64_MAX, INT64_MIN
from iotdb_cluster.common.precision import PER_MS, PER_SECOND
from iotdb_cluster.common.time_units import DAY_NS, DAY_S
from iotdb_cluster.sql.ast.statements import Duration

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_UNIT_NS = {
    "y": 365 * DAY_NS,
    "mo": 30 * DAY_NS,
    "w": 7 * DAY_NS,
    "d": DAY_NS,
    "h": 3_600_000_000_000,
    "m": 60_000_000_000,
    "s": 1_000_000_000,
    "ms": 1_000_000,
    "us": 1_000,
    "ns": 1,
}
_INTEGER = re.compile(r"([+-]?)([0-9]+)")
_GROUP = re.compile(r"([0-9]+)(mo|ms|us|ns|[ywdhms])")
_DURATION = re.compile(f"(?:{_GROUP.pattern})+", re.IGNORECASE)
# Matches anything shaped like a date literal; `time_of` validates it.
DATE = (
    r"[0-9]++(?:-[0-9]++-|/[0-9]++/|\.[0-9]++\.)[0-9]++"
    r"(?:(?:[tT]|[ \t\r\n]++)[0-9]++:[0-9]++:[0-9]++(?:\.[0-9]++)?(?:[+-][0-9]++:[0-9]++(?::[0-9]++)?|[zZ]\b)?)?"
)
_DATETIME = re.compile(
    r"([0-9]{4})([-/.])([0-9]{1,2})\2([0-9]{1,2})"
    r"(?:([tT\s]++)([0-9]{2}):([0-9]{2}):([0-9]{2})(?:\.([0-9]{1,9}))?"
    r"([zZ]|[+-][0-9]{1,2}:[0-5]?[0-9](?::[0-5][0-9])?)?)?"
)
_FINE_FRACTION = re.compile(r":[0-9]{2}\.([0-9]{4,9})")
# Messages repeat what the caller wrote, which may be megabytes.
_MESSAGE_CHARS_MAX = 800
_OFFSET_MAX = timedelta(hours=18)
# Enough for the digits of 2^63 and leading zeros. Longer numbers are rejected without being converted.
_INT_DIGITS_MAX = 40


SEMANTIC_ERROR = 701  # for clients of 1.0 and later


def semantic_error(message: str) -> CallerError:
    """Return the error for a statement that is syntactically valid but meaningless (303, or 701 for 1.0+)."""
    if len(message) > _MESSAGE_CHARS_MAX:
        message = message[:_MESSAGE_CHARS_MAX] + "..."
    return CallerError(Status.METADATA_ERROR, f"Check metadata error: {message}", detailed_code=SEMANTIC_ERROR)


def too_deep() -> CallerError:
    return semantic_error(
        f"an expression is nested more than {EXPRESSION_DEPTH_MAX} levels deep: group its terms with parentheses"
    )


@dataclass(frozen=True, slots=True)
class ParseContext:
    """The inputs of parsing besides the text: the session's time zone, the current time and the precision.

    A date literal gets the offset that `zone` has on that date. The current time is `now_ms` milliseconds since the
    epoch plus `beyond_ns` nanoseconds. `precision` is "ms", "us" or "ns".
    """

    zone: tzinfo = UTC
    now_ms: int = 0
    precision: str = "ms"
    beyond_ns: int = 0

    @property
    def now(self) -> int:
        """The current time in the server's timestamp precision."""
        per_ms = PER_MS[self.precision]
        return self.now_ms * per_ms + self.beyond_ns * per_ms // 1_000_000


def integer_of(text: str) -> int | None:
    """Return the value of a decimal integer with an optional sign, None for any other text.

    A number of more than 40 digits becomes 10**40 with its sign: it is out of every range, and slow to convert.
    """
    if len(text) <= _INT_DIGITS_MAX and text.isascii() and text.isdecimal():
        return int(text)
    match = _INTEGER.fullmatch(text)
    if match is None:
        return None
    digits = match[2].lstrip("0") or "0"
    number: int = int(digits) if len(digits) <= _INT_DIGITS_MAX else 10**_INT_DIGITS_MAX
    return -number if match[1] == "-" else number


def int64_of(text: str) -> int:
    """Parse an integer. Raises CallerError (303) if it is outside the int64 range."""
    if len(text) <= _INT_DIGITS_MAX:
        number = int(text)
        if INT64_MIN <= number <= INT64_MAX:
            return number
    raise semantic_error(f"{text[:_INT_DIGITS_MAX]} is out of the range of a 64-bit integer.")


def time_of(text: str, context: ParseContext, *, lenient: bool = False) -> int:
    """Return a date literal as a timestamp. Raises CallerError if it is invalid or out of range.

    `lenient` also accepts dots in the date, several spaces and any number of decimals.
    """
    match = _DATETIME.fullmatch(text)
    if match is None:
        raise _format_error(text)
    year, dash, month, day, gap, hour, minute, second, fraction, zone = match.groups()
    if not lenient and (dash == "." or gap not in (None, "t", "T", " ") or len(fraction or "") % 3):
        raise _format_error(text)
    if lenient and 1 <= int(month) <= 12 and int(day) > monthrange(int(year), int(month))[1]:
        raise semantic_error(f"the date {year}-{month}-{day} does not exist")
    offset = timedelta()
    if zone not in (None, "z", "Z"):
        offset = timedelta(**dict(zip(("hours", "minutes", "seconds"), map(int, zone[1:].split(":")), strict=False)))
        if offset > _OFFSET_MAX:
            raise _format_error(text)
        if zone[0] == "-":
            offset = -offset
    try:
        local = datetime(
            int(year), int(month), int(day), int(hour or 0), int(minute or 0), int(second or 0), tzinfo=UTC
        )
    except ValueError:
        raise _format_error(text) from None
    if zone is None:
        # A local time that a clock change skips or repeats gets the offset from before the change.
        offset = local.replace(tzinfo=context.zone).utcoffset() or timedelta()
    since_epoch = local - _EPOCH - offset
    seconds = since_epoch.days * DAY_S + since_epoch.seconds
    per_second = PER_SECOND[context.precision]
    timestamp = seconds * per_second
    if fraction is not None:
        timestamp += int(fraction) * per_second // 10 ** len(fraction)
    if not INT64_MIN <= timestamp <= INT64_MAX:
        raise semantic_error(f"{text} is out of range for timestamps in {context.precision}.")
    return timestamp


def remainder_of(text: str, precision: str) -> int:
    """Return the nanoseconds that the precision cuts off a date literal, and 0 for any other time."""
    fraction = _FINE_FRACTION.search(text)
    return int(fraction[1].ljust(9, "0")) % (PER_SECOND["ns"] // PER_SECOND[precision]) if fraction else 0


def is_duration(text: str) -> bool:
    return _DURATION.fullmatch(text) is not None


def duration_of(text: str, precision: str, *, calendar_years: bool = False) -> Duration:
    """Parse a duration literal, truncating each part to the precision. Raises CallerError if it is out of range."""
    unit_ns = 1_000_000 // PER_MS[precision]
    months = fixed = total = 0
    for digits, unit in _GROUP.findall(text.lower()):
        count = int64_of(digits)
        length = count * _UNIT_NS[unit] // unit_ns
        total += length
        if unit == "mo" or (unit == "y" and calendar_years):
            months += count if unit == "mo" else 12 * count
        else:
            fixed += length
    if total > INT64_MAX:
        raise semantic_error(f"the duration {text[:_INT_DIGITS_MAX]} is out of range.")
    return Duration(months, fixed, total)


def ttl_of(text: str) -> int:
    """Parse a TTL to ms: a number of ms, or a duration such as `365d`, with or without quotes. Raises CallerError."""
    if _INTEGER.fullmatch(text):
        return int64_of(text)
    duration = text[1:-1] if text[0] in "'\"" else text
    if not is_duration(duration):
        raise semantic_error(
            f"a TTL is a number of milliseconds or a duration such as 365d, not {text[:_INT_DIGITS_MAX]}"
        )
    if (ttl_ms := duration_of(duration, "ms").total) == 0 and re.search("[1-9]", duration):
        raise semantic_error(f"the TTL {text[:_INT_DIGITS_MAX]} is shorter than a millisecond")
    return ttl_ms


def _format_error(text: str) -> CallerError:
    return semantic_error(
        f"Input time format {text} error. Input like yyyy-MM-dd HH:mm:ss, yyyy-MM-ddTHH:mm:ss or refer to user "
        "document for more info."
    )
