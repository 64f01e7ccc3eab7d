"""Draws materialized views, and computes their rows by the rules of docs/materialized-views.md."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from random import Random
from typing import Any, NamedTuple

from tests.installation.expressions import Expression, draw_expression
from tests.installation.model import SITES, TEMPS, Key, Row, States
from tests.installation.queries import Condition, Result, group_rows
from tests.installation.times import DAY, FILLED_BEFORE, FILLED_STARTS, HOUR, HOURS, MINUTE, Windows, is_filled
from tests.support.counter_model import plain_step, tolerant_steps
from tests.table_sql import typed_model

UNKNOWN = "unknown"  # in place of a number that the manual leaves open
TOLERANCE = 200
Groups = dict[tuple[Any, ...], tuple[Any, ...]]  # the results, by window and keys

# The cutoff of a TTL passes the start of no window that has rows.
WINDOWS = {
    "date_bin(1h, time)": HOURS,
    "date_bin(2h, time)": Windows(2 * HOUR),
    "date_bin(4m, time)": Windows(4 * MINUTE),
    "date_bin(1h, time, 2020-01-01T00:56:00Z)": Windows(HOUR, -FILLED_BEFORE),
    "date_trunc('hour', time, 'Asia/Kathmandu')": Windows(HOUR, 15 * MINUTE),
    "time_bucket(1h, time, 'Europe/Berlin', 1ms)": Windows(HOUR, 1),
}


def rows_of(groups: Groups) -> Result:
    return [(*group, *results) for group, results in groups.items()]


def agree(actual: Sequence[Any] | None, expected: Sequence[Any] | None) -> bool:
    """Return whether a group exists on both sides, and has the expected results but for rounding."""
    if actual is None or expected is None:
        return False
    return all(
        wanted in (cell, UNKNOWN) or (None not in (cell, wanted) and math.isclose(cell, wanted, abs_tol=1e-6))
        for cell, wanted in zip(actual, expected, strict=True)
    )


class Reading(NamedTuple):
    """A row with what a view can derive from others: its device's attribute, and the step of its counter."""

    time: int
    site: str
    unit: str
    temp: float | None
    door: str | None
    model: str | None = None
    step: float | str | None = None


class Aggregate(NamedTuple):
    sql: str
    value: Callable[[Sequence[Reading]], Any]


class CounterForm(NamedTuple):
    """Takes the temperatures as the readings of a counter."""

    is_tolerant: bool

    @property
    def growth(self) -> Aggregate:
        def total(readings: Sequence[Reading]) -> Any:
            steps = [reading.step for reading in readings if reading.step is not None]
            if UNKNOWN in steps:
                return UNKNOWN
            return sum(steps) if steps and not math.isnan(sum(steps)) else None

        options = f", tolerance => {TOLERANCE}, rollover => {len(TEMPS)}" * self.is_tolerant
        # The growth is NaN at an impossible reading. As null, it lets copies of the view be compared for equality.
        return Aggregate(f"nullif(sum(counter_diff({{temp}}{options}, strict => false)), 'NaN')", total)

    def counts(self, row: Row | Reading) -> bool:
        return row.temp is not None and (row.temp > 0 or not self.is_tolerant)

    def step(self, previous: float, temp: float) -> float:
        if self.is_tolerant:
            return list(tolerant_steps((previous, temp), TOLERANCE, len(TEMPS)))[1]
        return plain_step(previous, temp)


COLUMNS = {name: Expression(f"{{{name}}}", attrgetter(name)) for name in Row._fields[1:]}
COLUMNS["model"] = Expression("model", attrgetter("model"))
COUNT = Aggregate("count(*)", len)


def _aggregate(function: str, argument: Expression) -> Aggregate:
    def value(readings: Sequence[Reading]) -> Any:
        try:
            return typed_model.aggregate(function, [(each.time, argument.value(each)) for each in readings])[0]
        except typed_model.Unspecified:
            return UNKNOWN

    return Aggregate(f"{function}({argument.sql})", value)


