"""Calendar arithmetic in the session's time zone. Timestamps stay BIGINT in DuckDB, so every precision is exact."""

from __future__ import annotations

import re
from calendar import monthrange
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta, tzinfo

from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.time_units import SECOND_US
from iotdb_cluster.sql.times import ParseContext, time_of
from iotdb_cluster.table_sql.expressions.conventions import TABLE_CONVENTIONS, Conventions
from iotdb_cluster.table_sql.expressions.temporal.zone_calls import in_region
from iotdb_cluster.table_sql.expressions.temporal.zones import Conversion, fixed_offset, instant_at
from iotdb_cluster.table_sql.expressions.tree import Sql, SqlText, as_sql
from iotdb_cluster.table_sql.expressions.values import bind
from iotdb_cluster.tables.ambiguous_dates import with_full_offset

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_NO_SECONDS = re.compile(r"(?<=[Tt ][0-9]{2}:[0-9]{2})(?!:)")


def bigint(number: int) -> str:
    return f"CAST('{number}' AS BIGINT)"


def floor_mod(sql: SqlText, divisor: int) -> Sql:
    return Sql("(({sql} % {divisor} + {divisor}) % {divisor})", sql, divisor)


def floor_div(sql: SqlText, divisor: int) -> Sql:
    return bind(f"n // {divisor} - CAST(n % {divisor} < 0 AS BIGINT)", n=sql)


@dataclass(frozen=True, slots=True)
class Calendar:
    """The session's time zone, the cluster's timestamp precision and the dialect's conventions."""

    zone: tzinfo
    precision: str
    conventions: Conventions = TABLE_CONVENTIONS
    date_order: str = "MDY"  # from DateStyle, for input such as 1/2/2025

    @property
    def per_second(self) -> int:
        return PER_SECOND[self.precision]

    @property
    def in_micros(self) -> Calendar:
        return replace(self, precision="us")

    def micros_of(self, units: int) -> int:
        return units * SECOND_US // self.per_second

    def units_of(self, micros: int) -> int:
        return micros * self.per_second // SECOND_US

    def instant_of(self, local_us: int) -> int:
        """Return the instant of a wall-clock time in microseconds, as `instant` computes it."""
        return instant_at(self.zone, local_us, prefers_later=self.conventions.prefers_later_instant)

    def parse(self, text: str) -> int:
        """Return the timestamp of a date with an optional time and offset. Raises CallerError."""
        text = _NO_SECONDS.sub(":00", re.sub("[Zz]$", "+00:00", with_full_offset(text)), count=1)
        return time_of(text, ParseContext(self.zone, precision=self.precision), lenient=True)

    def add_months(self, timestamp: int, months: int) -> int | None:
        """Return the same local time some months later, or None outside the years 1 to 9999."""
        seconds, fraction = divmod(timestamp, self.per_second)
        try:
            local = (_EPOCH + timedelta(seconds=seconds)).astimezone(self.zone)
            year, month = divmod(local.year * 12 + local.month - 1 + months, 12)
            moved = local.replace(year=year, month=month + 1, day=min(local.day, monthrange(year, month + 1)[1]))
        except OverflowError, ValueError:
            return None
        return (moved.replace(fold=0) - _EPOCH) // timedelta(seconds=1) * self.per_second + fraction

    def add_months_sql(self, timestamp: Sql, months: int) -> Sql:
        """Return SQL that adds calendar months to a timestamp in local time."""
        if self.precision != "ns":
            return self.instant(Sql("{} + to_months({})", self.local(timestamp), months))
        moved = self.instant(Sql("{} + to_months({})", self.local("t"), months))
        return bind(Sql("{} + {}", moved, floor_mod("t", 1000)), t=timestamp)

    def local(self, timestamp: SqlText, clock: Conversion = Conversion.WALL_CLOCK) -> Sql:
        """Return SQL for the wall-clock time of a timestamp, as DuckDB's TIMESTAMP in microseconds."""
        micros = self.to_micros(timestamp)
        if (offset := fixed_offset(self.zone)) is not None:
            return Sql("make_timestamp({} + {})", micros, bigint(offset))
        return Sql("(make_timestamp({}))", self.converted(clock, micros))

    def instant(self, local: SqlText) -> Sql:
        """Return SQL that converts a local time to a timestamp.

        A time that occurs twice gives the earlier one, or the later one in the PostgreSQL dialect.
        """
        return self.from_micros(self.converted(self.to_instant, Sql("epoch_us({})", local)))

    @property
    def to_instant(self) -> Conversion:
        """The dialect's conversion of a wall-clock time."""
        return Conversion.LATER_INSTANT if self.conventions.prefers_later_instant else Conversion.EARLIER_INSTANT

    def converted(self, conversion: Conversion, micros: SqlText) -> Sql:
        """Return SQL that converts a time in microseconds. Only a zone with clock changes has a `LAST_CHANGE`."""
        if (offset := fixed_offset(self.zone)) is None:
            return in_region(conversion, str(self.zone), micros)
        sign = "+" if conversion in (Conversion.WALL_CLOCK, Conversion.PEAK_CLOCK) else "-"
        return Sql("({} {} {})", micros, sign, bigint(offset))

    def to_micros(self, timestamp: SqlText) -> Sql:
        if self.precision == "us":
            return as_sql(timestamp)
        return Sql("({} * 1000)", timestamp) if self.precision == "ms" else floor_div(timestamp, 1000)

    def from_micros(self, micros: SqlText) -> Sql:
        return Sql({"ms": "({} // 1000)", "us": "{}", "ns": "({} * 1000)"}[self.precision], micros)

    def nanos(self, timestamp: SqlText) -> Sql:
        """Return SQL for the fraction of a timestamp's second in nanoseconds."""
        return Sql("({} * {})", floor_mod(timestamp, self.per_second), 10**9 // self.per_second)
