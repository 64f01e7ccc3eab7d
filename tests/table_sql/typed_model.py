"""The documented semantics of table expressions and aggregates in plain Python. It imports nothing of the product.

A value is None, a bool, an int (also for TIMESTAMP and DURATION), a float, a str, bytes or a date.
"""

import calendar
import math
import operator
import re
import statistics
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo
from typing import Any, NamedTuple

import numpy as np

INTEGERS, FLOATS, STRING_TYPES = ("INT32", "INT64"), ("FLOAT", "DOUBLE"), ("TEXT", "STRING")
NUMBERS = (*INTEGERS, *FLOATS)
STORED = ("BOOLEAN", *NUMBERS, *STRING_TYPES, "TIMESTAMP", "DATE", "BLOB")
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
ORDERINGS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


class Refused(Exception):
    """Raised by the model for an expression that the server must reject."""


class Unspecified(Exception):
    """Raised by the model for an expression whose result the manual does not define."""


class Typed(NamedTuple):
    type: str
    value: Any


def single(number):
    with np.errstate(over="ignore"):
        return float(np.array(number).astype(np.float32))


def is_nan(value):
    return isinstance(value, float) and math.isnan(value)


def sort_key(value):
    return (1, 0) if is_nan(value) else (0, value)


def in_range(number, kind):
    if not -(limit := 2**31 if kind == "INT32" else 2**63) <= number < limit:
        raise Refused
    return number


def widen(value, kind):
    return value if value is None or kind not in FLOATS else single(value) if kind == "FLOAT" else float(value)


def every(truths):
    return False if False in truths else None if None in truths else True


def some(truths):
    return True if True in truths else None if None in truths else False


def arithmetic(symbol, kind, left, right):
    if kind in FLOATS:
        function = {"+": np.add, "-": np.subtract, "*": np.multiply, "/": np.divide, "%": np.fmod}[symbol]
        with np.errstate(all="ignore"):
            return widen(float(function(widen(left, kind), widen(right, kind))), kind)
    if symbol in "+-*":
        return in_range({"+": left + right, "-": left - right, "*": left * right}[symbol], kind)
    if right == 0:
        raise Refused
    quotient = abs(left) // abs(right) * (1 if (left < 0) == (right < 0) else -1)
    return in_range(quotient, kind) if symbol == "/" else left - quotient * right


def add_months(day, months):
    year, month = divmod(day.year * 12 + day.month - 1 + months, 12)
    return day.replace(year=year, month=month + 1, day=min(day.day, calendar.monthrange(year, month + 1)[1]))


