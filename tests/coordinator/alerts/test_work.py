"""The work of an alert is bounded, follows the changes, and leaves room for the other alerts."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.time_ranges import ALL_TIME
from iotdb_cluster.coordinator.alerts import backlog, episodes, groups, preview, readings, refresher, slices
from iotdb_cluster.coordinator.alerts.search import DeviceSearch
from iotdb_cluster.coordinator.alerts.services import AlertServices
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.coordinator.views.trackers import TrackerClient
from iotdb_cluster.data.changed_devices import DeviceChange
from tests.coordinator.alerts.harness import DAY, HOOK, HOUR, MINUTE, SECOND, AlertTrial


@pytest.fixture
def trial() -> Iterator[AlertTrial]:
    with AlertTrial() as trial:
        yield trial


def recorded(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> list[tuple[tuple, Any]]:
    """Return the list to which each call of an asynchronous method adds its arguments and its result."""
    calls, method = [], getattr(owner, name)

    async def record(*arguments: Any, **options: Any) -> Any:
        calls.append((arguments, result := await method(*arguments, **options)))
        return result

    monkeypatch.setattr(owner, name, record)
    return calls


def services_of(trial: AlertTrial) -> AlertServices:
    return trial.nodes[trial.leader].coordinator.alerts.services


def write_minutes(trial: AlertTrial, unit: str, temps: list[int]) -> None:
    """Write one temperature per minute, up to an hour ago."""
    trial.write(unit, *((HOUR + age * MINUTE, temp) for age, temp in enumerate(reversed(temps))))


@pytest.mark.parametrize("condition", ["temp > 0 FOR 1h", "SILENT(temp) FOR 2h"])
def test_a_fill_reads_each_row_about_once(trial: AlertTrial, monkeypatch: pytest.MonkeyPatch, condition: str) -> None:
    rng, minutes, units = random.Random(4), 2 * DAY // MINUTE, 3
    for unit in range(units):
        period = rng.randrange(30, 60)
        write_minutes(trial, f"u{unit}", [int(minute % period < 0.8 * period) for minute in range(minutes)])
    reads = recorded(monkeypatch, readings.ReadingSource, "read")
    trial.sql(f"CREATE ALERT running ON rooms WHEN {condition}")
    trial.sql("REFRESH ALERT running")
    assert trial.sql("SELECT count(end_time) FROM running") == [(0,)]
    assert sum(len(rows.readings.times) for _, rows in reads) <= 1.2 * minutes * units


def test_a_slice_reads_as_many_rows_as_its_look_back(trial: AlertTrial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readings, "READ_BYTES_MAX", 1_000)
    monkeypatch.setattr(groups, "SLICE_ROWS", 1)
    monkeypatch.setattr(groups, "DEVICE_ROWS_MIN", 10)
    temps = [1] * 359 + [0]
    write_minutes(trial, "a", temps * 4)
    reads = recorded(monkeypatch, readings.ReadingSource, "read")
    trial.sql("CREATE ALERT stuck ON rooms WHEN temp > 0 FOR 6h")
    trial.sql("REFRESH ALERT stuck")
    assert trial.sql("SELECT count(*) FROM stuck") == [(0,)]
    assert sum(len(rows.readings.times) for _, rows in reads if rows) <= 4 * len(temps * 4)


def test_a_change_that_continues_a_fill_waits_for_it() -> None:
    changed = ViewChanges(((100, 199),), (DeviceChange.of(((10, 19), (150, 249), (300, 309)), ["root.a"]),))
    ranges = backlog.backlogs_of(changed, (), ALL_TIME, is_new=False)
    assert [(each.low, each.high) for each in ranges] == [(10, 19), (300, 309), (100, 199), (200, 249)]


def test_many_episodes_are_stored_and_replaced_in_batches(trial: AlertTrial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readings, "READ_BYTES_MAX", 2_000)
    monkeypatch.setattr(slices, "SPANS_MAX", 50)
    monkeypatch.setattr(episodes, "LOADED_EPISODES_MAX", 100)
    monkeypatch.setattr(preview, "EPISODES_MAX", 100)
    write_minutes(trial, "a", [1] * 300 + [0, 1] * 300 + [0])
    batches = recorded(monkeypatch, episodes.EpisodeStore, "replace")
    for condition, count in (("temp > 0", 301), ("temp < 1", 301), ("temp > 5", 0)):
        trial.sql(f"CREATE OR REPLACE ALERT flaps ON rooms WHEN {condition}")
        trial.sql("REFRESH ALERT flaps")
        assert trial.sql("SELECT count(*) FROM flaps") == [(count,)]
    assert max(len(spans) for (_, _, _, old, new, _), _ in batches for spans in (old, new)) <= 150

    reads = recorded(monkeypatch, readings.ReadingSource, "read")
    with pytest.raises(CallerError, match="more than 100 episodes"):
        trial.sql("PREVIEW ALERT ON rooms WHEN temp > 0")
    assert sum(len(rows.readings.times) for _, rows in reads if rows) < 700


def test_a_fill_delays_neither_the_present_nor_late_rows(trial: AlertTrial) -> None:
    trial.write("old", (DAY, 9), (DAY - MINUTE, 0))
    trial.sql("CREATE ALERT warm ON rooms WHEN temp > 5 NOTIFY hook")
    services = services_of(trial)
    trial.run(services.fills.acquire())
    trial.sql("CREATE ALERT hot ON rooms WHEN temp > 8 NOTIFY hook")
    trial.write("new", (0, 9))
    trial.until_told(("new", "open"), ("new", "open"))
    trial.write("late", (3 * HOUR, 6), (2 * HOUR, 0))
    trial.until_told(("new", "open"), ("new", "open"), ("late", "ended"))
    assert trial.sql("SELECT unit FROM hot") == [("new",)]
    services.fills.release()
    trial.sql("REFRESH ALERT hot")
    assert trial.sql("SELECT unit FROM hot ORDER BY time") == [("old",), ("new",)]


def test_a_fill_advances_while_late_rows_use_up_every_round(trial: AlertTrial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "BACKLOG_MS", 1)
    monkeypatch.setattr(backlog, "FIRST_SLICE_LENGTH_MS", 10 * MINUTE)
    monkeypatch.setattr(backlog, "SLICE_GROWTH_MAX", 1)
    write_minutes(trial, "old", [0] * 100 + [9, 0])
    trial.sql("CREATE ALERT warm ON rooms WHEN temp > 5")
    for _ in range(60):
        trial.write("late", *((age * MINUTE, 0) for age in range(15, 50)))
        trial.wait(SECOND // 2)
    assert trial.sql("SELECT unit FROM warm") == [("old",)]


@pytest.mark.slow
def test_an_unchanged_table_costs_no_rounds(trial: AlertTrial, monkeypatch: pytest.MonkeyPatch) -> None:
    trial.write("waiting", (0, 9))
    trial.write("ahead", (-12 * MINUTE, 9), (-16 * MINUTE, 9))
    trial.sql("CREATE ALERT warm ON rooms WHEN temp > 5 FOR 4m NOTIFY hook")
    start = trial.now
    trial.wait(MINUTE)
    claims = recorded(monkeypatch, TrackerClient, "claim")
    trial.wait(2 * MINUTE)
    assert (claims, trial.sql("SELECT state FROM information_schema.alerts")) == ([], [("CURRENT",)])
    trial.until_told(("waiting", "open"), within_ms=MINUTE + 10 * SECOND)
    trial.wait(start + 11 * MINUTE - 10 * SECOND - trial.now)
    trial.until_told(("waiting", "open"), ("ahead", "open"), within_ms=20 * SECOND)
    assert len(claims) <= 4
    trial.write("waiting", (0, 1))
    trial.until_told(("waiting", "open"), ("ahead", "open"), ("waiting", "ended"))


@pytest.mark.slow
def test_a_late_row_keeps_an_episode_of_rows_that_are_dated_ahead(
    trial: AlertTrial, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(refresher, "RECENT_MS", 20 * SECOND)
    start = trial.now - 22 * SECOND
    trial.write("a", (5 * SECOND, 9), (-295 * SECOND, 9))
    trial.sql("CREATE ALERT warm ON rooms WHEN temp > 5 FOR 30s")
    results = recorded(monkeypatch, slices.Sweep, "run")
    trial.write("a", (trial.now - start, 9))
    trial.sql("REFRESH ALERT warm")
    assert trial.sql("SELECT time, end_time FROM warm") == [(start, None)]
    assert {result.new["is_stored"].sum() for _, result in results} == {1}


def test_resting_alerts_have_no_rounds_until_something_changes(
    trial: AlertTrial, monkeypatch: pytest.MonkeyPatch
) -> None:
    def states() -> list[tuple]:
        return trial.sql("SELECT state, lag_seconds < 10 FROM information_schema.alerts ORDER BY table_name")

    trial.sql("INSERT INTO rooms (time, site, unit, max_temp, temp, load) VALUES (now(), 'north', 'a', '8', 4, 1)")
    trial.sql("CREATE ALERT busy ON rooms WHEN load > 5")
    trial.sql("CREATE ALERT warm ON rooms WHEN temp > max_temp NOTIFY hook")
    trial.wait(90 * SECOND)
    reads = recorded(monkeypatch, TrackerClient, "read")
    trial.wait(20 * MINUTE)
    assert (reads, states()) == ([], [("CURRENT", True)] * 2)

    trial.sql("INSERT INTO rooms_history VALUES (now() - 1h, 'north', 'a', '3')")
    trial.until_told(("a", "open"))
    trial.wait(30 * SECOND)
    trial.sql("ALTER TABLE rooms DROP COLUMN load")
    trial.sql("ALTER ALERT warm RETIRE WHERE unit = 'a'")
    trial.wait(10 * SECOND)
    assert [state for state, _ in states()] == ["FAILING", "CURRENT"]
    assert trial.sql("SELECT count(end_time) FROM warm") == [(1,)]


@pytest.mark.slow
def test_alerts_of_one_table_share_their_search(trial: AlertTrial, monkeypatch: pytest.MonkeyPatch) -> None:
    conditions = {"warm": "temp > 5", "idle": "load < 2 AND NOT door", "slow": "100 / load > 20", "off": "mode = 'off'"}
    for name, condition in conditions.items():
        trial.sql(f"CREATE ALERT {name} ON rooms WHEN {condition}")
    trial.sql("ALTER TABLE rooms RENAME COLUMN mode TO state")
    shared, alone = (recorded(monkeypatch, DeviceSearch, name) for name in ("meeting_each", "onsets"))

    def send(unit: str, row: str) -> tuple[list[int], int]:
        """Return the number of conditions in each shared search of a row, and the number of other searches."""
        shared.clear()
        alone.clear()
        trial.sql(f"INSERT INTO rooms (time, unit, temp, load, door, state) VALUES (now(), '{unit}', {row})")
        trial.poll(lambda: alone, 10 * SECOND)
        trial.wait(SECOND)
        return [len(found) for _, found in shared], len(alone)

    for _ in range(2):  # until the rounds begin together
        send("fine", "1, 9, true, 'on'")
    assert send("hot", "9, 3, true, 'off'") == ([3], 1)
    assert send("zero", "9, 0, false, 'on'") == ([], 4)
    assert send("open", "1, 1, false, 'on'") == ([2], 2)
    found = {name: [unit for (unit,) in trial.sql(f"SELECT unit FROM {name} ORDER BY time")] for name in conditions}
    assert found == {"warm": ["hot", "zero"], "idle": ["zero", "open"], "slow": ["hot", "open"], "off": ["hot"]}


def test_a_present_with_many_spans_is_evaluated_in_parts(trial: AlertTrial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readings, "READ_BYTES_MAX", 2_000)
    monkeypatch.setattr(slices, "PRESENT_SPANS_MAX", 20)
    monkeypatch.setattr(episodes, "LOADED_EPISODES_MAX", 50)
    monkeypatch.setattr(episodes, "REMEMBERED_SPANS_MAX", 50)
    trial.write("a", *((age * SECOND, age % 2) for age in range(400)))
    batches = recorded(monkeypatch, episodes.EpisodeStore, "replace")
    for condition, count in (("temp > 0", 200), ("temp > 5", 0)):
        trial.sql(f"CREATE OR REPLACE ALERT flaps ON rooms WHEN {condition}")
        trial.sql("REFRESH ALERT flaps")
        assert trial.sql("SELECT count(*) FROM flaps") == [(count,)]
    assert max(len(spans) for (_, _, _, old, new, _), _ in batches for spans in (old, new)) <= 80


@pytest.mark.slow
def test_a_late_alert_is_reported(trial: AlertTrial) -> None:
    trial.sql("CREATE ALERT warm ON rooms WHEN temp > 5 NOTIFY hook")
    services = services_of(trial)
    for _ in range(2):
        trial.run(services.present.acquire())
    trial.write("a", (0, 9))
    trial.poll(lambda: trial.messenger.bodies(HOOK, "failure"), 6 * MINUTE)
    assert "five minutes" in trial.messenger.bodies(HOOK, "failure")[0]["error"]
    assert [(item.wrong, item.what) for item in services.jobs.warnings()] == [(True, "alerts cannot run (plant.warm)")]
    services.present.release()
    trial.until_told(("a", "open"))
    trial.poll(lambda: trial.messenger.bodies(HOOK, "failure")[-1]["error"] is None, MINUTE)
    assert list(services.jobs.warnings()) == []
