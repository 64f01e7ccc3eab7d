"""Generated conditions on the times of spans give the result of a model that tests each instant, or are reported."""

import operator
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from random import Random
from typing import NamedTuple
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.memory_tables import MemoryTables
from tests.table_sql.hold.model import DAY, TICK, TICK_S, literal, midnight, windows_by_tick
from tests.table_sql.hold.test_generated import small_batches

HOUR = 2 * TICK
SYMBOLS = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
    "=": operator.eq,
    "<>": operator.ne,
}
ZONES = [("UTC", "2030-02-28"), ("Europe/Berlin", "2030-03-31"), ("Europe/Berlin", "2032-10-31")]
SIZES = ("1 hour", "8 hours", "1 day", "1 day", "1 month")


class Instant(NamedTuple):
    time: int
    window_start: int
    window_end: int
    kw: float | None


class Term(NamedTuple):
    """An expression or a condition, and its value at an instant. If it `is_cut`, it must cause no warning."""

    sql: str
    at: Callable
    is_cut: bool = True


class Plant:
    """A fan and some batches around a clock change. All their times are whole half hours."""

    def __init__(self, seed):
        self.rng = rng = Random(seed)
        name, date = ZONES[seed % 3]
        self.zone = ZoneInfo(name)
        self.center = midnight(date)
        self.now = self.center + 2 * DAY
        self.readings = {self.center - 3 * DAY: 1.0} | {self.some_time(): rng.randint(2, 999) / 4 for _ in range(7)}
        self.batches = [(start := self.some_time(), start + rng.randint(1, 20) * TICK) for _ in range(3)]
        self.batches = list(dict(self.batches).items())
        self.tables = MemoryTables().create("fans", "kw DOUBLE", self.readings.items())
        self.tables.create("batches", "finish TIMESTAMP", self.batches)
        self.tables.now = self.now

    def some_time(self):
        return self.center + self.rng.randint(-90, 90) * TICK

    def pieces(self, size):
        """Yield an instant and a length in seconds for the first millisecond of each half hour, and for its rest."""
        for time, (start, end) in windows_by_tick(self.zone.key, self.center, size, 0).items():
            if self.center - 2 * DAY <= time < self.now:
                kw = self.readings[max(at for at in self.readings if at <= time)]
                yield Instant(time, start, end, kw), 0.001
                yield Instant(time + 1, start, end, kw), TICK_S - 0.001

    def local(self, time):
        return (datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time)).astimezone(self.zone)

    def day_start(self, time):
        return int(self.local(time).replace(hour=0, minute=0, second=0, microsecond=0).timestamp()) * 1_000

    def days_later(self, time, days):
        return round((self.local(time) + timedelta(days=days)).timestamp() * 1_000)

    def bound(self):
        """Return a time at which HOLD cuts."""
        rng = self.rng
        time = self.some_time()
        shift = rng.choice((0, 1, 1, 3, 12, 18, 35)) * TICK
        interval = f"INTERVAL '{shift // 60_000} minutes'"
        return rng.choice([
            Term(literal(time), lambda _: time),
            Term(f"now() - {interval}", lambda _: self.now - shift),
            Term(f"window_start + {interval}", lambda at: at.window_start + shift),
            Term(f"{interval} + window_start", lambda at: at.window_start + shift),
            Term(f"window_end - {interval}", lambda at: at.window_end - shift),
            Term(f"window_end - INTERVAL '1 day' + {interval}", lambda at: self.days_later(at.window_end, -1) + shift),
        ])  # fmt: skip

    def comparison(self, subject, bound, symbols=tuple(SYMBOLS)):
        symbol = self.rng.choice(symbols)
        left, right = self.rng.sample([subject, bound], 2)
        # Without lengths, the first span of a window is not cut after its first instant.
        is_cut = subject.is_cut and bound.is_cut and "'0 minutes'" not in bound.sql
        return Term(f"{left.sql} {symbol} {right.sql}", lambda at: SYMBOLS[symbol](left.at(at), right.at(at)), is_cut)

    def cut_test(self):
        low, high = self.bound(), self.bound()
        is_cut = "'0 minutes'" not in low.sql + high.sql
        time = Term("h.time", lambda at: at.time)
        between = Term(
            f"h.time BETWEEN {low.sql} AND {high.sql}", lambda at: low.at(at) <= at.time <= high.at(at), is_cut
        )
        return self.rng.choice([
            *(self.comparison(time, low) for _ in range(3)),
            self.comparison(Term("h.time + INTERVAL '90 minutes'", lambda at: at.time + 3 * TICK), low),
            between,
            Term(between.sql.replace("BETWEEN", "NOT BETWEEN"), lambda at: not between.at(at), is_cut),
            Term(f"h.time IN ({low.sql}, {high.sql})", lambda at: at.time in (low.at(at), high.at(at)), is_cut),
            Term(f"h.time IS DISTINCT FROM {low.sql}", lambda at: at.time != low.at(at), is_cut),
            Term("kw > 100", lambda at: at.kw > 100),
            Term("h.time IS NOT NULL AND h.time < span_end", lambda _: True),
        ])  # fmt: skip

    def other_test(self, is_postgres):
        """Return a test for which HOLD may not cut."""
        rng = self.rng
        time = Term("h.time", lambda at: at.time)
        hour = rng.randrange(24)
        start = self.some_time()
        end = start + rng.randint(1, 30) * TICK
        inside = "FROM batches b WHERE h.time >= b.time AND h.time < b.finish"
        overlap = "FROM batches b WHERE h.time < b.finish AND span_end > b.time"

        def in_batch(at):
            return any(low <= at.time < high for low, high in self.batches)

        def in_period(at):
            return start <= at.time < end

        comparisons = [
            (
                time,
                Term(
                    f"date_trunc('day', h.time) + INTERVAL '{hour} hours'",
                    lambda at: self.day_start(at.time) + hour * HOUR,
                ),
            ),
            (time, Term("(SELECT max(finish) FROM batches)", lambda _: max(high for _, high in self.batches))),
            (
                time,
                Term(
                    f"greatest(window_start, CAST({literal(start)} AS TIMESTAMPTZ))",
                    lambda at: max(at.window_start, start),
                ),
            ),
            (
                time,
                Term(
                    "window_start + (window_end - window_start) / 2", lambda at: (at.window_start + at.window_end) // 2
                ),
            ),
            (
                Term("h.time - window_start", lambda at: at.time - at.window_start),
                Term(f"INTERVAL '{hour} hours'", lambda _: hour * HOUR),
            ),
            (Term("extract(hour FROM h.time)", lambda at: self.local(at.time).hour), Term(str(hour), lambda _: hour)),
            (
                Term("extract(hour FROM h.time + INTERVAL '1 hour')", lambda at: self.local(at.time + HOUR).hour),
                Term(str(hour), lambda _: hour),
            ),
            (
                Term("extract(epoch FROM h.time)", lambda at: at.time / 1_000),
                Term(str(start // 1_000), lambda _: start // 1_000),
            ),
            (
                Term("CAST(h.time AS DATE)", lambda at: self.local(at.time).date()),
                Term(f"DATE '{self.local(start).date()}'", lambda _: self.local(start).date()),
            ),
            (
                Term("to_char(h.time, 'HH24:MI')", lambda at: f"{self.local(at.time):%H:%M}"),
                Term(f"'{hour:02}:30'", lambda _: f"{hour:02}:30"),
            ),
            (
                Term(f"h.time AT TIME ZONE '{self.zone.key}'", lambda at: self.local(at.time).replace(tzinfo=None)),
                Term(
                    f"(window_start AT TIME ZONE '{self.zone.key}') + INTERVAL '150 minutes'",
                    lambda at: self.local(at.window_start).replace(tzinfo=None) + timedelta(minutes=150),
                ),
            ),
        ]
        tests = [
            *(self.comparison(*sides) for sides in comparisons),
            Term(f"EXISTS (SELECT 1 {inside})", in_batch),
            Term(f"NOT EXISTS (SELECT 1 {inside})", lambda at: not in_batch(at)),
            Term(f"EXISTS (SELECT 1 {overlap})", in_batch),
            Term(f"NOT EXISTS (SELECT 1 {overlap})", lambda at: not in_batch(at)),
            Term(f"(SELECT count(*) {overlap}) = 0", lambda at: not in_batch(at)),
            Term("h.time IN (SELECT finish FROM batches)", lambda at: any(at.time == high for _, high in self.batches)),
            Term(
                "h.time < ALL (SELECT finish FROM batches)", lambda at: all(at.time < high for _, high in self.batches)
            ),
            Term(f"span_end <= {literal(start)}", lambda at: at.time < start),
            Term(f"span_end > {literal(start)}", lambda at: at.time >= start),
            Term(f"(h.time, kw) >= ({literal(start)}, 0)", lambda at: at.time >= start),
            Term(
                f"CASE extract(hour FROM h.time) WHEN {hour} THEN 1 WHEN 0 THEN 1 ELSE 0 END = 1",
                lambda at: self.local(at.time).hour in (hour, 0),
            ),
            Term(f"sign(extract(epoch FROM h.time) - {start // 1_000}) < 0", lambda at: at.time < start),
        ]
        if is_postgres:
            period = f"(TIMESTAMPTZ {literal(start)}, TIMESTAMPTZ {literal(end)})"
            tests += [Term(f"({ends}) OVERLAPS {period}", in_period) for ends in ("h.time, span_end", "h.time, h.time")]
        return rng.choice(tests)._replace(is_cut=False)

    def condition(self, is_postgres, depth=2):
        rng = self.rng
        if not depth or rng.random() < 0.45:
            return self.cut_test() if rng.random() < 0.65 else self.other_test(is_postgres)
        first, second = (self.condition(is_postgres, depth - 1) for _ in range(2))
        is_cut = first.is_cut and second.is_cut

        def both(at):
            return first.at(at) and second.at(at)

        return rng.choice([
            Term(f"({first.sql}) AND ({second.sql})", both, is_cut),
            Term(f"({first.sql}) OR ({second.sql})", lambda at: first.at(at) or second.at(at), is_cut),
            Term(f"NOT ({first.sql})", lambda at: not first.at(at), first.is_cut),
            Term(f"({first.sql}) IS NOT TRUE", lambda at: not first.at(at), first.is_cut),
            Term(f"CASE WHEN {first.sql} THEN {second.sql} END IS TRUE", both, is_cut),
        ])  # fmt: skip


# Each form has the aggregate {f} of the value {x}, for the spans {h} in the range {r} that satisfy the condition {c}.
FORMS = [
    "SELECT {f}({x}) FROM {h} h WHERE {r} AND ({c})",
    "SELECT {f}({x}) FILTER (WHERE {c}) FROM {h} h WHERE {r}",
    "SELECT {f}(CASE WHEN {c} THEN {x} END) FROM {h} h WHERE {r}",
    "SELECT {f}(CASE WHEN {c} THEN NULL ELSE {x} END) FROM {h} h WHERE {r}",
    "SELECT {f}({x}) FROM (SELECT * FROM {h} WHERE {r}) h WHERE {c}",
    "SELECT {f}({x}) FROM (SELECT *, ({c}) AS chosen FROM {h} h WHERE {r}) s WHERE chosen",
    "SELECT {f}({x}) FROM {h} h JOIN (VALUES (1)) v(one) ON {c} WHERE {r}",
    "SELECT max(y) FROM (SELECT ({c}) AS chosen, {f}({x}) AS y FROM {h} h WHERE {r} GROUP BY 1) g WHERE chosen",
    "WITH s AS MATERIALIZED (SELECT * FROM {h} WHERE {r}) SELECT (SELECT {f}({x}) FROM s h WHERE {c}) FROM s LIMIT 1",
]
LATE_FORM = "SELECT {f}({x}) FROM (SELECT *, lag(kw) OVER (ORDER BY time) AS earlier FROM {h} WHERE {r}) h WHERE {c}"
BATCH_JOINS = [
    "h.time >= b.time AND h.time < b.finish",
    "h.time < b.finish AND h.span_end > b.time",
    "NOT (h.time >= b.finish OR b.time >= h.span_end)",
    "h.time >= b.time AND h.span_end <= b.finish",
    "least(h.span_end, b.finish) > greatest(h.time, b.time)",
]


def check(plant, is_postgres):
    """Run one generated query, and return whether it had to equal the model."""
    rng = plant.rng
    size = rng.choice(SIZES)
    condition = plant.condition(is_postgres)
    form = rng.choice(FORMS)
    chosen = [(at, seconds) for at, seconds in plant.pieces(size) if bool(condition.at(at)) != ("THEN NULL" in form)]
    if rng.random() < 0.15:
        form = rng.choice([LATE_FORM, f"{FORMS[0].replace(' WHERE', ' JOIN batches b ON {j} WHERE')}"])
        copies = [(0, plant.now)] if form == LATE_FORM else plant.batches
        pieces = [(at, seconds) for at, seconds in plant.pieces(size) if condition.at(at)]
        chosen = [(at, seconds) for at, seconds in pieces for low, high in copies if low <= at.time < high]
        condition = condition._replace(is_cut=False)

    function, value = rng.choice([("sum", "kw * seconds"), ("sum", "kw * seconds"), ("max", "kw"), ("min", "kw")])
    values = [at.kw * (seconds if function == "sum" else 1) for at, seconds in chosen]
    expected = {"sum": sum, "max": max, "min": min}[function](values) if values else None
    spans = f"HOLD(DATA => fans, SIZE => '{size}')"
    bounds = f"time >= {literal(plant.center - 2 * DAY)}"
    bounds = bounds if "{h} WHERE" in form else f"h.{bounds}"
    text = form.format(f=function, x=value, h=spans, r=bounds, c=condition.sql, j=rng.choice(BATCH_JOINS))

    run = plant.tables.postgres_query if is_postgres else plant.tables.query
    try:
        ((result,),) = run(text, zone=plant.zone, pushdown=rng.random() < 0.8)[1]
    except CallerError as error:
        if condition.is_cut or function != "sum" or not re.search("HOLD cannot cut|choose a SIZE", error.message):
            raise
        return False
    warnings = [warning for warning in plant.tables.warnings if "is an instant" not in warning]
    assert not (warnings and function == "sum" and "{f}({x})" in form), text  # a wrong total is refused
    assert not (warnings and condition.is_cut), text
    assert warnings or result == pytest.approx(expected, abs=1e-5), text
    return not warnings


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_a_condition_equals_the_model_or_is_reported(seed):
    plant = Plant(seed)
    with small_batches(plant.rng):
        compared = [check(plant, is_postgres=number % 2 == 1) for number in range(40)]
    assert sum(compared) >= 10