@dataclass(frozen=True)
class ViewForm:
    """The query of a view. The rows of the `hourly` view can be its source, with their totals as temperatures."""

    window_sql: str
    windows: Windows
    keys: Mapping[str, Expression]
    aggregates: Mapping[str, Aggregate]
    where: Condition | None = None
    readings_min: int = 1
    counter: CounterForm | None = None
    source: str = "{table}"

    @property
    def columns(self) -> str:
        return ", ".join(["time", *self.keys, *self.aggregates])

    @property
    def site_tag(self) -> str | None:
        """The name of its tag for the site, which a grant can test."""
        return next((name for name in self.keys if name.startswith("site")), None)

    @property
    def sql(self) -> str:
        columns = [f"{column.sql} AS {name}" for name, column in {**self.keys, **self.aggregates}.items()]
        where = f" WHERE {self.where.sql}" if self.where else ""
        positions = ", ".join(str(position + 1) for position in range(len(self.keys) + 1))
        having = f" HAVING count(*) >= {self.readings_min}" * (self.readings_min > 1)
        selected = ", ".join([f"{self.window_sql} AS time", *columns])
        return f"SELECT {selected} FROM {self.source}{where} GROUP BY {positions}{having}"

    def group_of(self, reading: Reading) -> tuple[Any, ...]:
        return self.windows.start(reading.time), *(key.value(reading) for key in self.keys.values())

    def groups(self, readings: Iterable[Reading]) -> Groups:
        members = group_rows(filter(self.where.holds, readings) if self.where else readings, self.group_of)
        return {
            group: tuple(aggregate.value(readings) for aggregate in self.aggregates.values())
            for group, readings in members.items()
            if len(readings) >= self.readings_min
        }

    def result(self, rows: Iterable[Row]) -> Result:
        """Return the rows of a view that uses no attribute and no counter."""
        return rows_of(self.groups(Reading(*row) for row in rows))


HOURLY_VIEW = ViewForm(
    "date_bin(1h, time)",
    HOURS,
    {name: COLUMNS[name] for name in ("site", "unit")},
    {
        "readings": COUNT,
        "total": _aggregate("sum", COLUMNS["temp"]),
        "warmest": _aggregate("max", COLUMNS["temp"]),
        "latest": _aggregate("last", COLUMNS["temp"]),
    },
)


def draw_daily_view(rng: Random) -> ViewForm:
    """Return a view of the hourly view."""
    tags = rng.choice((["site"], ["site"], ["unit"], ["unit", "site"], []))
    keys = {name: Expression(name, attrgetter(name)) for name in tags}
    aggregates = {"hours": COUNT, "total": _aggregate("sum", Expression("total", attrgetter("temp")))}
    return ViewForm("date_bin(1d, time)", Windows(DAY), keys, aggregates, source="cold.hourly")


def draw_view(rng: Random, names: Mapping[str, str], *, has_counter: bool) -> ViewForm:
    """Return a view of the table. Its tags have the table's present `names`."""
    keys = rng.sample(("site", "site", "unit", "unit", "model", "door", "class"), rng.choice((0, 1, 1, 2, 2, 3)))
    functions = ["count", "sum", "avg", "min", "max", "extreme", "var_pop", *["first", "last"] * ("unit" in keys)]
    aggregates = {"readings": COUNT} if rng.random() < 0.7 else {}
    for function in rng.sample(functions, rng.randint(1, 3)):
        argument = COLUMNS["temp"] if rng.random() < 0.7 else draw_expression(rng, "INT32")
        aggregates[f"its_{function}"] = _aggregate(function, argument)

    site = rng.choice(SITES)
    conditions = [
        Condition(f"{{site}} <> '{site}'", lambda reading: reading.site != site),
        Condition("model IS NULL", lambda reading: reading.model is None),
    ]
    counter = CounterForm(is_tolerant=rng.random() < 0.5) if has_counter else None
    if counter:
        aggregates["growth"] = counter.growth
    else:
        conditions += [Condition(*draw_expression(rng, "BOOLEAN"))] * 2

    return ViewForm(
        *rng.choice(list(WINDOWS.items())),
        {names.get(key, key): COLUMNS.get(key) or draw_expression(rng, "STRING") for key in keys},
        aggregates,
        where=rng.choice(conditions) if rng.random() < 0.4 else None,
        readings_min=rng.choice((1, 1, 1, 2)),
        counter=counter,
    )


