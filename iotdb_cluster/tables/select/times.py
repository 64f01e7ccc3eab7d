"""Calendar arithmetic in the session's time zone. Timestamps stay BIGINT in DuckDB, so every precision is exact."""

from __future__ import annotations

import re
from calendar import monthrange
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo

from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.sql.times import ParseContext, time_of
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.select.values import bind, text_sql

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_NO_SECONDS = re.compile(r"(?<=[Tt ][0-9]{2}:[0-9]{2})(?!:)")


def bigint(number: int) -> str:
    return f"CAST('{number}' AS BIGINT)"


def floor_mod(sql: str, divisor: int) -> str:
    return f"(({sql} % {divisor} + {divisor}) % {divisor})"


def floor_div(sql: str, divisor: int) -> str:
    return bind(f"n // {divisor} - CAST(n % {divisor} < 0 AS BIGINT)", n=sql)


@dataclass(frozen=True, slots=True)
class Calendar:
    """The session's time zone and the cluster's timestamp precision."""

    zone: tzinfo
    precision: str

    @property
    def per_second(self) -> int:
        return PER_SECOND[self.precision]

    def parse(self, text: str) -> int:
        """Return the timestamp of a date with an optional time and offset. Raises CallerError."""
        text = _NO_SECONDS.sub(":00", re.sub("[Zz]$", "+00:00", text), count=1)
        timestamp = time_of(text, ParseContext(self.zone, precision=self.precision), lenient=True)
        year, month, day = map(int, re.findall("[0-9]+", text)[:3])
        if day > monthrange(year, month)[1]:
            raise semantic_error(f"the date {text} does not exist")
        return timestamp

    def add_months(self, timestamp: int, months: int) -> int | None:
        """Return the same local time some months later, or None outside the years 1 to 9999."""
        seconds, fraction = divmod(timestamp, self.per_second)
        try:
            local = (_EPOCH + timedelta(seconds=seconds)).astimezone(self.zone)
            year, month = divmod(local.year * 12 + local.month - 1 + months, 12)
            moved = local.replace(year=year, month=month + 1, day=min(local.day, monthrange(year, month + 1)[1]))
        except (OverflowError, ValueError):
            return None
        return (moved.replace(fold=0) - _EPOCH) // timedelta(seconds=1) * self.per_second + fraction

    def add_months_sql(self, timestamp: str, months: int) -> str:
        """Return SQL that adds calendar months to a timestamp in local time."""
        if self.precision != "ns":
            return self.instant(f"{self.local(timestamp)} + to_months({months})")
        moved = self.instant(f"{self.local('t')} + to_months({months})")
        return bind(f"{moved} + {floor_mod('t', 1000)}", t=timestamp)

    def local(self, timestamp: str) -> str:
        """Return SQL for the wall-clock time of a timestamp, as DuckDB's TIMESTAMP in microseconds."""
        micros = {"ms": f"({timestamp} * 1000)", "us": timestamp, "ns": floor_div(timestamp, 1000)}[self.precision]
        if isinstance(self.zone, ZoneInfo):
            return f"timezone({text_sql(self.zone.key)}, make_timestamptz({micros}))"
        return f"make_timestamp({micros} + {self._offset})"

    def instant(self, local: str) -> str:
        """Return SQL that converts a local time to a timestamp. A time that occurs twice gives the earlier one."""
        if not isinstance(self.zone, ZoneInfo):
            return self.from_micros(f"(epoch_us({local}) - {self._offset})")
        # DuckDB takes the later one, so the offset of the day before is tried first.
        zone = text_sql(self.zone.key)
        choice = f"CASE WHEN timezone({zone}, make_timestamptz(e)) = w THEN e ELSE epoch_us(timezone({zone}, w)) END"
        earlier = f"epoch_us(timezone({zone}, w - to_days(1))) + {86_400 * 10**6}"
        return self.from_micros(bind(bind(choice, e=earlier), w=local))

    def from_micros(self, micros: str) -> str:
        return {"ms": f"({micros} // 1000)", "us": micros, "ns": f"({micros} * 1000)"}[self.precision]

    def nanos(self, timestamp: str) -> str:
        """Return SQL for the fraction of a timestamp's second in nanoseconds."""
        return f"({floor_mod(timestamp, self.per_second)} * {10**9 // self.per_second})"

    @property
    def _offset(self) -> str:
        return bigint((self.zone.utcoffset(None) or timedelta()) // timedelta(microseconds=1))


@dataclass(frozen=True, slots=True)
class Bins:
    """The windows of `date_bin` over the expression `source`. Window 0 starts at `origin`; `months` or `width` is 0."""

    calendar: Calendar
    source: str
    months: int
    width: int
    origin: int

    def start_of(self, time: str) -> str:
        """Return SQL for the start of the window that contains a time. The expression `time` may be repeated."""
        if self.months:
            return self._start(self._index(time))
        shift = self.origin % self.width
        return f"{time} - {floor_mod(f'({time} - {shift})' if shift else time, self.width)}"

    def count(self, low: int, high: int) -> int:
        """Return the number of windows that overlap a time range; for months, an upper bound."""
        if self.months:
            return max(0, (high - low) // (self.months * 28 * 86_400 * self.calendar.per_second) + 2)
        return max(0, (high - self.origin) // self.width - (low - self.origin) // self.width + 1)

    def first_start(self, low: int) -> int:
        """Return the start of the fixed-width window that contains `low`."""
        return low - (low - self.origin) % self.width

    def starts(self, low: int, high: int, name: str) -> str:
        """Return a query for the starts of the windows that overlap a time range, in a column `name`."""
        if self.months:
            numbers = f"range({self._index(bigint(low))}, {self._index(bigint(high))} + 1)"
            return f"SELECT {self._start('n')} AS {name} FROM {numbers} AS numbers(n)"
        start = f"{bigint(self.first_start(low))} + n * {self.width}"
        return f"SELECT {start} AS {name} FROM range({self.count(low, high)}) AS numbers(n)"

    def _local_start(self, index: str) -> str:
        return f"({self.calendar.local(bigint(self.origin))} + to_months(CAST({index} * {self.months} AS INTEGER)))"

    def _start(self, index: str) -> str:
        return self.calendar.instant(self._local_start(index))

    def _index(self, timestamp: str) -> str:
        origin = self.calendar.local(bigint(self.origin))
        index = f"CAST(floor(date_diff('month', {origin}, w) / {self.months}) AS BIGINT)"
        return bind(f"{index} - CAST({self._local_start(index)} > w AS BIGINT)", w=self.calendar.local(timestamp))
