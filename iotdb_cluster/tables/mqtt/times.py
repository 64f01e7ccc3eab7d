"""Reads the times in payloads, and assigns times of arrival."""

from __future__ import annotations

import re
import threading
from bisect import bisect_right
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, tzinfo
from decimal import Decimal
from typing import Any

from iotdb_cluster.common.limits import INSERTED_TIME_MS_MAX, INT64_MAX
from iotdb_cluster.common.mqtt_payloads import NUMBER

UNITS_NS = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}
# A number's magnitude decides its unit from 2001 on. Smaller ones are more likely a device's uptime.
_MAGNITUDE_BOUNDS = (10**9, 10**10, 10**12, 10**13, 10**15, 10**16, 10**18)
_UNIT_BY_MAGNITUDE = (0, 10**9, 0, 10**6, 0, 10**3, 0, 1)
_TIME_NS_MAX = min(INSERTED_TIME_MS_MAX * 10**6, INT64_MAX)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_NANOSECONDS = re.compile(r"[.,][0-9]{6}([0-9]{1,3})")
ARRIVALS_KEPT_MIN = 1_000
CLOCK_STEP_MIN = 1_000  # in the unit of timestamps


def read_time_ns(value: Any, unit: str, zone: tzinfo, now_ns: int) -> int:
    """Convert a number or an ISO 8601 text to nanoseconds since 1970. Raises ValueError with the reason."""
    if type(value) is str:
        if not NUMBER.fullmatch(value):
            return _in_range(_iso_time_ns(value, zone, now_ns))
        value = int(value) if value.isdecimal() else float(value)
    elif type(value) is bool:
        raise ValueError("it is neither a number nor a text")
    unit_ns = UNITS_NS[unit] if unit else _UNIT_BY_MAGNITUDE[bisect_right(_MAGNITUDE_BOUNDS, value)]
    if not unit_ns:
        raise ValueError("its unit is unclear, so set time_unit or check the device's clock")
    # The shortest decimal form is what the device wrote, whereas the double 0.37 is slightly less.
    return _in_range(value * unit_ns if type(value) is int else Decimal(repr(value)) * unit_ns)


def fits_some_unit(value: object) -> bool:
    """Return whether a value is a number that the option `time_unit` could make a valid time."""
    text = str(value)
    return NUMBER.fullmatch(text) is not None and abs(float(text)) < _TIME_NS_MAX


def _in_range(time_ns: int | Decimal) -> int:
    if not -_TIME_NS_MAX <= time_ns <= _TIME_NS_MAX:
        raise ValueError("it is out of range, so check time_unit and the device's clock")
    return int(time_ns)


def _iso_time_ns(text: str, zone: tzinfo, now_ns: int) -> int:
    try:
        time = datetime.fromisoformat(text.strip())
    except ValueError:
        raise ValueError("it is neither a number nor a text such as 2026-03-01T05:00:00Z") from None
    # When summer time ends, a local time occurs twice. A device means the one that is closer to the present.
    candidates = [time] if time.tzinfo else [time.replace(tzinfo=zone, fold=fold) for fold in (0, 1)]
    times_ns = [(candidate - _EPOCH) // _MICROSECOND * 1_000 for candidate in candidates]
    digits = _NANOSECONDS.search(text)
    return min(times_ns, key=lambda time_ns: abs(time_ns - now_ns)) + (int(digits[1].ljust(3, "0")) if digits else 0)


class ArrivalTimes:
    """Gives the rows of a device increasing times, so that rows that arrive together do not overwrite each other.

    A device is forgotten once the clock has passed its latest time by `age_max`. Any thread may call `assign`.
    """

    def __init__(self, now: Callable[[], int], age_max: int = 0) -> None:
        self._now = now
        self._age_max = age_max
        self._latest: dict[str, int] = {}
        self._size_max = ARRIVALS_KEPT_MIN
        self._previous_now = 0
        self._lock = threading.Lock()

    def assign(self, device: str, age: int = 0) -> int:
        """Return the current time minus `age`, or the first later one that the device has not had."""
        with self._lock:
            now = self._now()
            if now < self._previous_now - CLOCK_STEP_MIN:  # times must follow a clock that was corrected
                self._latest.clear()
            self._previous_now = now
            if len(self._latest) > self._size_max:
                self._latest = {name: time for name, time in self._latest.items() if time >= now - self._age_max}
                self._size_max = max(ARRIVALS_KEPT_MIN, 2 * len(self._latest))
            arrival = now - age
            time = self._latest[device] = max(arrival, self._latest.get(device, arrival - 1) + 1)
            return time