@dataclass
class ViewModel:
    """The state of a view. Its windows before `frozen_before` keep the `groups` of the last check."""

    form: ViewForm
    owner: str = "root"
    ttl_ms: int | None = None
    frozen_before: int = 0
    groups: Groups = field(default_factory=dict)
    frozen_by_statement: int = 0  # like `frozen_before`, but whatever the clock shows
    outdated_windows: set[int] = field(default_factory=set)  # frozen ones whose source rows were written or deleted
    _frozen_readings: dict[Key, Row] = field(default_factory=dict)  # from which a counter can continue
    _doubtful_readings: set[Key] = field(default_factory=set)

    def end_of_frozen(self, cutoff: int) -> int:
        """Return the start of the first window that a cutoff leaves unfrozen, and that can have past rows."""
        if not is_filled(cutoff):
            cutoff = FILLED_STARTS.first_start_from(cutoff)
        return self.form.windows.first_start_from(cutoff)

    def freeze(self, cutoff: int, checked_rows: Iterable[Row]) -> None:
        """Freeze the windows that start before a time. They must be unchanged since the last check."""
        end = max(self.frozen_before, self.end_of_frozen(cutoff))
        if counter := self.form.counter:
            rows = [row for row in checked_rows if self.frozen_before <= row.time < end and counter.counts(row)]
            self._frozen_readings |= {row.key: row for row in rows}
        self.frozen_before = end

    def forget(self, unit: str) -> None:
        """Record that DELETE DEVICES has erased the kept reading of a unit."""
        self._frozen_readings = {key: row for key, row in self._frozen_readings.items() if row.unit != unit}

    def note_writes(self, times: Iterable[int]) -> None:
        """Record writes of source rows. A view cannot tell a value that is written again from a late one."""
        self.outdated_windows.update(self.form.windows.start(time) for time in times if time < self.frozen_before)

    def follow(self, rows: Iterable[Row], seen: States) -> None:
        """Let the kept readings follow late rows and updates in frozen windows, but not deletes.

        `seen` has the states since the last check. Whether a refresh has met one that did not last is not known.
        """
        self.note_writes(time for (time, _), states in seen.items() if len(states) > 1)
        if not (counter := self.form.counter):
            return
        present = {row.key: row for row in rows if row.time < self.frozen_before and counter.counts(row)}
        self._frozen_readings |= present
        for key, states in seen.items():
            kept = self._frozen_readings.get(key)
            temps = {row.temp if counter.counts(row) else None for row in states if row}
            if key[0] < self.frozen_before and key not in present and temps - {kept.temp if kept else None}:
                self._doubtful_readings.add(key)

    def accept_thaw(self, actual: Groups, rows: Sequence[Row], models: Mapping[str, str | None]) -> None:
        """Accept the frozen groups that were recomputed from live and hidden `rows` while the clocks were set back."""
        thawed = range(self.frozen_by_statement, self.frozen_before)
        rows = [row for row in rows if row.time in thawed]
        recomputed = self.form.groups(Reading(*row, models.get(row.unit), UNKNOWN) for row in rows)
        for group in [group for group in self.groups | actual if group[0] in thawed]:
            if agree(actual.get(group), recomputed.get(group)):
                self.groups[group] = actual[group]
            elif group not in actual and group not in recomputed:
                del self.groups[group]
        kept = {key for key in self._frozen_readings if key[0] in thawed}
        self._doubtful_readings |= kept - {row.key for row in rows}

    def _with_steps(self, counter: CounterForm, readings: Iterable[Reading]) -> Iterator[Reading]:
        kept = {key: row.temp for key, row in self._frozen_readings.items()}
        kept |= dict.fromkeys(self._doubtful_readings, UNKNOWN)
        previous = {unit: kept[time, unit] for time, unit in sorted(kept)}
        for reading in sorted(readings, key=attrgetter("time")):
            step = None
            if counter.counts(reading):
                earlier = previous.get(reading.unit)
                step = earlier if earlier in (None, UNKNOWN) else counter.step(earlier, reading.temp)
                previous[reading.unit] = reading.temp
            elif reading.temp is not None and reading.temp < 0:  # it contradicts the rollover
                step = math.nan
            yield reading._replace(step=step)

    def expected(self, rows: Iterable[Row], models: Mapping[str, str | None]) -> Groups:
        """Return the groups after a refresh, given the rows and attributes of the source."""
        readings = [Reading(*row, models.get(row.unit)) for row in rows if row.time >= self.frozen_before]
        counter = self.form.counter
        frozen = {group: results for group, results in self.groups.items() if group[0] < self.frozen_before}
        return frozen | self.form.groups(self._with_steps(counter, readings) if counter else readings)
