"""Compares the episodes of alerts with a naive model, while rows arrive in any order, change and expire.

Each seed has one history and four alerts, so it is four cases.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from operator import itemgetter
from typing import Any

import pytest

from iotdb_cluster.alerts import pacing
from iotdb_cluster.alerts.devices import names_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.alerts.quiet import QuietPeriod
from iotdb_cluster.coordinator.alerts.refresher import AlertRefresher
from iotdb_cluster.coordinator.alerts.search import DeviceSearch
from iotdb_cluster.coordinator.alerts.slices import SliceEvaluator
from iotdb_cluster.coordinator.alerts.sweep import Change
from iotdb_cluster.coordinator.views.gaps import Interruption
from tests.coordinator.alerts.harness import HOOK, HOUR, MINUTE, SECOND, AlertTrial
from tests.simulator.thresholds import declared_thresholds, use_thresholds
from tests.support.alert_model import ModelAlert, ModelAttribute

TICK = 10 * SECOND  # all times are multiples of it, and the checks run between two of them
DEVICES = [("north", "a"), ("north", "b"), ("east", "a"), (None, "it's.c")]
FIELDS = "temp", "load", "door", "mode"
LIMITS = "3", "5", "5", "7", "n/a", None
MODULES = ".alerts.", ".histories.", "changed_devices"  # whose thresholds vary
STEPS = 9
TTL_MS = 14 * MINUTE


def number(text: str | None) -> float | None:
    return float(text) if text is not None and text.isdigit() else None


def excesses(row: Any) -> list[tuple[float, float]]:
    """Return how far each part of `temp > 6 OR load > 7` that holds is beyond its limit, and its value."""
    limits = {"temp": 6, "load": 7}
    return [(row[name] - limit, row[name]) for name, limit in limits.items() if (row[name] or 0) > limit]


def alert_forms(delay_ms: int) -> list[ModelAlert]:
    lasting = f" FOR {delay_ms}ms" if delay_ms else ""
    silence_ms = max(delay_ms, 2 * TICK)

    def temp(row: Any) -> Any:
        return row["temp"]

    return [
        ModelAlert(f"temp > 5{lasting}", ["temp"], delay_ms, lambda row: row["temp"] > 5, value=temp, margin=temp),
        ModelAlert(
            f"temp > max_temp{lasting} UNTIL temp < max_temp - 2",
            ["temp"],
            delay_ms,
            lambda row: row["temp"] > number(row["max_temp"]),
            lambda row: row["temp"] < number(row["max_temp"]) - 2,
            temp,
            lambda row: row["temp"] - number(row["max_temp"]),
        ),
        ModelAlert(
            f"load > max_temp AND door{lasting}",
            ["load", "door"],
            delay_ms,
            lambda row: row["load"] > number(row["max_temp"]) and row["door"],
            value=lambda row: row["load"],
            margin=lambda row: row["load"] - number(row["max_temp"]),
        ),
        ModelAlert(
            f"NOT (temp BETWEEN 2 AND 6){lasting}",
            ["temp"],
            delay_ms,
            lambda row: not 2 <= row["temp"] <= 6,
            value=temp,
            margin=lambda row: max(2 - row["temp"], row["temp"] - 6),
        ),
        ModelAlert(
            f"4 >= load AND site IN ('north', 'a', 'b', 'c', 'd'){lasting}",
            ["load"],
            delay_ms,
            lambda row: row["load"] <= 4 and row["site"] == "north",
            value=lambda row: row["load"],
            margin=lambda row: -row["load"],
        ),
        ModelAlert(
            f"mode <> 'ok'{lasting}", ["mode"], delay_ms, lambda row: row["mode"] != "ok", value=lambda row: row["mode"]
        ),
        ModelAlert(
            f"100 / load > 20{lasting}",
            ["load"],
            delay_ms,
            lambda row: 100 // row["load"] > 20,
            value=lambda row: 100 // row["load"],
            margin=lambda row: 100 // row["load"],
            fails=lambda row: row["load"] == 0,
        ),
        ModelAlert(f"SILENT(temp) FOR {silence_ms}ms", ["temp"], silence_ms),
        ModelAlert(f"SILENT() FOR {silence_ms}ms", [], silence_ms),
        ModelAlert(
            f"SILENT(load) AND max_temp > 4 FOR {silence_ms}ms",
            ["load"],
            silence_ms,
            lambda row: number(row["max_temp"]) > 4,
        ),
        ModelAlert(
            f"temp > 3 AND door{lasting}",
            ["temp", "door"],
            delay_ms,
            lambda row: row["temp"] > 3 and row["door"],
            value=temp,
            margin=temp,
        ),
        ModelAlert(
            f"temp > load{lasting} UNTIL door",
            ["temp", "load", "door"],
            delay_ms,
            lambda row: row["temp"] > row["load"],
            lambda row: row["door"],
            temp,
            lambda row: row["temp"] - row["load"],
        ),
        ModelAlert(
            f"temp > 6 OR load > 7{lasting}",
            ["temp", "load"],
            delay_ms,
            lambda row: bool(excesses(row)),
            value=lambda row: max(excesses(row), key=itemgetter(0))[1],
            margin=lambda row: max(excesses(row))[0],
        ),
        ModelAlert(
            f"isnan(temp) OR temp > 7 AND temp < 9{lasting}",
            ["temp"],
            delay_ms,
            lambda row: math.isnan(row["temp"]) or 7 < row["temp"] < 9,
            value=temp,
            margin=temp,
            nan_tested=["temp"],
        ),
    ]


def literal(value: object) -> str:
    if isinstance(value, str):
        return "'" + value.replace("'", "''") + "'"
    return (
        "CAST('NaN' AS DOUBLE)"
        if isinstance(value, float) and math.isnan(value)
        else "NULL"
        if value is None
        else str(value)
    )


def comparable(value: object) -> object:
    return "NaN" if isinstance(value, float) and math.isnan(value) else value


class History:
    """Changes the rows of a cluster and of the model alike."""

    def __init__(self, trial: AlertTrial, seed: int, *, only_limits: bool = False) -> None:
        self.trial = trial
        self.sql = trial.sql
        self.random = random.Random(seed)
        self.rows: dict[tuple, dict[int, dict]] = {device: {} for device in DEVICES}
        self.limits = {device: ModelAttribute() for device in DEVICES}
        self.carried_share = self.random.choice([0, 0.3, 0.8])  # of the writes, whose rows have limits
        self.retirements: dict[tuple[str, str], list[tuple[int, float]]] = {}  # by alert and unit
        self.has_ttl = self.random.random() < 0.25
        self.frozen_before = -math.inf
        self.oldest_age_ms = self.random.choice([3, 20, 30]) * MINUTE
        self.alerts = {}
        for position in range(4):
            forms = alert_forms(self.random.choice([0, 1, 2, 3, 6, 12]) * TICK)
            forms = [form for form in forms if "max_temp" in form.text or not only_limits]
            # A value that has expired no longer lasts.
            self.alerts[f"alert{position}"] = self.random.choice(
                [form for form in forms if len(form.fields) < 2 or not self.has_ttl]
            )

    def create_alerts(self) -> None:
        for name, alert in self.alerts.items():
            self.sql(f"CREATE ALERT {name} ON rooms WHEN {alert.text} NOTIFY hook")
        for limit in self.limits.values():
            limit.is_recorded = any(alert.value and "max_temp" in alert.text for alert in self.alerts.values())

    def between_ticks(self) -> int:
        """Return a time of the clock that the next statement will not take to another tick."""
        if not 0 < self.trial.now % TICK < TICK - 3 * SECOND:
            self.trial.wait(3 * SECOND + 1)
        return self.trial.now

    def times(self) -> list[int]:
        """Draw consecutive ticks, or those of an existing row: mostly up to the present, some before or after it."""
        rng, now = self.random, self.trial.now // TICK * TICK
        last = now - rng.choice(
            [0, 0, TICK, rng.randrange(0, self.oldest_age_ms, TICK), -rng.randrange(0, 6 * MINUTE, TICK)]
        )
        if (stored := [time for rows in self.rows.values() for time in rows]) and rng.random() < 0.4:
            last = rng.choice(stored)
        step = rng.choice([1, 1, 1, 2, 5]) * TICK
        return [
            time
            for time in range(last - rng.choice([0, 1, 5, 20]) * step, last + 1, step)
            if time >= now - self.oldest_age_ms
        ]

    def insert(self) -> None:
        rng, values = self.random, []
        now, has_limits = self.between_ticks(), rng.random() < self.carried_share and self.frozen_before == -math.inf
        for device in rng.sample(DEVICES, rng.randint(1, len(DEVICES))):
            level, null_share = rng.randrange(10), rng.choice([0, 0.2, 0.7])
            limit, change_share = self.limits[device].value, rng.choice([0, 0, 0.3])
            limit = rng.choice([limit, limit, *LIMITS])
            for time in self.times():
                limit = rng.choice(LIMITS) if rng.random() < change_share else limit
                level = rng.randrange(10) if rng.random() < 0.3 else level
                temp = math.nan if rng.random() < 0.07 else level + rng.choice([0, 0.25, 0.5])
                cells = temp, 9 - level, level > 2, "ok" if level < 5 else f"e{level}"
                row = {
                    field: None if rng.random() < null_share else cell
                    for field, cell in zip(FIELDS, cells, strict=True)
                }
                values.append((time, device, row | {"max_temp": limit if has_limits else None}))
        rng.shuffle(values)
        for device, attribute in self.limits.items():
            if carried := {time: row["max_temp"] for time, own, row in values if own == device and row["max_temp"]}:
                attribute.write(now, self.rows[device], carried, [*carried.values()][-1])
        for time, device, row in values:
            self.rows[device].setdefault(time, {}).update(
                (field, cell) for field, cell in row.items() if cell is not None
            )
        texts = [f"({time}, {', '.join(map(literal, (*device, *row.values())))})" for time, device, row in values]
        for _ in range(rng.choice([1, 1, 2]) if texts else 0):
            self.sql(f"INSERT INTO rooms (time, site, unit, {', '.join(FIELDS)}, max_temp) VALUES {', '.join(texts)}")

    def selection(self) -> tuple[str, list[tuple[tuple, int]]]:
        times, unit = self.times() or [self.trial.now], self.random.choice([None, *(unit for _, unit in DEVICES)])
        where = f"time >= {times[0]} AND time <= {times[-1]}" + ("" if unit is None else f" AND unit = {literal(unit)}")
        devices = [device for device in DEVICES if unit in (None, device[1])]
        return where, [
            (device, time) for device in devices for time in self.rows[device] if times[0] <= time <= times[-1]
        ]

    def delete(self) -> None:
        where, keys = self.selection()
        self.sql(f"DELETE FROM rooms WHERE {where}")
        for device, time in keys:
            del self.rows[device][time]

    def update(self) -> None:
        where, keys = self.selection()
        field, value = self.random.choice([("temp", 1.0), ("temp", 6.5), ("temp", None), ("door", None), ("load", 0)])
        self.sql(f"UPDATE rooms SET {field} = {literal(value)} WHERE {where}")
        for device, time in keys:
            self.rows[device][time][field] = value

    def set_limit(self) -> None:
        if self.frozen_before == -math.inf:
            unit, limit = self.random.choice(DEVICES)[1], self.random.choice(LIMITS)
            existing, now = self.sql(f"SHOW DEVICES FROM rooms WHERE unit = {literal(unit)}"), self.between_ticks()
            self.sql(f"UPDATE rooms SET max_temp = {literal(limit)} WHERE unit = {literal(unit)}")
            for site, _, _ in existing:
                self.limits[site, unit].write(now, self.rows[site, unit], {}, limit)

    def edit_history(self) -> None:
        """Backdate a limit, or delete an entry other than the first and the last."""
        device = self.random.choice(DEVICES)
        entries = self.limits[device].entries
        times = [time for time in self.times() if time < max(entries, default=0) // TICK * TICK]
        if not times or self.frozen_before > -math.inf:
            return
        site, unit = map(literal, device)
        if times[0] in entries:
            where = f"site {'IS' if device[0] is None else '='} {site} AND unit = {unit} AND time = {times[0]}"
            self.sql(f"DELETE FROM rooms_history WHERE {where}")
            del entries[times[0]]
        else:
            entries[times[0]] = self.random.choice(LIMITS)
            self.sql(f"INSERT INTO rooms_history VALUES ({times[0]}, {site}, {unit}, '{entries[times[0]] or ''}')")

    def retire_or_resume(self) -> None:
        name, (site, unit) = self.random.choice(list(self.alerts)), self.random.choice(DEVICES)
        periods = self.retirements.setdefault((name, unit), [])
        is_retired = bool(periods) and periods[-1][1] == math.inf
        if self.rows[site, unit] and self.frozen_before == -math.inf:
            self.sql(f"ALTER ALERT {name} {'RESUME' if is_retired else 'RETIRE'} WHERE unit = {literal(unit)}")
            exemptions = self.trial.state().tables.get("plant", name).alert.exemptions
            own = [item for item in exemptions if item.devices == ((1, (unit,)),)]
            periods[:] = [(item.start, math.inf if item.end > 2**62 else item.end) for item in own]

    def restart(self) -> None:
        self.trial.restart_all()

    def expire(self) -> None:
        """Shorten the TTL. The episodes stay, and later changes keep their distance from the expired rows."""
        self.check()
        self.sql(f"ALTER TABLE rooms SET PROPERTIES TTL={TTL_MS}")
        self.frozen_before = self.trial.now - TTL_MS + 10 * MINUTE
        self.oldest_age_ms = 5 * MINUTE

    def mistype_ttl(self) -> None:
        """Let the alerts evaluate changes of the newer rows while a TTL hides the others, and then remove it."""
        ttl_ms = self.random.choice([5, 8, 12]) * MINUTE
        usual = self.oldest_age_ms, self.carried_share
        self.oldest_age_ms, self.carried_share = ttl_ms - MINUTE, 0
        self.sql(f"ALTER TABLE rooms SET PROPERTIES TTL={ttl_ms}")
        for _ in range(self.random.choice([2, 4])):
            self.random.choice([self.insert, self.delete, self.update, self.retire_or_resume])()
        for name in self.alerts:
            self.sql(f"REFRESH ALERT {name}")
        self.sql("ALTER TABLE rooms SET PROPERTIES TTL='INF'")
        self.oldest_age_ms, self.carried_share = usual

    def step(self) -> None:
        steps = (
            [self.insert] * 6
            + [self.delete, self.update, self.set_limit, self.edit_history] * 2
            + [self.retire_or_resume, self.restart]
        )
        for _ in range(self.random.choice([1, 1, 2, 3])):
            self.random.choice(steps)()

    def check(self) -> None:
        trial = self.trial
        for name, alert in self.alerts.items():
            while True:  # the result must not depend on the moment at which the server has read its clock
                self.sql(f"REFRESH ALERT {name}")
                before = self.expected(name, alert, trial.now - 3 * SECOND)
                stored = self.sql(f"SELECT site, unit, time, end_time, worst FROM {name}")
                if before == self.expected(name, alert, trial.now + SECOND):
                    break
                trial.wait(SECOND)
            assert self.sorted(stored) == before, alert.text

    def sorted(self, episodes: list[tuple]) -> list[tuple]:
        """Sort episodes. A correction cannot find a worst value again that has expired."""
        shown = [(*episode[:4], episode[2] >= self.frozen_before and comparable(episode[4])) for episode in episodes]
        return sorted(shown, key=lambda episode: (str(episode[:2]), episode[2]))

    def expected(self, name: str, alert: ModelAlert, now: int) -> list[tuple]:
        outages = self.trial.state().uptime.outages
        return self.sorted(
            [
                (site, unit, *episode)
                for (site, unit), rows in self.rows.items()
                for episode in alert.episodes(
                    rows,
                    {"site": site, "max_temp": self.limits[site, unit].value},
                    now,
                    self.retirements.get((name, unit), ()),
                    outages,
                    lambda time, limit=self.limits[site, unit]: {"max_temp": limit.at(time)},
                )
            ]
        )

    def check_messages(self) -> None:
        """Assert that the receiver knows exactly the open episodes as open."""
        for name in self.alerts:
            latest = {episode["id"]: episode for episode in self.trial.messenger.episodes(HOOK, f"plant.{name}")}
            told = [tuple(episode["tags"].values()) for episode in latest.values() if episode["state"] == "open"]
            assert sorted(told, key=str) == sorted(
                self.sql(f"SELECT site, unit FROM {name} WHERE end_time IS NULL"), key=str
            )


def run_history(seed: int, *, only_limits: bool = False) -> None:
    rng = random.Random(f"thresholds {seed}")
    own = {key: each for key, each in declared_thresholds().items() if any(map(key.count, MODULES))}
    values = {key: rng.choice(each.test_values) for key, each in own.items() if seed % 2 and rng.random() < 0.5}
    with use_thresholds(values), AlertTrial(seed) as trial:
        history = History(trial, seed, only_limits=only_limits)
        created = history.random.choice([0, 0, 3])
        for step in range(STEPS):
            if step == created:
                history.create_alerts()
            if step == STEPS // 2 and history.has_ttl:
                history.expire()
            history.step() if step >= created else history.insert()
            trial.wait(history.random.choice([0, 0, 0, TICK, TICK, 9 * TICK]))  # in the longest, rounds are skipped
            if step >= created and history.random.random() < 0.7:
                history.check()
        history.check()
        history.check()  # an episode that late rows have opened is told one round later
        trial.sql("SET SYSTEM TO READONLY")  # alerts pause, and their messages are sent
        trial.wait(20 * SECOND)
        if any(episode["flapping"] for episode in trial.messenger.episodes(HOOK)):
            trial.wait(pacing.STEADY_MS)
        history.check_messages()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(500))
def test_episodes_equal_the_model(seed: int) -> None:
    run_history(seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(500, 700))
def test_each_reading_has_the_limit_of_its_time(seed: int) -> None:
    run_history(seed, only_limits=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(800, 825))
def test_a_corrected_ttl_leaves_the_episodes_of_the_model(seed: int) -> None:
    with AlertTrial(seed, ttl_grace_ms=HOUR) as trial:
        history = History(trial, seed)
        history.oldest_age_ms = 15 * MINUTE
        history.create_alerts()
        for _ in range(4):
            history.insert()
            history.insert()
            history.check()
            history.mistype_ttl()
            history.check()


def turn_off_shortcuts(monkeypatch: pytest.MonkeyPatch, suffix: str) -> None:
    """Let the alerts whose names have a suffix evaluate all rows of all devices in every round."""
    is_plain = ContextVar("is_plain", default=False)
    refresh, evaluate_present = AlertRefresher.refresh, SliceEvaluator.evaluate_present
    devices = set(names_of([Column.of(DataType.TEXT, tags) for tags in zip(*DEVICES, strict=True)], len(DEVICES)))

    def replace(owner: type, name: str, plain: Callable) -> None:
        usual = getattr(owner, name)
        monkeypatch.setattr(
            owner, name, lambda *args, **options: (plain if is_plain.get() else usual)(*args, **options)
        )

    def marked_refresh(refresher: AlertRefresher, interruption: Interruption) -> Awaitable:
        is_plain.set(refresher.binding.table.name.endswith(suffix))
        return refresh(refresher, interruption)

    def evaluate_all(
        evaluator: SliceEvaluator, change: Change, count: int, _: object, *, is_history: bool
    ) -> Awaitable:
        return evaluate_present(evaluator, Change(0, change.high), count, None, is_history=is_history)

    monkeypatch.setattr(AlertRefresher, "refresh", marked_refresh)
    replace(QuietPeriod, "lasts", lambda *_: False)
    replace(DeviceSearch, "onsets", lambda *_: asyncio.sleep(0, devices))
    replace(SliceEvaluator, "evaluate_past", lambda _, change, *_rest, **_options: asyncio.sleep(0, change.high))
    replace(SliceEvaluator, "evaluate_present", evaluate_all)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_shortcuts_change_no_episode(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """Nothing is refreshed by a statement here, so a round that is skipped wrongly leaves a difference."""
    turn_off_shortcuts(monkeypatch, "_plain")
    with AlertTrial(seed) as trial:
        history = History(trial, seed)
        for name, alert in history.alerts.items():
            for twin in (name, f"{name}_plain"):
                trial.sql(f"CREATE ALERT {twin} ON rooms WHEN {alert.text}")

        def episodes(suffix: str) -> list[list[tuple]]:
            queries = (f"SELECT site, unit, time, end_time, worst FROM {name}{suffix}" for name in history.alerts)
            return [history.sorted(trial.sql(query)) for query in queries]

        history.insert()
        for _ in range(4):
            trial.wait(history.random.choice([TICK, 6 * TICK]))
            history.random.choice([history.insert, history.insert, history.delete, history.update, history.set_limit])()
            trial.wait(2 * TICK)
            for _ in range(2 * TICK // SECOND):  # the twins read the clock at different moments
                if episodes("") == episodes("_plain"):
                    break
                trial.wait(SECOND)
            assert episodes("") == episodes("_plain")
