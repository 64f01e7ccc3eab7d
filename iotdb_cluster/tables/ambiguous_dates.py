"""Distinguishes dates from arithmetic in the statements of the table model.

Dates need no quotes and numbers are valid timestamps, so `2099-04` could be April 2099 or 2,095 ms after the epoch.
"""

from __future__ import annotations

import re

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.errors import semantic_error

_YEAR = "(?:19[0-9]{2}|2[0-9]{3}|9999)"
_MONTH = "(?:0[1-9]|1[0-2])"
_DAY = "(?:0[1-9]|[12][0-9]|3[01])"
# Dates without separators, such as 20250401, and also years and months. DuckDB uses these patterns too.
COMPACT_DATE = f"{_YEAR}{_MONTH}{_DAY}(?:[0-2][0-9](?:[0-5][0-9]){{0,2}})?"
COMPACT_PERIOD = f"{_YEAR}{_MONTH}?|{COMPACT_DATE}"

# Integer arithmetic that was probably meant as a date: 1/4/2099, 2099-12, 2099-1201, 12-2099 and 2099 - 04.
MISWRITTEN_DATE = re.compile(
    r"(?:[0-9]{1,5}(?:-[0-9]{1,3}-|/[0-9]{1,2}/)[0-9]{1,4}"
    rf"|{_YEAR}[-/](?:[0-9]{{1,2}}|{_MONTH}{_DAY})|[3-9][0-9]{{3}}-{_MONTH}|{_YEAR}{_MONTH}-{_DAY}"
    rf"|[0-9]{{1,2}}[-/]{_YEAR}|{_MONTH}[-/]{_DAY}|{_YEAR}\s*+-\s*+{_MONTH}\s*+-\s*+{_DAY}"
    r"|[0-9]++\s*+[-/]\s*+0[0-9]++|0[0-9]++\s*+[-/]\s*+[0-9]++)(?![\w.])"
)
_THREE_NUMBERS = re.compile(r"[1-9][0-9]{3}([-/])[1-9][0-9]?\1[1-9][0-9]?")
_ISO_DATE = re.compile("[0-9]{4}-[0-9]{2}-[0-9]{2}")
_LIKELY_DATE = re.compile(rf"{_YEAR}.(?:[1-9]|{_MONTH}).(?:[1-9]|{_DAY})")
# The offset of an unquoted time. Other numbers after a sign are added to the time.
UTC_OFFSET = r"[-+](?:[0-9]{2}:[0-9]{2}|(?:0[0-9]|1[0-4])(?:00|30|45)?(?![\w.:]))"
_SHORT_OFFSET = re.compile(r"(:[0-9.]++[-+][0-9]{2})([0-9]{2})?$")
_PRODUCT = re.compile(r"\s*+(?!/\*)[*/%]")


def may_be_arithmetic(date: str) -> bool:
    """Return whether an unquoted date is also ordinary arithmetic, and is not written as YYYY-MM-DD."""
    return bool(_THREE_NUMBERS.fullmatch(date)) and not _ISO_DATE.fullmatch(date)


def is_arithmetic(text: str, start: int, end: int, previous: str = "") -> bool:
    """Return whether a token with the shape of a date is arithmetic. `previous` is the token before it."""
    date = text[start:end]
    if previous in ("*", "/", "%") and _THREE_NUMBERS.fullmatch(date):
        return True
    return may_be_arithmetic(date) and (not _LIKELY_DATE.fullmatch(date) or bool(_PRODUCT.match(text, end)))


def with_full_offset(time: str) -> str:
    """Rewrite a time's offset +HH or +HHMM as +HH:MM."""
    return _SHORT_OFFSET.sub(lambda offset: f"{offset[1]}:{offset[2] or '00'}", time)


def ambiguous_date(text: str) -> CallerError:
    return semantic_error(
        f"{abbreviate(text)} could be a date or a number: write a date as YYYY-MM-DD, "
        "and numbers without quotes or leading zeros and with spaces around operators"
    )
