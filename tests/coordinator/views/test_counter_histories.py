"""Views of counters equal a naive model under FREEZE, deletes, late rows, updates and changing TTLs."""

import math
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, NamedTuple

import pytest

from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.coordinator.views import frozen_readings
from tests.coordinator.views.support import DAY, HOUR, WEEK, advance_clocks, refreshed, start_of_next_hour
from tests.simulator.thresholds import preset, use_thresholds
from tests.support.counter_model import plain_step, tolerant_steps
from tests.support.simulated_backups import run_job
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

MINUTE = 60_000
TOLERANCE, ROLLOVER = 2, 1_000
RESULTS = (
    "sum(counter_diff(starts, strict => false)) AS starts, "
    f"sum(counter_diff(kwh, tolerance => {TOLERANCE}, rollover => {ROLLOVER}, strict => false)) AS kwh, count(*) AS n"
)


class Meter(NamedTuple):
    """A device, with the chance that it reports in a step."""

    site: str | None
    name: str
    model: str
    activity: float

    @property
    def condition(self) -> str:
        return f"meter = '{self.name}'"


METERS = (
    Meter("north", "a", "x", 1),
    Meter("north", "b", "y", 0.15),
    Meter("south", "c", "x", 0.4),
    Meter("south", "d", "z", 0.1),
    Meter(None, "e", "y", 0.25),
)
Rows = dict[tuple[Meter, int], tuple[int | None, float | None]]  # both counters, by meter and time


@dataclass
class ViewModel:
    """A view with one key. Its frozen `rows` keep the values that they had when they froze."""

    query: str
    width: int
    key: Callable[[Meter], str | None]  # of the selected meters; "" for the others
    rows_min: int = 1
    rows: dict[tuple[int, str | None], tuple[Any, ...]] = field(default_factory=dict)

    def refresh(self, history: Rows, frozen_before: int) -> None:
        groups: dict[tuple[int, str | None], list[tuple[float | None, float | None]]] = {}
        for meter, time, steps in steps_of(history):
            if self.key(meter) != "":
                groups.setdefault((time - time % self.width, self.key(meter)), []).append(steps)
        self.rows = {key: row for key, row in self.rows.items() if key[0] < frozen_before}
        for key, members in groups.items():
            if key[0] >= frozen_before and len(members) >= self.rows_min:
                known = ([step for step in column if step is not None] for column in zip(*members, strict=True))
                self.rows[key] = (*(sum(column) if column else None for column in known), len(members))


def steps_of(history: Rows) -> Iterator[tuple[Meter, int, tuple[float | None, float | None]]]:
    for meter, keys in groupby(sorted(history, key=lambda key: (key[0].name, key[1])), lambda key: key[0]):
        times = [time for _, time in keys]
        energies = tolerant_steps((history[meter, time][1] for time in times), TOLERANCE, ROLLOVER)
        previous = None
        for time, energy in zip(times, energies, strict=True):
            starts, step = history[meter, time][0], None
            if starts is not None:
                step = None if previous is None else plain_step(previous, starts)
                previous = starts
            yield meter, time, (step, energy)


def view_models(seed: int) -> dict[str, ViewModel]:
    def query(window: str, key: str, where: str = "", having: str = "") -> str:
        return f"SELECT {window} AS time, {key}, {RESULTS} FROM t {where} GROUP BY 1, 2 {having}"

    views = {
        "by_meter": ViewModel(query("date_bin(1h, time)", "meter"), HOUR, lambda meter: meter.name),
        "by_site": ViewModel(query("date_bin(3h, time)", "site"), 3 * HOUR, lambda meter: meter.site),
        "by_model": ViewModel(
            query("date_trunc('hour', time, 'Europe/Berlin')", "model", "WHERE model <> 'z'", "HAVING count(*) > 1"),
            HOUR,
            lambda meter: meter.model.replace("z", ""),
            rows_min=2,
        ),
    }
    return {name: view for index, (name, view) in enumerate(views.items()) if index != (seed + 2) % 3}