def add_days(day, amount, per_day=1):
    if amount % per_day or not 1 <= day.toordinal() + amount // per_day <= date.max.toordinal():
        raise Refused
    return day + timedelta(amount // per_day)


def substring(text, start, length):
    if length < 0:
        raise Refused
    return "".join(character for position, character in enumerate(text, 1) if start <= position < start + length)


def like(text, pattern):
    if not pattern:
        return not text
    if pattern[0] == "%":
        return any(like(text[skipped:], pattern[1:]) for skipped in range(len(text) + 1))
    return bool(text) and pattern[0] in ("_", text[0]) and like(text[1:], pattern[1:])


def java_text(number, kind):
    if not math.isfinite(number):
        return str(number).replace("nan", "NaN").replace("inf", "Infinity")
    if kind == "FLOAT" and abs(number) >= 2**17:  # several shortest forms can be equally close
        raise Unspecified
    number = np.float32(number) if kind == "FLOAT" else number
    if number == 0 or 0.001 <= abs(number) < 1e7:
        return np.format_float_positional(number, trim="0")
    mantissa, exponent = np.format_float_scientific(number, trim="0").split("e")
    return f"{mantissa}E{int(exponent)}"


@dataclass(frozen=True)
class Session:
    """The operations that depend on the time zone or on the timestamp precision."""

    zone: tzinfo
    per_second: int

    def local(self, time):
        if not -(10**8) < time // self.per_second < 1.78e9:  # time zone databases differ about other years
            raise Unspecified
        return (EPOCH + timedelta(seconds=time // self.per_second)).astimezone(self.zone).replace(tzinfo=None, fold=0)

    def instant(self, local):
        if not 1965 < local.year < 2026:
            raise Unspecified
        return int(local.replace(tzinfo=local.tzinfo or self.zone).timestamp()) * self.per_second

    def months_later(self, time, months):
        return self.instant(add_months(self.local(time), months)) + time % self.per_second

    def nanos(self, time):
        return time % self.per_second * 10**9 // self.per_second

    def compare(self, symbol, left, right):
        kinds = {left.type, right.type}
        x, y = left.value, right.value
        if kinds & {"TIMESTAMP", "DATE"} and kinds & {"DATE", *STRING_TYPES}:
            if any(isinstance(value, str) and value.isdigit() and len(value) in (4, 6) for value in (x, y)):
                raise Unspecified
            x, y = (self.cast(side, "TIMESTAMP" if "TIMESTAMP" in kinds else "DATE") for side in (left, right))
        if x is None or y is None:
            return None
        if "FLOAT" in kinds:
            x, y = (value if math.isinf(single(value)) else single(value) for value in (x, y))
        elif "DOUBLE" in kinds:
            x, y = float(x), float(y)
        return ORDERINGS[symbol](x, y) if symbol in ORDERINGS else (sort_key(x) == sort_key(y)) == (symbol == "=")

    def cast(self, operand, target):
        source, value = operand
        if value is None or source == target or {source, target} <= {*STRING_TYPES}:
            return value
        if target in STRING_TYPES:
            return self._text(source, value)
        try:
            return self._parse(value, target) if source in STRING_TYPES else self._convert(source, value, target)
        except ValueError, OverflowError, KeyError:
            raise Refused from None

    def _convert(self, source, value, target):
        if target == "DATE":
            if source == "TIMESTAMP":
                return self.local(value).date()
            if value < 10_000_000:
                raise Refused
            return date(value // 10_000, value // 100 % 100, value % 100)
        if source == "DATE":
            if target == "TIMESTAMP":
                return self.instant(datetime.fromordinal(value.toordinal()))
            value = int(value.isoformat().replace("-", ""))
        if target in FLOATS:
            if math.isfinite(value) and math.isinf(widen(value, target)):
                raise Refused
            return widen(value, target)
        if target == "BOOLEAN":
            return value != 0
        return in_range(math.floor(value + 0.5) if source in FLOATS else int(value), target)

    def _parse(self, text, target):
        if target == "BLOB":
            return text.encode()
        if target == "BOOLEAN":
            return {"true": True, "false": False}[text.lower()]
        if target in FLOATS:
            number = widen(float(text), target)
            if "_" in text or not (math.isfinite(number) or text in ("NaN", "Infinity", "-Infinity")):
                raise Unspecified
            return number
        if target == "DATE":
            return datetime.strptime(text, "%Y-%m-%d").date()
        if re.fullmatch(r"[-+]?\d+", text):
            if target == "TIMESTAMP" and len(text) in (8, 10, 12, 14) and text[0] in "129":
                raise Refused if text == "20250401" else Unspecified
            return in_range(int(text), target)
        if target != "TIMESTAMP" or not re.match(r"\d{4}[-/.]\d+[-/.]\d", text):
            raise Refused
        parts = re.fullmatch(r"(\d{4}.\d\d.\d\d(?:[T ]\d\d:\d\d(?::\d\d)?)?)(?:\.(\d{1,9}))?(Z|[-+]\d\d:\d\d)?", text)
        if parts is None or (len(parts[1]) < 19 and parts[2]):
            raise Unspecified
        clock, fraction, offset = parts.groups("")
        if clock[11:13] == "24":  # which Python takes for the next midnight
            raise Refused
        seconds = self.instant(datetime.fromisoformat(clock.replace("/", "-") + offset))
        return seconds + int(fraction.ljust(9, "0")) * self.per_second // 10**9

    def _text(self, source, value):
        if source == "TIMESTAMP":
            local, fraction = self.local(value), f"{self.nanos(value):09}"
            while fraction.endswith("000"):
                fraction = fraction[:-3]
            return f"{local.isoformat()}.{fraction}" if fraction else local.isoformat().removesuffix(":00")
        if source in FLOATS:
            return java_text(value, source)
        return f"0x{value.hex()}" if source == "BLOB" else str(value).lower()


def aggregate(name, rows):
    """Return all acceptable results for (time, value) pairs."""
    rows = [(time, value) for time, value in rows if value is not None]
    values = sorted((value for _, value in rows), key=sort_key)
    counts = Counter(map(sort_key, values))
    if name in ("count", "approx_count_distinct"):
        return [len(values if name == "count" else counts)]
    if not values:
        return [None]
    if name in ("min", "max"):
        return [values[0 if name == "min" else -1]]
    if name in ("first", "last"):
        return [(min if name == "first" else max)(rows, key=lambda row: (row[0], sort_key(row[1])))[1]]
    if name == "mode":
        return [value for value in values if counts[sort_key(value)] == max(counts.values())]
    if name == "extreme":
        return [max(values, key=lambda value: (sort_key(abs(value)), value > 0))]
    if any(1e5 < abs(value) < math.inf for value in values):  # rounding would depend on the order of the rows
        raise Unspecified
    total = sum(map(float, values))
    if name == "var_pop":
        if not math.isfinite(total):
            raise Unspecified
        return [float(statistics.pvariance(values))]
    return [total if name == "sum" else total / len(values)]


def picked_rows(name, rows):
    """Return the positions among (time, y) pairs from which min_by, max_by, first_by or last_by may take its row."""
    by_time = name in ("first_by", "last_by")
    keys = {index: (time * by_time, sort_key(y)) for index, (time, y) in enumerate(rows) if y is not None}
    best = (min if name in ("min_by", "first_by") else max)(keys.values(), default=None)
    return [index for index, key in keys.items() if key == best]