class History:
    """Changes a table at random. `rows` has all that views must count: expiry and frozen deletes remove none."""

    def __init__(self, trial: Trial, seed: int) -> None:
        self.trial = trial
        self.sql = SqlSession(trial)
        self.rng = random.Random(seed)
        self.views = view_models(seed)
        self.rows: Rows = {}
        self.now = start_of_next_hour(trial) + HOUR // 2
        self.ttl: int | None = None
        self.frozen_by_statement = INT64_MIN
        self.frozen_at_most = INT64_MIN  # by any statement or TTL so far
        self.written: list[int] = []  # the times of the rows that were written since the last check
        self.log: list[str] = []

    def execute(self, statement: str) -> None:
        self.log.append(statement)
        self.sql(statement)

    @property
    def visible_from(self) -> int:
        return INT64_MIN if self.ttl is None else self.now - self.ttl

    @property
    def unfrozen_from(self) -> int:
        """A time from which no view has had a frozen window."""
        return self.frozen_at_most + 3 * HOUR

    def insert(self, keys: list[tuple[Meter, int]]) -> None:
        rng, values = self.rng, []
        for meter, time in dict.fromkeys(keys):
            starts, kwh = rng.randrange(50), float(rng.choice((rng.randrange(1, 999), 500, 499, 990)))
            row = starts, rng.choice((kwh, kwh, 0.0, math.nan)) if time >= self.unfrozen_from else kwh
            self.rows[meter, time] = row
            self.written.append(time)
            values.append(repr((time, meter.site, meter.name, meter.model, *row)))
        if values:
            text = ", ".join(values).replace("None", "NULL").replace("nan", "'NaN'")
            self.execute(f"INSERT INTO t VALUES {text}")

    def report(self) -> None:
        active = [meter for meter in METERS if self.rng.random() < meter.activity]
        self.insert([(meter, self.now - self.rng.randrange(25) * MINUTE) for meter in active for _ in range(2)])

    def send_late_rows(self) -> None:
        times = range(max(self.visible_from + 20 * MINUTE, self.now - 14 * HOUR), self.now, 10 * MINUTE)
        self.insert([(self.rng.choice(METERS), self.rng.choice(times)) for _ in range(self.rng.choice((1, 4)))])

    def update(self) -> None:
        """Change or remove one reading, preferably a meter's last one before a cutoff."""
        meter = self.rng.choice(METERS)
        times = [time for (time,) in self.sql(f"SELECT time FROM t WHERE {meter.condition} ORDER BY time")]
        is_whole = len(times) == sum(key[0] == meter for key in self.rows)
        if not (times := [time for time in times if time > self.visible_from + 20 * MINUTE]):
            return
        time = self.rng.choice([*times, *[time for time in times if time < self.frozen_at_most][-1:] * len(times)])
        # A view keeps only the last reading before a cutoff, so it cannot return to an earlier one that is gone.
        may_remove = is_whole or time >= self.unfrozen_from
        row = self.rng.choice([(7, 77.0), *([(None, 0.0), (3, None)] if may_remove else [])])
        self.rows[meter, time] = row
        self.written.append(time)
        assignments = "starts = {}, kwh = {}".format(*row).replace("None", "NULL")
        self.execute(f"UPDATE t SET {assignments} WHERE {meter.condition} AND time = {time}")

    def delete(self) -> None:
        meter = self.rng.choice(METERS)
        low = max(self.unfrozen_from, self.now - self.rng.randrange(8) * HOUR - 30 * MINUTE)
        high = low + self.rng.choice((HOUR, DAY))
        self.rows = {key: row for key, row in self.rows.items() if key[0] != meter or not low <= key[1] < high}
        self.execute(f"DELETE FROM t WHERE {meter.condition} AND time >= {low} AND time < {high}")

    def freeze(self) -> None:
        before = self.now - self.now % (3 * HOUR) - self.rng.choice((0, 0, 90 * MINUTE, 4 * HOUR))
        for name in self.views:
            self.execute(f"ALTER MATERIALIZED VIEW {name} FREEZE BEFORE {before}")
        self.frozen_by_statement = max(self.frozen_by_statement, before)
        if self.rng.random() < 0.7:
            self.purge()

    def purge(self) -> None:
        if (before := self.frozen_by_statement) > INT64_MIN:
            only = self.rng.choice(("", "", f" AND time >= {before - 2 * HOUR}", " AND site = 'north'"))
            self.execute(f"DELETE FROM t WHERE time < {before}{only}")

    def change_ttl(self) -> None:
        self.ttl = self.rng.choice((4 * HOUR, 4 * HOUR, 7 * HOUR, 30 * HOUR, None))
        self.execute(f"ALTER TABLE t SET PROPERTIES TTL={self.ttl or repr('INF')}")
        self.sql("FLUSH")

    def let_time_pass(self) -> None:
        hours = self.rng.choice((1, 1, 2, 5))
        self.log.append(f"-- {hours} hours pass")
        advance_clocks(self.trial, (hours - 1) * HOUR)
        self.now = start_of_next_hour(self.trial) + HOUR // 2

    def restart(self) -> None:
        self.log.append("-- a restart")
        self.trial.restart_all()

    def restore(self) -> None:
        self.log.append("-- a backup is restored")
        assert not run_job(self.trial, "backup", repository="/backup")["failure"]
        self.sql("DROP DATABASE plant")
        assert not run_job(self.trial, "restore", repository="/backup", database="plant")["failure"]

    def check(self) -> None:
        self.frozen_at_most = max(self.frozen_at_most, self.frozen_by_statement, self.visible_from)
        stored = {name: refreshed(self.sql, name) for name in self.views}
        listing = "SELECT table_name, state, CAST(frozen_before AS INT64) FROM information_schema.materialized_views"
        for name, state, frozen_before in self.sql(listing):
            # The moment of erasure decides how far a longer TTL unfreezes.
            cutoff = INT64_MIN if frozen_before is None else frozen_before
            assert max(self.frozen_by_statement, self.visible_from) <= cutoff < self.frozen_at_most + 20 * MINUTE
            self.views[name].refresh(self.rows, cutoff)
            assert {row[:2]: row[2:] for row in stored[name]} == self.views[name].rows, (name, self.log)
            windows = [time - time % self.views[name].width for time in self.written]
            if state == "INCOMPLETE" and any(start < cutoff for start in windows):  # a frozen window lacks a row
                self.execute(f"ALTER MATERIALIZED VIEW {name} ACCEPT GAPS")
            else:
                assert state == "CURRENT", (name, self.log)
        self.written.clear()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_counter_views_equal_the_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frozen_readings, "MERGE_PAUSE_MS", (0, DAY)[seed // 2 % 2])
    limits = preset("tiny_views") if seed % 4 == 1 else {}
    settings = {"partition_interval_ms": WEEK, "ttl_grace_ms": (0, 30 * DAY)[seed % 2]}
    with use_thresholds(limits), Trial(seed, nodes=1, replication=1, **settings) as trial:
        history = History(trial, seed)
        history.sql("CREATE DATABASE plant")
        history.sql("CREATE TABLE t (site TAG, meter TAG, model ATTRIBUTE, starts INT32, kwh DOUBLE)")
        history.insert([(meter, history.now - history.rng.randrange(12 * 60) * MINUTE) for meter in METERS * 3])
        for name, view in history.views.items():
            history.sql(f"CREATE MATERIALIZED VIEW {name} AS {view.query}")
        history.check()

        changes = [history.send_late_rows, history.update, history.delete, history.let_time_pass] * 3
        changes += [history.change_ttl] * 3 + [history.freeze] * 2 + [history.purge]
        changes.append(history.restore if seed % 3 else history.restart)
        history.rng.shuffle(changes)
        for change in changes:
            change()
            history.frozen_at_most = max(history.frozen_at_most, history.frozen_by_statement, history.visible_from)
            history.report()
            history.check()
